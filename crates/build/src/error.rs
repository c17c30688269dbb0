//! Build errors.

use stack_engine::ImageFilesError;
use stack_engine::container::{CommitError, CreateError, StartError, WaitError};
use stack_images::{PullError, RecordError, RemoveError};

#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("cannot unpack the build context")]
    Context(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("Cannot locate specified Dockerfile: {file}")]
    NoDockerfile { file: String },
    /// The Dockerfile or `.dockerignore` is invalid. The message includes the position.
    #[error("{0}")]
    Dockerfile(String),
    #[error("cannot pull the base image {reference}{hint}")]
    Pull {
        reference: String,
        /// A hint that suggests a similarly named stage.
        hint: String,
        source: Box<PullError>,
    },
    #[error("line {line}: {what}")]
    NotSupported {
        /// The line in the Dockerfile.
        line: u32,
        /// The unsupported feature and an alternative.
        what: String,
    },
    /// The client is missing an input or failed to send it.
    #[error("{problem}")]
    Client { problem: String },
    #[error("The command '{command}' returned a non-zero code: {code}")]
    Command { command: String, code: i32 },
    #[error("line {line}: {problem}")]
    Copy {
        /// The line in the Dockerfile.
        line: u32,
        problem: String,
    },
    /// A step ran out of disk space.
    #[error(
        "line {line}: less than the required {} MiB of disk space is free; remove files or images, or run `docker \
         builder prune`",
        free_bytes >> 20
    )]
    DiskFull {
        /// The line in the Dockerfile.
        line: u32,
        /// The amount of space that builds must leave free.
        free_bytes: u64,
    },
    #[error(transparent)]
    Create(#[from] CreateError),
    #[error(transparent)]
    Start(#[from] StartError),
    /// The container of a step was removed.
    #[error(transparent)]
    Wait(#[from] WaitError),
    #[error(transparent)]
    Files(#[from] ImageFilesError),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error(transparent)]
    Records(#[from] RecordError),
    #[error(transparent)]
    Free(#[from] RemoveError),
    #[error("cannot {action}")]
    Io {
        /// The failed operation.
        action: &'static str,
        source: std::io::Error,
    },
    /// The daemon is shutting down.
    #[error("the build was interrupted")]
    Interrupted,
}

impl From<stack_images::CommitError> for BuildError {
    fn from(error: stack_images::CommitError) -> Self {
        Self::Commit(error.into())
    }
}

impl BuildError {
    /// The user-facing reason. A failed command uses BuildKit's wording, because tools match on it.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::Command { command, code } => {
                format!("process \"{command}\" did not complete successfully: exit code: {code}")
            }
            error => stack_faults::full_text(error),
        }
    }

    pub(crate) fn io(action: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}
