//! Returns free memory to the OS after memory-heavy work.
//!
//! glibc keeps freed memory in per-thread arenas, so the daemon would otherwise stay at its peak size.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(10);
/// How much free memory may accumulate since the last trim.
const KEPT: usize = 8 << 20;
/// The number of malloc arenas. It is small because few threads are active at once, and free memory in one arena cannot
/// be used by another.
const ARENAS: i32 = 2;

/// Pure. The amount of free memory at the last trim, reduced if some has been reused since. This amount is not
/// resident.
#[derive(Debug, Default, PartialEq, Eq)]
struct Trimmed(usize);

impl Trimmed {
    /// Whether enough memory has been freed since the last trim to trim again.
    fn is_due(&mut self, free: usize) -> bool {
        self.0 = self.0.min(free);
        let is_due = free - self.0 > KEPT;
        if is_due {
            self.0 = free;
        }
        is_due
    }
}

/// Limits the number of arenas. Call it before spawning threads.
#[cfg(target_env = "gnu")]
pub fn share_arenas() {
    // SAFETY: this only sets an integer parameter, and no other thread exists yet.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, ARENAS) };
}

/// Periodically returns free memory to the OS, until `stop`.
#[cfg(target_env = "gnu")]
pub async fn give_back(stop: CancellationToken) {
    let mut given = Trimmed::default();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(PERIOD) => {}
        }
        // SAFETY: this only reads statistics, under the allocator's own locks.
        let free = unsafe { libc::mallinfo() }.fordblks;
        // The field is a signed 32-bit integer, so it is negative above 2 GiB.
        if given.is_due(usize::try_from(free.cast_unsigned()).unwrap_or_default()) {
            // SAFETY: this only releases unused pages, under the allocator's own locks.
            let _ = stack_spawn::spawn_blocking(|| unsafe { libc::malloc_trim(0) }).await;
        }
    }
}

/// A no-op for C libraries other than glibc.
#[cfg(not(target_env = "gnu"))]
pub fn share_arenas() {}

/// A no-op for C libraries other than glibc.
#[cfg(not(target_env = "gnu"))]
pub async fn give_back(stop: CancellationToken) {
    stop.cancelled().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_trimmed_once_after_each_peak() {
        let mut given = Trimmed::default();
        let seen = [1, 5, 60, 60, 61, 20, 22, 60, 60].map(|megabytes| given.is_due(megabytes << 20));
        assert_eq!(seen, [false, false, true, false, false, false, false, true, false]);
    }
}
