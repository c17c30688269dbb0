//! Detects a host shutdown, so that containers can be stopped in order. Otherwise the system would signal all processes
//! at once.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

/// Extra time on top of the grace periods.
const MARGIN: Duration = Duration::from_secs(60);
/// Timeout for querying systemd.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Whether systemd is shutting down the host. False without systemd.
pub async fn is_under_way() -> bool {
    // The same check as sd_booted(3).
    if !Path::new("/run/systemd/system").is_dir() {
        return false;
    }
    let asked = Command::new("systemctl")
        .arg("is-system-running")
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .output();
    match tokio::time::timeout(TIMEOUT, asked).await {
        // Ignore the exit code, which is nonzero for every state except `running`.
        Ok(Ok(output)) => output.stdout.trim_ascii() == b"stopping",
        Ok(Err(error)) => {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "could not ask systemd whether the host is shutting down"
            );
            false
        }
        Err(_) => {
            tracing::warn!("timed out asking systemd whether the host is shutting down");
            false
        }
    }
}

/// Asks systemd to extend the stop timeout to cover a wait that begins now.
pub fn ask_for_time(wait: Duration) {
    let micros = u32::try_from(wait.saturating_add(MARGIN).as_micros()).unwrap_or(u32::MAX);
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(micros)]) {
        tracing::debug!(%error, "could not extend the shutdown timeout");
    }
}
