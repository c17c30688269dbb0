//! Programs of the operator: a DNS provider, or a whole ACME client.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use stack_model::Content;
use stack_model::ingress::AcmeSettings;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::acme::AcmeError;
use crate::dns::Error;
use crate::x509;

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Some providers need many minutes to publish a record.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const MAX_COMMON_NAME_BYTES: usize = 64;

pub(crate) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", PATH).current_dir("/").kill_on_drop(true);
    command
}

/// Standard output. An error has the last line of standard error. `input` must fit into a pipe.
pub(crate) async fn output(command: &mut Command, input: &[u8]) -> Result<Vec<u8>, Error> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // If it has exited already, its status says more.
        let _ = stdin.write_all(input).await;
    }
    let output = child.wait_with_output().await?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("{}: {}", output.status, stderr.trim().lines().last().unwrap_or("no message")).into())
}

/// Returns the chain followed by its key, which the client never sees. Any failure may have used a limit of the CA.
pub async fn obtain(program: &Path, host: &str, settings: &AcmeSettings) -> Result<Content, AcmeError> {
    let obtained = async {
        let (key, mut command) = (x509::new_key()?, command(program));
        command
            .arg(host)
            .env("ACME_DIRECTORY", &settings.directory)
            .env("ACME_EMAIL", settings.email.as_deref().unwrap_or(""));
        // Older versions of lego name their files after the common name.
        let request = x509::request(host, &key, host.len() <= MAX_COMMON_NAME_BYTES)?.pem()?;
        let chain = tokio::time::timeout(CLIENT_TIMEOUT, output(&mut command, request.as_bytes())).await??;
        let pem = Content([&chain[..], b"\n", &key.0].concat());
        x509::check(&pem, host).map_err(|error| format!("its output is unusable: {error}"))?;
        Ok::<_, Error>(pem)
    };
    obtained.await.map_err(|error| AcmeError::rejected(format!("{} failed: {error}", program.display())))
}
