//! The steps of an upgrade over ssh, as `upgrade.sh` describes them.

use std::io::BufWriter;
use std::path::Path;
use std::time::Duration;

use stack_model::NodeId;
use stack_model::upgrade::ReleaseInfo;

use super::{Target, as_root, spawn_ssh, write_archive};
use crate::failure::{ExitCode, Failure};

const SCRIPT: &str = include_str!("upgrade.sh");

pub fn stage(target: &Target, node: NodeId, programs: &Path, bytes: u64) -> Result<ReleaseInfo, Failure> {
    let printed = run(target, &["stage", &node.to_string(), &(bytes >> 10).to_string()], Some(programs))?;
    let unreadable = |error| Failure::new(ExitCode::Failed, format!("the new stackd prints no version: {error}"));
    serde_json::from_str(&printed).map_err(unreadable)
}

pub fn restart(target: &Target, timeout: Duration) -> Result<(), Failure> {
    run(target, &["restart", &timeout.as_secs().to_string()], None).map(drop)
}

pub fn confirm(target: &Target) -> Result<(), Failure> {
    run(target, &["confirm"], None).map(drop)
}

/// Returns which programs the host has now.
pub fn roll_back(target: &Target, timeout: Duration) -> Result<String, Failure> {
    run(target, &["roll-back", &timeout.as_secs().to_string()], None)
}

/// Returns the output of the script, which is its reason if it fails.
fn run(target: &Target, arguments: &[&str], programs: Option<&Path>) -> Result<String, Failure> {
    let mut ssh = spawn_ssh(target, &as_root(SCRIPT, arguments.iter().copied()))?;
    let sent = ssh.stdin.take().zip(programs);
    let sent = sent.map(|(input, programs)| write_archive(BufWriter::with_capacity(1 << 16, input), programs));
    let output = ssh.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let reason = match (output.status.code(), sent) {
        (Some(0), None | Some(Ok(()))) => return Ok(printed),
        (Some(0), Some(Err(error))) => format!("could not send the programs: {error}"),
        (Some(255), _) => format!("ssh cannot connect to {}", target.host),
        _ if printed.is_empty() => format!("{}; see its output above", output.status),
        _ => printed,
    };
    Err(Failure::new(ExitCode::Failed, reason))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_script_can_stand_between_single_quotes() {
        assert!(!super::SCRIPT.contains('\''));
    }
}
