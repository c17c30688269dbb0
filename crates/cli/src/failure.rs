//! Errors of commands: message, hint, documented exit code.

use std::path::Path;

use nix::unistd::{Gid, Group, Uid, User};
pub use stack_api::error::full_text as chain;
use stack_api::{ClientError, ErrorCode};

/// Process exit codes. They are a stable interface and are documented in the README.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ExitCode {
    Done = 0,
    /// The request was rejected or failed.
    Failed = 1,
    /// The command line is wrong (clap's own code).
    Usage = 2,
    /// The stack file has errors; nothing was changed.
    StackFile = 3,
    /// The change was accepted but did not converge: a task is failing, or the timeout expired.
    NotConverged = 4,
    /// No controller, or no daemon, could be reached.
    Unreachable = 5,
    /// The named object does not exist.
    NotFound = 6,
    /// `stack plan --exit-code`: a deploy would change something.
    WouldChange = 7,
    /// `stack rollout status`: the release has not ended.
    InProgress = 8,
}

/// A failed command.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub code: ExitCode,
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// The credential was rejected or lacks a right, so a retry cannot succeed.
    pub is_denied: bool,
}

impl Failure {
    /// A failure without a hint.
    pub fn new(code: ExitCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: None, is_denied: false }
    }

    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let (code, hint) = match &error {
            ClientError::Refused(body) => {
                let code = match body.code {
                    ErrorCode::NotFound => ExitCode::NotFound,
                    ErrorCode::Unavailable | ErrorCode::NotLeader | ErrorCode::NotController => ExitCode::Unreachable,
                    ErrorCode::BadRequest
                    | ErrorCode::Unauthenticated
                    | ErrorCode::Forbidden
                    | ErrorCode::Conflict
                    | ErrorCode::TooLarge
                    | ErrorCode::Unprocessable
                    | ErrorCode::Internal
                    | ErrorCode::Upstream => ExitCode::Failed,
                };
                (code, body.hint.clone())
            }
            ClientError::Socket { path, source } if source.kind() == std::io::ErrorKind::PermissionDenied => {
                (ExitCode::Unreachable, Some(may_not_open(path)))
            }
            ClientError::Socket { .. } => (
                ExitCode::Unreachable,
                Some("is `stackd` running here? For another cluster, see `stack context --help`".to_owned()),
            ),
            ClientError::Unreachable { .. } if chain(&error).contains("UnknownIssuer") => {
                let hint = "the token or context is for another cluster, or older than its last four CA rotations: create a new one";
                (ExitCode::Unreachable, Some(hint.to_owned()))
            }
            ClientError::Unreachable { .. } => {
                (ExitCode::Unreachable, Some("`stack context ls` shows which cluster is selected".to_owned()))
            }
            ClientError::Unexpected { .. } | ClientError::Identity { .. } => (ExitCode::Failed, None),
        };
        let is_denied =
            error.refused().is_some_and(|body| matches!(body.code, ErrorCode::Unauthenticated | ErrorCode::Forbidden));
        Self { code, message: chain(&error), hint, is_denied }
    }
}

/// The hint for a socket that this user has no permission to open.
fn may_not_open(path: &Path) -> String {
    use std::os::unix::fs::MetadataExt as _;

    let group = match std::fs::metadata(path) {
        Ok(socket) if socket.gid() == 0 => None,
        Ok(socket) => Group::from_gid(Gid::from_raw(socket.gid())).ok().flatten(),
        // The socket's directory is accessible only to the group.
        Err(_) => Group::from_name("stack").ok().flatten(),
    };
    let user = User::from_uid(Uid::current()).ok().flatten().map_or_else(|| "USER".to_owned(), |user| user.name);
    match group {
        Some(Group { name, .. }) => format!(
            "access requires membership in the group `{name}`: run `sudo usermod --append --groups {name} {user}` \
             and log in again, or use `sudo`"
        ),
        None => "access requires root: use `sudo`".to_owned(),
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new(ExitCode::Failed, error.to_string())
    }
}
