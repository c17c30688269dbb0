//! Pure. Rejects commands with invalid values.

use std::collections::BTreeSet;

use stack_api::ErrorCode;
use stack_identity::authority::check_name;
use stack_impact::trust_patterns::check_pattern;
use stack_model::access::ObjectKind;
use stack_model::validation::{Violation, validate, validate_network};
use stack_model::{Content, FileKind, Milliseconds, StackSpec};
use stack_planner::access::{AccessChange, MAX_GRANTS};
use stack_planner::alerts::AlertChange;
use stack_planner::ingress::IngressChange;
use stack_planner::{Command, State};

use super::Failure;
use crate::signatures::VerifyingKey;

const RESERVED_NAMES: [&str; 8] =
    ["local", "docker", "pull_policy", "anonymous", "audit", "join_token", "node", "registry"];
const MAX_EXCEPTIONS: usize = 200;
const MAX_FILE_NAME_BYTES: usize = 64;
const MAX_NETWORK_NAME_BYTES: usize = 128;
const MAX_DNS_DELAY: Milliseconds = Milliseconds::from_seconds(3600);
const MAX_ALERT_DELAY: Milliseconds = Milliseconds::from_seconds(3600);
const MAX_SILENCE: Milliseconds = Milliseconds::from_seconds(366 * 24 * 3600);
const MAX_ALERT_TEXT_BYTES: usize = 256;

pub(super) fn check(state: &State, command: &Command) -> Result<(), Failure> {
    match command {
        Command::PutStack { spec, .. } | Command::EditStack { spec, .. } | Command::Release { spec, .. } => {
            stack(state, spec)
        }
        Command::PutNetwork { name, spec } => {
            object_name("network", name, MAX_NETWORK_NAME_BYTES)?;
            reject(ErrorCode::BadRequest, &validate_network(name, spec))
        }
        Command::CreateFile { kind, name, content, .. } => {
            object_name(kind.as_str(), name, MAX_FILE_NAME_BYTES)?;
            content_size(*kind, name, content)
        }
        Command::UpdateFile { kind, name, content, .. } => content_size(*kind, name, content),
        Command::SetLock { reason: Some(reason), .. } if reason.trim().is_empty() => {
            Err(bad_request("a lock needs a reason, so that others know why their deploys are rejected".to_owned()))
        }
        Command::SetRegistryToken { name, token: Some(_) } if name.is_empty() || name.contains(':') => {
            Err(bad_request(format!("`{name}` is not a valid token name: use at least one character and no `:`")))
        }
        Command::SetTrust { rule: Some(rule), .. } => {
            VerifyingKey::read(&rule.key).map_err(|error| bad_request(format!("invalid key: {error}")))?;
            rule.images.iter().try_for_each(|pattern| check_pattern(pattern)).map_err(bad_request)
        }
        Command::ChangeIngress { change: IngressChange::Dns(Some(dns)) } if dns.delay > MAX_DNS_DELAY => {
            Err(bad_request(format!("the delay must be at most {MAX_DNS_DELAY}")))
        }
        Command::ChangeIngress { change: IngressChange::Dns(Some(dns)) } => {
            stack_certificates::dns::check(&dns.provider).map_err(bad_request)
        }
        Command::ChangeAccess { change } => access_change(change),
        Command::ChangeAlerts { change } => alert_change(change),
        Command::SetRegistryToken { .. }
        | Command::Audit { .. }
        | Command::ChangeIngress { .. }
        | Command::ChangeCertificate { .. }
        | Command::SetTrust { rule: None, .. }
        | Command::Initialize { .. }
        | Command::RotateToken { .. }
        | Command::SetEncryption { .. }
        | Command::EndConversion { .. }
        | Command::ChangeUpgrade { .. }
        | Command::Rollout { .. }
        | Command::RunJob { .. }
        | Command::AdmitOneOff { .. }
        | Command::SetLock { .. }
        | Command::Rebalance { .. }
        | Command::RemoveStack { .. }
        | Command::Scale { .. }
        | Command::Restart { .. }
        | Command::SetStopped { .. }
        | Command::AddNode { .. }
        | Command::DescribeNode { .. }
        | Command::UpdateNode { .. }
        | Command::SetRole { .. }
        | Command::SetReadiness { .. }
        | Command::RemoveNode { .. }
        | Command::Report { .. }
        | Command::Reconcile { .. }
        | Command::AcknowledgeNetworks { .. }
        | Command::NoteClusterBackup { .. }
        | Command::DeclareStandalone { .. }
        | Command::RemoveNetwork { .. }
        | Command::ForgetVolume { .. }
        | Command::ChangeVolume { .. }
        | Command::PutManifest { .. }
        | Command::RemoveManifest { .. }
        | Command::PruneImages { .. }
        | Command::PlaceCopies { .. }
        | Command::LendImages { .. }
        | Command::ReportCopies { .. }
        | Command::LabelFile { .. }
        | Command::RemoveFile { .. }
        | Command::Commit { .. }
        | Command::SetRegistryCredential { .. } => Ok(()),
    }
}

