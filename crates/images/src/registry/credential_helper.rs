//! Docker-style credential helpers, which read a registry name from stdin and print JSON. They run on every login, so
//! short-lived credentials stay fresh.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::session::Credentials;

/// Timeout for a helper.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    #[error("could not run it")]
    Run(#[from] io::Error),
    #[error("it exited with {status}: {message}")]
    Failed {
        status: ExitStatus,
        /// The helper's output, truncated.
        message: String,
    },
    #[error("it timed out after {} s", HELPER_TIMEOUT.as_secs())]
    Late,
    /// The helper's output is invalid. It is omitted from the error because it may contain a secret.
    #[error("its output is not JSON with `Username` and `Secret`")]
    HelperOutput,
}

/// A credential helper and the registry to query it for.
pub(super) struct Helper {
    program: String,
    registry: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperOutput {
    username: String,
    secret: String,
}

impl Helper {
    /// `helper` is either a path or the suffix after `docker-credential-`.
    pub fn new(helper: &str, registry: &str) -> Self {
        let program = if helper.contains('/') { helper.to_owned() } else { format!("docker-credential-{helper}") };
        Self { program, registry: registry.to_owned() }
    }

    pub fn name(&self) -> String {
        self.program.clone()
    }

    /// Returns `None` if the helper has no credentials for this registry.
    pub async fn ask(&self) -> Result<Option<Credentials>, HelperError> {
        tokio::time::timeout(HELPER_TIMEOUT, self.respond()).await.unwrap_or(Err(HelperError::Late))
    }

    async fn respond(&self) -> Result<Option<Credentials>, HelperError> {
        let mut child = Command::new(&self.program)
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut input) = child.stdin.take() {
            // Ignore write errors, because a helper may not read its stdin.
            let _ = input.write_all(format!("{}\n", self.registry).as_bytes()).await;
        }
        let output = child.wait_with_output().await?;
        if output.status.success() {
            let response: HelperOutput =
                serde_json::from_slice(&output.stdout).map_err(|_| HelperError::HelperOutput)?;
            return Ok(Some(Credentials { username: response.username, password: response.secret }));
        }
        // Helpers write errors to either stdout or stderr.
        let printed = [output.stdout, output.stderr].concat();
        let message: String = String::from_utf8_lossy(&printed).trim().chars().take(300).collect();
        if message.contains("credentials not found") {
            return Ok(None);
        }
        Err(HelperError::Failed { status: output.status, message })
    }
}
