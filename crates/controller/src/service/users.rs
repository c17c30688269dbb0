//! Users, access tokens, and the owners of objects.

use rand::RngExt as _;
use stack_api::ErrorCode;
use stack_api::access::{
    AddUserRequest, CallerView, CreateTokenRequest, CreatedToken, CredentialView, GrantQuery, Ownership,
    RemoveUserQuery, UserView,
};
use stack_api::bodies::{CertificateRequest, CertificateResponse};
use stack_api::token::AccessToken;
use stack_api::views::Written;
use stack_identity::{Subject, authority};
use stack_impact::protocol;
use stack_model::access::{Credential, Grant, ObjectKind, User, UserKind};
use stack_model::node::PROTOCOL_0_3;
use stack_model::{Digest, Milliseconds, Reference, Timestamp};
use stack_planner::access::{AccessChange, owners};
use stack_planner::{Command, Rejected};

use super::images::stored_name;
use super::{Actor, Context, Failure, admission, cluster, views};

/// The hex digits of a credential's digest that are shown as its id.
const ID_DIGITS: usize = 12;
const MAX_LIFETIME_SECONDS: u64 = 20 * 365 * 24 * 3600;

impl Context {
    pub(super) async fn change_access(&self, change: AccessChange) -> Result<Written, Failure> {
        self.write(Command::ChangeAccess { change }).await
    }

    /// The expiry of a token that is created now.
    pub(super) fn expiry_in(&self, seconds: u64) -> Result<Timestamp, Failure> {
        if !(1..=MAX_LIFETIME_SECONDS).contains(&seconds) {
            return Err(Failure::new(
                ErrorCode::BadRequest,
                "the lifetime of a token must be between 1 second and 20 years",
            ));
        }
        Ok(self.store.time() + Milliseconds::from_seconds(seconds))
    }

    fn certificate_expiry(&self) -> Timestamp {
        stack_store::now() + Milliseconds::from(self.store.tuning().certificate_lifetime)
    }
}

pub async fn caller(context: &Context) -> Result<CallerView, Failure> {
    Ok(match &context.actor {
        Actor::User(principal) => CallerView {
            name: principal.name.clone(),
            grants: principal.grants.clone(),
            expires_at: principal.expires_at,
        },
        actor => CallerView {
            name: actor.name().unwrap_or_default().to_owned(),
            grants: vec![Grant::admin()],
            expires_at: None,
        },
    })
}

pub async fn list(context: &Context, kind: UserKind) -> Result<Vec<UserView>, Failure> {
    let state = context.read().await?;
    let directory = &state.access.directory;
    let mut credentials = std::collections::BTreeMap::<&String, Vec<CredentialView>>::new();
    for (digest, Credential { user, created_at, expires_at }) in &directory.credentials {
        let id = digest.hex().chars().take(ID_DIGITS).collect();
        credentials.entry(user).or_default().push(CredentialView {
            id,
            created_at: *created_at,
            expires_at: *expires_at,
        });
    }
    let view = |(name, user): (&String, &User)| UserView {
        name: name.clone(),
        kind,
        grants: user.grants.clone(),
        created_at: user.created_at,
        created_by: user.created_by.clone(),
        credentials: credentials.get(name).cloned().unwrap_or_default(),
    };
    Ok(directory.users.iter().filter(|(_, user)| user.kind == kind).map(view).collect())
}

/// Issues a certificate, and returns it only after its record is committed.
async fn certify(
    context: &Context,
    name: String,
    request: &str,
    record: impl FnOnce(String, Digest, Timestamp) -> AccessChange,
) -> Result<CertificateResponse, Failure> {
    context.store.read_barrier().await?;
    let response = cluster::issue(context, request, &Subject::User { name: name.clone() })?;
    context.change_access(record(name, authority::key_of(request)?, context.certificate_expiry())).await?;
    Ok(response)
}

pub async fn add(context: &Context, name: String, body: AddUserRequest) -> Result<CertificateResponse, Failure> {
    let record = |name, credential, expiry| AccessChange::AddUser {
        name,
        kind: UserKind::Certificate,
        grants: body.grants,
        credential,
        expires_at: Some(expiry),
    };
    certify(context, name, &body.certificate_request, record).await
}

/// Another certificate for a user. An unknown name becomes an admin.
pub async fn export(context: &Context, body: CertificateRequest) -> Result<CertificateResponse, Failure> {
    let name = body.name.ok_or_else(|| Failure::new(ErrorCode::BadRequest, "the operator has no name"))?;
    tracing::info!(name, by = %context.actor, "issuing an operator certificate");
    if !context.store.state().controllers_support(PROTOCOL_0_3) {
        return cluster::issue(context, &body.certificate_request, &Subject::Operator { name });
    }
    let directory = &context.read().await?.access.directory;
    if directory.revoked_names.contains(&name) && !directory.users.contains_key(&name) {
        return Err(Failure::new(ErrorCode::Conflict, format!("user `{name}` was revoked"))
            .with_hint(format!("add it again, with a role: `stack user add {name} --role ROLE`")));
    }
    let record = |name, key, expires_at| AccessChange::AddCertificate { name, key, expires_at };
    certify(context, name, &body.certificate_request, record).await
}