fn alert_change(change: &AlertChange) -> Result<(), Failure> {
    let require = |holds: bool, message: &str| if holds { Ok(()) } else { Err(bad_request(message.to_owned())) };
    let one_line = |what: &str, text: &Option<String>| {
        let is_valid =
            |text: &String| (1..=MAX_ALERT_TEXT_BYTES).contains(&text.len()) && !text.contains(char::is_control);
        require(
            text.as_ref().is_none_or(is_valid),
            &format!("{what} must be one line of 1 to {MAX_ALERT_TEXT_BYTES} bytes"),
        )
    };
    let second = Milliseconds::from_seconds(1);
    match change {
        AlertChange::Settings(settings) => {
            require((second..=MAX_ALERT_DELAY).contains(&settings.delay), "the delay must be from 1s to 1h")?;
            require((1..=100).contains(&settings.disk_percent), "the percentage of disks must be from 1 to 100")?;
            one_line("the name of the cluster", &settings.cluster_name)?;
            one_line("the URL of the console", &settings.console_url)?;
            let is_url =
                |url: &String| reqwest::Url::parse(url).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
            require(settings.console_url.as_ref().is_none_or(is_url), "the URL of the console must begin with https://")
        }
        AlertChange::Receiver { name, target: Some(target) } => {
            object_name("receiver", name, MAX_FILE_NAME_BYTES)?;
            stack_alerts::check_receiver(target).map_err(|error| bad_request(error.to_string()))
        }
        AlertChange::Silence { duration, comment, .. } => {
            require((second..=MAX_SILENCE).contains(duration), "a silence must last from 1s to a year")?;
            one_line("the comment", comment)
        }
        AlertChange::Receiver { target: None, .. }
        | AlertChange::EndSilence { .. }
        | AlertChange::Observe(_)
        | AlertChange::FailedSteps(_)
        | AlertChange::RefusingUpstreams(_)
        | AlertChange::Evaluate { .. }
        | AlertChange::Delivery { .. } => Ok(()),
    }
}

fn access_change(change: &AccessChange) -> Result<(), Failure> {
    let grants = match change {
        AccessChange::AddUser { name, .. } if RESERVED_NAMES.contains(&name.as_str()) => {
            return Err(bad_request(format!("the name `{name}` is reserved: the audit log uses it")));
        }
        AccessChange::AddUser { name, grants, .. } => check_name(name).map(|()| grants.as_slice())?,
        AccessChange::SetGrant { grant, .. } => std::slice::from_ref(grant),
        AccessChange::RemoveUser { name } => return Ok(check_name(name)?),
        AccessChange::Claim { kind: ObjectKind::Image, name, .. } if name.parse::<stack_model::Reference>().is_ok() => {
            return Ok(());
        }
        AccessChange::Claim { kind, name, .. } => return object_name(&kind.to_string(), name, MAX_NETWORK_NAME_BYTES),
        _ => return Ok(()),
    };
    let patterns: BTreeSet<_> = grants.iter().map(|grant| &grant.stack).collect();
    if !(1..=MAX_GRANTS).contains(&grants.len()) || patterns.len() < grants.len() {
        return Err(bad_request(format!("a user needs 1 to {MAX_GRANTS} grants, each for another stack pattern")));
    }
    if grants.iter().any(|grant| grant.allow.len() > MAX_EXCEPTIONS) {
        return Err(bad_request(format!("a grant can have at most {MAX_EXCEPTIONS} exceptions")));
    }
    Ok(())
}

/// Validates a stack. An invalid value is tolerated if a stored version of the stack already has it: an earlier release
/// accepted it, and it must not block a redeploy, a rollback, or a change to another service.
fn stack(state: &State, spec: &StackSpec) -> Result<(), Failure> {
    let mut violations = validate(spec);
    if let Some(stored) = state.stacks.get(&spec.name).filter(|stored| !violations.is_empty() && !stored.removing) {
        let versions = stored.versions.iter().filter_map(|version| version.spec.as_ref()).chain([&stored.spec]);
        let tolerated: Vec<Violation> = versions.flat_map(|spec| validate(spec)).collect();
        violations.retain(|violation| !tolerated.contains(violation) && !names_removed(violation, &stored.spec));
    }
    reject(ErrorCode::Unprocessable, &violations)
}

/// Docker's client removes services one at a time, so an affinity or a sidecar must not block the removal of the service that it
/// names.
fn names_removed(violation: &Violation, stored: &StackSpec) -> bool {
    violation.rule.problem == stack_model::validation::NOT_A_SERVICE
        && stored.services.keys().any(|name| violation.value.as_deref() == Some(name.as_str()))
}

fn reject(code: ErrorCode, violations: &[Violation]) -> Result<(), Failure> {
    let Some((first, others)) = violations.split_first() else { return Ok(()) };
    let message = match others.len() {
        0 => first.to_string(),
        count => format!("{first} (and {count} more)"),
    };
    Err(Failure::new(code, message).with_hint(first.rule.hint))
}

fn object_name(kind: &str, name: &str, max_bytes: usize) -> Result<(), Failure> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | '_' | '.');
    if name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= max_bytes
        && name.chars().all(is_allowed)
    {
        return Ok(());
    }
    Err(bad_request(format!("`{name}` is not a valid {kind} name"))
        .with_hint(format!("use 1 to {max_bytes} letters, digits, `_`, `.` and `-`, with a letter or digit first")))
}

pub(super) fn content_size(kind: FileKind, name: &str, content: &Content) -> Result<(), Failure> {
    if content.0.len() <= Content::MAX_BYTES {
        return Ok(());
    }
    let message = format!("the {kind} `{name}` has {} bytes; the limit is {}", content.0.len(), Content::MAX_BYTES);
    Err(Failure::new(ErrorCode::TooLarge, message).with_hint("put large files in an image or a volume"))
}

fn bad_request(message: String) -> Failure {
    Failure::new(ErrorCode::BadRequest, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_names_are_safe_in_paths() {
        assert!(object_name("secret", "db-password.v2", MAX_FILE_NAME_BYTES).is_ok());
        for bad in ["", "-x", "a/b", "a b", &"x".repeat(65)] {
            assert!(object_name("secret", bad, MAX_FILE_NAME_BYTES).is_err(), "{bad}");
        }
    }
}
