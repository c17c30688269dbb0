//! Host resource limits for builds.

use std::path::Path;
use std::time::Duration;

use stack_dockerfile::Node;
use stack_engine::container::Resources;
use stack_images::unpack::{UnpackError, UnpackLimits};

use crate::error::BuildError;
use crate::execute::Job;

/// Interval for polling the free disk space while steps run.
const INTERVAL: Duration = Duration::from_millis(100);

/// Host resource limits for builds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Disk space that builds must leave free.
    pub free_bytes: u64,
    /// Maximum number of processes and threads per `RUN`.
    pub processes: u64,
}

impl Default for Limits {
    /// The process limit is half the kernel's default for a small host.
    fn default() -> Self {
        Self { free_bytes: 512 << 20, processes: 16_384 }
    }
}

impl Limits {
    /// Limits for unpacking an archive to the file system of `directory`.
    pub(crate) fn unpacking(&self, directory: &Path) -> UnpackLimits {
        // If the free space is unknown, apply no limit.
        let bytes = free(directory).map_or(u64::MAX, |free| free.saturating_sub(self.free_bytes));
        UnpackLimits { bytes, length: bytes, ..UnpackLimits::default() }
    }

    /// Limits for the container of a `RUN`.
    pub(crate) fn resources(&self, asked: &Resources) -> Resources {
        Resources { pids: asked.pids.or(Some(self.processes)), ..asked.clone() }
    }
}

/// The free space on the file system of `directory`, in bytes.
pub fn free(directory: &Path) -> nix::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(directory)?;
    Ok(disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Runs a step, aborting it if the free disk space drops below the reserve.
pub async fn within<T>(
    job: &Job,
    index: usize,
    step: impl Future<Output = Result<T, BuildError>>,
) -> Result<T, BuildError> {
    let full = async {
        let (limits, directory) = (job.builder.limits, &job.builder.directory);
        loop {
            // Sleep first, so that a fully cached build works on a full disk.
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

/// A user-facing message for an unpack error.
pub fn unpack_problem(error: &UnpackError) -> String {
    match error {
        UnpackError::TooLarge { what, limit } if what.starts_with("bytes") => {
            format!("the files exceed the {} MiB of disk space available to builds; free some space", limit >> 20)
        }
        other => stack_faults::full_text(other),
    }
}
