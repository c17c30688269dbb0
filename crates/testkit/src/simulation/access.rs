//! Clients add and revoke credentials, and rotate the CA. Also the invariants of access, which hold in every kind of run.

use stack_model::access::{Grant, UserKind};
use stack_model::audit::{AuditEntry, AuditKind};
use stack_model::{Digest, Milliseconds};
use stack_planner::access::ca::NewCa;
use stack_planner::access::{AccessChange, audit, document};
use stack_planner::{Command, Secret, State};

use super::world::World;

impl World {
    /// Commands may be outdated, as those that a deposed leader has checked are.
    pub(super) fn access_command(&mut self) -> Command {
        let number = self.dice.below(3);
        let (name, key) = (format!("user{number}"), Digest::of(&number.to_be_bytes()));
        let expires_at = self.state.time + Milliseconds::from_seconds(3600);
        let rotation = self.state.access.ca.rotations + self.dice.below(2);
        let secret = || Secret(format!("secret {rotation}"));
        let change = match self.dice.below(9) {
            0 => {
                let (kind, grants) = (UserKind::Certificate, vec![Grant::admin()]);
                AccessChange::AddUser {
                    name,
                    kind,
                    grants,
                    credential: Digest::of(&self.state.revision.to_be_bytes()),
                    expires_at: None,
                }
            }
            1 | 2 => AccessChange::AdoptCertificate { name, key, expires_at },
            3 => AccessChange::RenewCertificate { key, expires_at },
            4 => AccessChange::RemoveUser { name },
            5 => AccessChange::RemoveCredential { credential: key },
            6 => AccessChange::BeginCaRotation(Box::new(NewCa {
                number: rotation,
                certificate: format!("CA {rotation}"),
                key: secret(),
                cross_certificate: format!("cross-signed CA {rotation}"),
                content_key: secret(),
                worker_token: secret(),
                controller_token: secret(),
            })),
            7 => AccessChange::FinishCaRotation { number: rotation },
            _ => {
                return Command::Audit {
                    entries: vec![AuditEntry::new(AuditKind::Denial, self.state.time, &name, "deploy", "")],
                };
            }
        };
        Command::ChangeAccess { change }
    }
}

/// Runs after each log entry.
pub(super) fn check(before: &State, after: &State) -> Result<(), String> {
    let (old, new) = (&before.access, &after.access);
    let is_stale = || {
        let (old, new) = (document(before), document(after));
        old.directory != new.directory || old.ca_certificates != new.ca_certificates
    };
    let was_revoked = |name: &String| old.directory.revoked_names.contains(name);
    // The legacy certificates of the workload are those with an expiry.
    let has_returned = new.directory.credentials.iter().any(|(key, record)| {
        record.expires_at.is_some() && was_revoked(&record.user) && !old.directory.credentials.contains_key(key)
    });
    let ca = |state: &State| state.identity.as_ref().map(|identity| identity.ca_certificate.clone());
    let violations = [
        (
            before.identity.is_some() && old.generation == new.generation && is_stale(),
            "access changed without a new generation",
        ),
        (has_returned, "a revoked certificate has returned"),
        (
            new.directory.credentials.values().any(|record| !new.directory.users.contains_key(&record.user)),
            "a credential has no user",
        ),
        (
            ca(before).is_some_and(|ca| !document(after).ca_certificates.contains(&ca)),
            "the issuing CA was dropped in one step",
        ),
        (old.ca.content_key.is_some() && old.ca.content_key != new.ca.content_key, "the key of secret ids has changed"),
        (
            after.audit.entries.iter().any(|(kind, entries)| entries.len() > audit::max_entries(*kind)),
            "the audit log exceeds its limit",
        ),
    ];
    violations.into_iter().find(|(is_violated, _)| *is_violated).map_or(Ok(()), |(_, reason)| Err(reason.to_owned()))
}
