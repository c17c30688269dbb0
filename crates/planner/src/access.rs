//! Pure. Users and credentials, the owners of objects, and the rotation of the CA.

pub mod audit;
pub mod ca;
pub mod owners;
pub mod volume_names;

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::access::{AccessDocument, Credential, Directory, Grant, ObjectKind, StackPattern, User, UserKind};
use stack_model::{Digest, Milliseconds, NodeId, NodeRole, StackName, Timestamp};

use self::ca::{CaHistory, NewCa, NodeCertificate};
use self::owners::Owners;
use crate::rejected::Rejected;
use crate::state::State;

/// Every host stores the whole directory.
pub const MAX_CREDENTIALS: usize = 10_000;
pub const MAX_GRANTS: usize = 100;
/// How long an upload proves that a user has the files of a relative mount.
const UPLOAD_LIFETIME: Milliseconds = Milliseconds::from_seconds(24 * 3600);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// The revision that last changed the directory or the CA.
    pub generation: u64,
    pub directory: Arc<Directory>,
    pub owners: Owners,
    /// The owners of volumes are no longer stored as in release 0.3. See [`volume_names`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_full_volume_names: bool,
    /// The volumes that had [`owners::Owner::had_options`] when they lost their owner.
    #[serde(default, skip_serializing_if = "imbl::OrdSet::is_empty")]
    pub unowned_with_options: imbl::OrdSet<String>,
    /// Who has uploaded which shipped files, and when. A viewer can see their digest, so it is no proof.
    pub uploads: OrdMap<Digest, OrdMap<String, Timestamp>>,
    pub worker_token_expires_at: Option<Timestamp>,
    pub controller_token_expires_at: Option<Timestamp>,
    pub ca: CaHistory,
    /// The certificate with which each node last called the leader.
    pub node_certificates: OrdMap<NodeId, NodeCertificate>,
}

impl Access {
    #[must_use]
    pub fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    #[must_use]
    pub const fn join_token_expiry(&self, role: NodeRole) -> Option<Timestamp> {
        match role {
            NodeRole::Worker => self.worker_token_expires_at,
            NodeRole::Controller => self.controller_token_expires_at,
        }
    }

