//! What builds may use of the host.

use std::path::Path;
use std::time::Duration;

use stack_dockerfile::Node;
use stack_engine::container::Resources;
use stack_images::unpack::{UnpackError, UnpackLimits};

use crate::error::BuildError;
use crate::execute::Job;

/// How often the free space is read while steps run.
const INTERVAL: Duration = Duration::from_millis(100);

/// What builds may use of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of the disk that builds leave free.
    pub free_bytes: u64,
    /// Processes and threads of each `RUN`.
    pub processes: u64,
}

impl Default for Limits {
    /// The number of processes is half of what kernels permit to a small host.
    fn default() -> Self {
        Self { free_bytes: 512 << 20, processes: 16_384 }
    }
}

impl Limits {
    /// For an archive that is unpacked to the disk of a directory.
    pub(crate) fn unpacking(&self, directory: &Path) -> UnpackLimits {
        // Where it cannot be read, the end of the disk is the limit.
        let bytes = free(directory).map_or(u64::MAX, |free| free.saturating_sub(self.free_bytes));
        UnpackLimits { bytes, length: bytes, ..UnpackLimits::default() }
    }

    /// For the container of a `RUN`.
    pub(crate) fn resources(&self, asked: &Resources) -> Resources {
        Resources { pids: asked.pids.or(Some(self.processes)), ..asked.clone() }
    }
}

/// The free bytes of the disk of a directory.
pub fn free(directory: &Path) -> nix::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(directory)?;
    Ok(disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Runs a step until it ends, or until the disk has less space than builds leave.
pub async fn within<T>(
    job: &Job,
    index: usize,
    step: impl Future<Output = Result<T, BuildError>>,
) -> Result<T, BuildError> {
    let full = async {
        let (limits, directory) = (job.builder.limits, &job.builder.directory);
        loop {
            // First, so a build from the cache also works on a full disk.
            tokio::time::sleep(INTERVAL).await;
            if free(directory).is_ok_and(|free| free < limits.free_bytes) {
                let line = job.graph.nodes.get(index).map_or(0, |Node { span, .. }| span.line);
                return BuildError::DiskFull { line, free_bytes: limits.free_bytes };
            }
        }
    };
    tokio::select! {
        ended = step => ended,
        error = full => Err(error),
    }
}

/// Why an archive was not unpacked.
pub fn unpack_problem(error: &UnpackError) -> String {
    match error {
        UnpackError::TooLarge { what, limit } if what.starts_with("bytes") => {
            format!("the files need more than the {} MiB that builds may use of the disk; free space", limit >> 20)
        }
        other => stack_faults::full_text(other),
    }
}