/// The key stays the same, so that copies of a context on other machines keep working, and one revocation ends them all.
pub async fn renew(context: &Context, body: CertificateRequest) -> Result<CertificateResponse, Failure> {
    let key = authority::key_of(&body.certificate_request)?;
    let (Actor::User(principal), Some(_)) = (&context.actor, context.certificate().filter(|own| own.key == key)) else {
        return Err(Failure::new(
            ErrorCode::BadRequest,
            "the request must be for the key of the caller's own certificate",
        ));
    };
    let record = |_, key, expires_at| AccessChange::RenewCertificate { key, expires_at };
    certify(context, principal.name.clone(), &body.certificate_request, record).await
}

pub async fn remove(context: &Context, name: String, query: RemoveUserQuery) -> Result<Written, Failure> {
    let state = context.read().await?;
    let directory = &state.access.directory;
    match directory.users.get(&name).map(|user| user.kind) {
        Some(UserKind::Certificate) => {}
        Some(UserKind::Token) => {
            let failure = Failure::new(ErrorCode::NotFound, format!("`{name}` is a token"));
            return Err(failure.with_hint(format!("revoke it with `stack token rm {name}`")));
        }
        None if query.legacy => {}
        // A typing error must not look like a revocation.
        None => {
            return Err(Failure::new(ErrorCode::NotFound, format!("there is no user `{name}`"))
                .with_hint("`--legacy` revokes the certificates that an earlier release has issued for this name"));
        }
    }
    let Some(id) = query.credential else { return context.change_access(AccessChange::RemoveUser { name }).await };
    let is_meant =
        |(digest, record): &(&Digest, &Credential)| record.user == name && digest.hex().get(..ID_DIGITS) == Some(&id);
    let (credential, _) = directory.credentials.iter().find(is_meant).ok_or_else(|| {
        Failure::new(ErrorCode::NotFound, format!("`{name}` has no certificate `{id}`"))
            .with_hint("`stack user ls` lists them")
    })?;
    context.change_access(AccessChange::RemoveCredential { credential: credential.clone() }).await
}

pub async fn revoke_legacy(context: &Context) -> Result<Written, Failure> {
    context.change_access(AccessChange::RejectLegacy).await
}

pub async fn set_grant(context: &Context, name: String, grant: Grant) -> Result<Written, Failure> {
    context.change_access(AccessChange::SetGrant { name, grant }).await
}

pub async fn remove_grant(context: &Context, name: String, query: GrantQuery) -> Result<Written, Failure> {
    context.change_access(AccessChange::RemoveGrant { name, stack: query.stack }).await
}

pub async fn create_token(context: &Context, name: String, body: CreateTokenRequest) -> Result<CreatedToken, Failure> {
    let state = context.read().await?;
    let expires_at = body.expires_in_seconds.map(|seconds| context.expiry_in(seconds)).transpose()?;
    let controllers = if body.controllers.is_empty() { views::controller_addresses(&state) } else { body.controllers };
    let ca = Digest::of(cluster::authority(&state)?.certificate());
    let token = AccessToken::new(ca, rand::rng().random(), controllers);
    let (kind, grants, credential) = (UserKind::Token, body.grants, token.digest());
    context.change_access(AccessChange::AddUser { name: name.clone(), kind, grants, credential, expires_at }).await?;
    Ok(CreatedToken { name, token: token.reveal(), expires_at })
}

pub async fn remove_token(context: &Context, name: String) -> Result<Written, Failure> {
    let state = context.read().await?;
    match state.access.directory.users.get(&name).map(|user| user.kind) {
        Some(UserKind::Token) => context.change_access(AccessChange::RemoveUser { name }).await,
        Some(UserKind::Certificate) => Err(Failure::new(ErrorCode::NotFound, format!("`{name}` is a user"))
            .with_hint(format!("revoke it with `stack user rm {name}`"))),
        None => Err(Rejected::UnknownUser { name }.into()),
    }
}

pub async fn owners(context: &Context) -> Result<Vec<Ownership>, Failure> {
    let state = context.read().await?;
    admission::require_on_controllers(&state, protocol::USERS)?;
    let volumes = state.volumes.keys().filter(|name| !stack_planner::volumes::is_host_path(name));
    let manual_networks = state.networks.iter().filter(|(_, network)| network.stack.is_none()).map(|(name, _)| name);
    let images = state.images.repositories.keys().filter(|name| *name != stack_model::shipping::REPOSITORY);
    let all = (volumes.map(|name| (ObjectKind::Volume, name)))
        .chain(manual_networks.map(|name| (ObjectKind::Network, name)))
        .chain(state.secrets.keys().map(|name| (ObjectKind::Secret, name)))
        .chain(state.configs.keys().map(|name| (ObjectKind::Config, name)))
        .chain(images.map(|name| (ObjectKind::Image, name)))
        .chain(state.access.owners.iter().flat_map(|(kind, names)| names.keys().map(|name| (*kind, name))));
    let all: std::collections::BTreeSet<_> = all.map(|(kind, name)| (kind, owners::key(&state, kind, name))).collect();
    let view = |(kind, name): (ObjectKind, &str)| Ownership {
        kind,
        name: name.to_owned(),
        stack: owners::owner(&state, kind, name).cloned(),
    };
    Ok(all.into_iter().map(view).filter(|object| context.sees(object.stack.as_ref())).collect())
}

pub async fn set_owner(context: &Context, Ownership { kind, name, stack }: Ownership) -> Result<Written, Failure> {
    let state = context.read().await?;
    let image = name.parse::<Reference>().ok().filter(|_| kind == ObjectKind::Image);
    let name = image.map_or(name, |reference| stored_name(&state, &reference));
    context.change_access(AccessChange::SetOwner { kind, name, stack }).await
}