    pub(crate) const fn set_join_token_expiry(&mut self, role: NodeRole, expires_at: Option<Timestamp>) {
        match role {
            NodeRole::Worker => self.worker_token_expires_at = expires_at,
            NodeRole::Controller => self.controller_token_expires_at = expires_at,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AccessChange {
    /// Creates a user with the first credential.
    AddUser {
        name: String,
        kind: UserKind,
        grants: Vec<Grant>,
        credential: Digest,
        expires_at: Option<Timestamp>,
    },
    /// Records a certificate for a user's key. An unknown user becomes an admin, as every operator was in earlier releases.
    AddCertificate {
        name: String,
        key: Digest,
        expires_at: Timestamp,
    },
    /// Records a legacy certificate at its first use, unless it was revoked meanwhile.
    AdoptCertificate {
        name: String,
        key: Digest,
        expires_at: Timestamp,
    },
    /// Extends the record of a key, unless it was revoked meanwhile.
    RenewCertificate {
        key: Digest,
        expires_at: Timestamp,
    },
    /// Revokes a user with all credentials. The name need not be known, because legacy certificates have no record.
    RemoveUser {
        name: String,
    },
    RemoveCredential {
        credential: Digest,
    },
    /// Revokes all legacy certificates that have no record.
    RejectLegacy,
    /// Replaces a user's grant for the same pattern.
    SetGrant {
        name: String,
        grant: Grant,
    },
    RemoveGrant {
        name: String,
        stack: StackPattern,
    },
    /// An admin's decision. `None` leaves the object to admins.
    SetOwner {
        kind: ObjectKind,
        name: String,
        stack: Option<StackName>,
    },
    /// Reserves a free name for a stack, before a deployer creates the object.
    Claim {
        kind: ObjectKind,
        name: String,
        stack: StackName,
    },
    /// Records that a user has the content of this manifest of shipped files.
    NoteUpload {
        name: String,
        manifest: Digest,
    },
    /// Replaces a join token by one that expires.
    RotateJoinToken {
        role: NodeRole,
        token: crate::Secret,
        expires_at: Timestamp,
    },
    BeginCaRotation(Box<NewCa>),
    /// Retires the previous CA, if the rotation with this number is still in progress.
    FinishCaRotation {
        number: u64,
    },
    NoteNodeCertificate {
        node: NodeId,
        certificate: NodeCertificate,
    },
}

fn not_possible(action: String, reason: impl Into<String>) -> Rejected {
    Rejected::NotPossible { action, reason: reason.into() }
}

/// Returns whether the state changed.
pub(crate) fn change(state: &mut State, change: AccessChange, by: Option<&String>) -> Result<bool, Rejected> {
    let (before, now) = (state.access.clone(), state.time);
    match change {
        AccessChange::AddUser { name, kind, grants, credential, expires_at } => edit(state, |directory| {
            if directory.users.contains_key(&name) {
                return Err(not_possible(format!("add `{name}`"), "a user or token of this name exists already"));
            }
            directory.users.insert(name.clone(), User { kind, grants, created_at: now, created_by: by.cloned() });
            add_credential(directory, credential, Credential { user: name, created_at: now, expires_at })
        })?,
        AccessChange::AdoptCertificate { name, .. } if !before.directory.accepts_legacy(&name) => {}
        AccessChange::AddCertificate { name, key, expires_at }
        | AccessChange::AdoptCertificate { name, key, expires_at } => edit(state, |directory| {
            let (kind, grants) = (UserKind::Certificate, vec![Grant::admin()]);
            let admin = User { kind, grants, created_at: now, created_by: by.cloned() };
            if directory.users.entry(name.clone()).or_insert(admin).kind != kind {
                return Err(not_possible(format!("issue a certificate for `{name}`"), "it is the name of a token"));
            }
            add_credential(directory, key, Credential { user: name, created_at: now, expires_at: Some(expires_at) })
        })?,
        AccessChange::RenewCertificate { key, expires_at } => edit(state, |directory| {
            let revoked = || not_possible("renew the certificate".to_owned(), "it was revoked");
            let record = directory.credentials.get_mut(&key).ok_or_else(revoked)?;
            record.expires_at = record.expires_at.max(Some(expires_at));
            Ok(())
        })?,
        AccessChange::RemoveUser { name } => edit(state, |directory| {
            directory.credentials.retain(|_, record| record.user != name);
            if directory.users.remove(&name).is_none_or(|user| user.kind == UserKind::Certificate) {
                directory.revoked_names.insert(name);
            }
            Ok(())
        })?,
        AccessChange::RemoveCredential { credential } => edit(state, |directory| {
            // A legacy certificate would otherwise be adopted again.
            directory.revoked_names.extend(directory.credentials.remove(&credential).map(|record| record.user));
            Ok(())
        })?,
        AccessChange::RejectLegacy => edit(state, |directory| {
            directory.rejects_legacy = true;
            Ok(())
        })?,
        AccessChange::SetGrant { name, grant } => edit(state, |directory| {
            let grants = &mut user(directory, &name)?.grants;
            grants.retain(|other| other.stack != grant.stack);
            grants.push(grant);
            grants.sort_by(|one, other| one.stack.cmp(&other.stack));
            if grants.len() > MAX_GRANTS {
                return Err(not_possible(format!("add a grant to `{name}`"), format!("the limit is {MAX_GRANTS}")));
            }
            Ok(())
        })?,
        AccessChange::RemoveGrant { name, stack } => edit(state, |directory| {
            let grants = &mut user(directory, &name)?.grants;
            let missing = || not_possible(format!("remove a grant of `{name}`"), format!("it has none for `{stack}`"));
            grants.remove(grants.iter().position(|grant| grant.stack == stack).ok_or_else(missing)?);
            Ok(())
        })?,
        AccessChange::SetOwner { kind, name, stack } => owners::set(state, kind, &name, stack)?,
        AccessChange::Claim { kind, name, stack } => owners::claim(state, kind, &name, stack)?,
        AccessChange::NoteUpload { name, manifest } => {
            let is_recent = |users: &OrdMap<String, Timestamp>| users.values().any(|at| now < *at + UPLOAD_LIFETIME);
            let uploads = &mut state.access.uploads;
            *uploads = std::mem::take(uploads).into_iter().filter(|(_, users)| is_recent(users)).collect();
            uploads.entry(manifest).or_default().insert(name, now);
        }
        AccessChange::RotateJoinToken { role, token, expires_at } => {
            set_join_token(state, role, token);
            state.access.set_join_token_expiry(role, Some(expires_at));
            return Ok(true);
        }
        AccessChange::BeginCaRotation(new) => ca::begin(state, *new)?,
        AccessChange::FinishCaRotation { number } => ca::finish(state, number),
        AccessChange::NoteNodeCertificate { node, certificate } => {
            state.nodes.get(&node).ok_or(Rejected::UnknownNode { node })?;
            state.access.node_certificates.insert(node, certificate);
        }
    }
    if state.access.directory != before.directory || state.access.ca != before.ca {
        state.access.generation = state.revision;
    }
    Ok(state.access != before)
}

pub(crate) fn set_join_token(state: &mut State, role: NodeRole, token: crate::Secret) {
    if let Some(identity) = &mut state.identity {
        match role {
            NodeRole::Controller => identity.controller_token = token,
            NodeRole::Worker => identity.worker_token = token,
        }
    }
    state.access.set_join_token_expiry(role, None);
}

/// Edits a copy, so that a rejection changes nothing.
fn edit(state: &mut State, edit: impl FnOnce(&mut Directory) -> Result<(), Rejected>) -> Result<(), Rejected> {
    let mut directory = Directory::clone(&state.access.directory);
    edit(&mut directory)?;
    state.access.directory = Arc::new(directory);
    Ok(())
}

fn user<'a>(directory: &'a mut Directory, name: &str) -> Result<&'a mut User, Rejected> {
    directory.users.get_mut(name).ok_or_else(|| Rejected::UnknownUser { name: name.to_owned() })
}

fn add_credential(directory: &mut Directory, id: Digest, record: Credential) -> Result<(), Rejected> {
    let reject = |reason: String| Err(not_possible(format!("add a credential for `{}`", record.user), reason));
    if let Some(other) = directory.credentials.get(&id).filter(|other| other.user != record.user) {
        return reject(format!("its key belongs to `{}`", other.user));
    }
    // Expired tokens stay, so that their holders and `stack token ls` learn why they fail.
    let is_certificate = |name: &String| directory.users.get(name).is_some_and(|user| user.kind != UserKind::Token);
    let has_expired = |other: &Credential| other.expires_at.is_some_and(|expiry| expiry <= record.created_at);
    directory.credentials.retain(|_, other| !(has_expired(other) && is_certificate(&other.user)));
    if directory.credentials.len() >= MAX_CREDENTIALS {
        return reject(format!("the cluster has {MAX_CREDENTIALS} credentials; remove unused ones"));
    }
    directory.credentials.insert(id, record);
    Ok(())
}

/// What every host needs to authenticate its peers.
#[must_use]
pub fn document(state: &State) -> AccessDocument {
    AccessDocument {
        generation: state.access.generation,
        controllers: state.controllers.keys().copied().collect(),
        ca_certificates: ca::trusted(state),
        retired_ca_certificates: ca::retired(state),
        directory: Directory::clone(&state.access.directory),
    }
}

/// Follows a successful command.
pub(crate) fn track(before: &State, state: &mut State) {
    owners::track(before, state);
    if before.nodes.len() > state.nodes.len() {
        for node in before.nodes.keys().filter(|node| !state.nodes.contains_key(*node)) {
            state.access.node_certificates.remove(node);
        }
    }
}
