//! Membership, certificates, tokens, registries, OpenAPI and metrics.

use rand::Rng as _;
use stack_api::ErrorCode;
use stack_api::bodies::{CertificateRequest, CertificateResponse, JoinRequest, JoinResponse, SetRegistryRequest};
use stack_api::views::{ClusterView, RegistryView, TokensView, Written};
use stack_model::{NodeRole, registry_name};
use stack_planner::{ClusterIdentity, Command, Secret};
use time::OffsetDateTime;

use super::{Context, Failure, admission, views};
use crate::identity::authority;
use crate::identity::token::{JoinToken, same_token};
use crate::identity::{CertificateAuthority, Subject};

fn identity(context: &Context) -> Result<ClusterIdentity, Failure> {
    let state = context.store.state();
    state.identity.clone().ok_or_else(|| {
        Failure::new(ErrorCode::Unavailable, "this controller has not yet received the cluster's state: try again")
    })
}

fn authority_of(identity: &ClusterIdentity) -> Result<CertificateAuthority, Failure> {
    Ok(CertificateAuthority::load(&identity.ca_certificate, &identity.ca_key.0, &identity.cluster_id)?)
}

fn life(context: &Context) -> time::Duration {
    time::Duration::try_from(context.store.tuning().certificate_lifetime).unwrap_or(time::Duration::days(90))
}

pub async fn join(context: &Context, body: JoinRequest) -> Result<JoinResponse, Failure> {
    context.store.read_barrier().await?;
    let identity = identity(context)?;
    // Always compare both tokens, so that timing does not reveal which one matched.
    let worker = same_token(&body.token, &identity.worker_token.0);
    let controller = same_token(&body.token, &identity.controller_token.0);
    let role = match (controller, worker) {
        (true, _) => NodeRole::Controller,
        (false, true) => NodeRole::Worker,
        (false, false) => {
            return Err(Failure::new(ErrorCode::Forbidden, "the join token is invalid, or has been rotated")
                .with_hint("run `stack cluster token` on a controller to get the current token"));
        }
    };
    if role == NodeRole::Controller && body.raft_id.is_none_or(|raft_id| raft_id == 0) {
        return Err(Failure::new(ErrorCode::BadRequest, "a controller needs a Raft id"));
    }
    let raft_id = body.raft_id.filter(|_| role == NodeRole::Controller);
    let state = context.store.state();
    // Check here as well, because a repeated request from an existing member proposes no command.
    if role == NodeRole::Controller {
        admission::new_controller(&state, body.description.protocol)?;
    }
    let is_member = match state.nodes.get(&body.node) {
        None => false,
        Some(member) => {
            // Only the host itself has the key that its id is derived from, or the key of its previous certificate.
            let is_itself = authority::node_of(&body.certificate_request).is_ok_and(|node| node == body.node)
                || context.actor.node().is_some_and(|(node, _)| node == body.node);
            let known = state.controllers.get(&body.node).map(|controller| controller.raft_id);
            if !is_itself || known.is_some_and(|known| Some(known) != raft_id) {
                return Err(Failure::new(ErrorCode::Conflict, format!("node {} is already a member", body.node)));
            }
            if member.role != role {
                let message = format!("node {} is already a member as a {}", body.node, member.role.as_str());
                return Err(Failure::new(ErrorCode::Conflict, message)
                    .with_hint("use the token for that role, or run `stack cluster leave` on the host first"));
            }
            // The response to its first request may have been lost. A controller that was dropped by a recovery is
            // added again.
            known == raft_id
        }
    };
    let subject = Subject::Node { id: body.node, role };
    let now = OffsetDateTime::now_utc();
    let certificate = authority_of(&identity)?.issue(&body.certificate_request, &subject, now, life(context))?;
    if is_member {
        tracing::info!(node = %body.node, "a node retried its join request");
    } else {
        let command =
            Command::AddNode { id: body.node, role, address: body.address, description: body.description, raft_id };
        context.propose(command).await?;
        tracing::info!(node = %body.node, role = role.as_str(), address = %body.address, "a node joined");
    }
    Ok(JoinResponse {
        certificate,
        ca_certificate: identity.ca_certificate,
        role,
        cluster_id: identity.cluster_id,
        controllers: views::controller_addresses(&context.store.state()),
    })
}

pub async fn renew(context: &Context, body: CertificateRequest) -> Result<CertificateResponse, Failure> {
    let Some((id, role)) = context.actor.node() else {
        return Err(Failure::new(ErrorCode::Forbidden, "only a node can renew its certificate here"));
    };
    issue(context, &body.certificate_request, &Subject::Node { id, role })
}

pub async fn operator(context: &Context, body: CertificateRequest) -> Result<CertificateResponse, Failure> {
    let name = body.name.ok_or_else(|| Failure::new(ErrorCode::BadRequest, "the operator has no name"))?;
    tracing::info!(name, by = %context.actor, "issuing an operator certificate");
    issue(context, &body.certificate_request, &Subject::Operator { name })
}

pub(super) fn issue(context: &Context, request: &str, subject: &Subject) -> Result<CertificateResponse, Failure> {
    let identity = identity(context)?;
    let certificate = authority_of(&identity)?.issue(request, subject, OffsetDateTime::now_utc(), life(context))?;
    Ok(CertificateResponse {
        certificate,
        ca_certificate: identity.ca_certificate,
        controllers: views::controller_addresses(&context.store.state()),
    })
}

pub async fn show(context: &Context) -> Result<ClusterView, Failure> {
    context.store.read_barrier().await?;
    let identity = identity(context)?;
    let state = context.store.state();
    let leader = context.store.leader().map(|leader| leader.node);
    Ok(ClusterView {
        cluster_id: identity.cluster_id,
        revision: state.revision,
        leader,
        controllers: views::controllers(&state, &context.store.membership(), leader),
        ca_certificate: identity.ca_certificate,
    })
}

fn tokens_now(context: &Context) -> Result<TokensView, Failure> {
    views::tokens(&context.store.state())
        .ok_or_else(|| Failure::new(ErrorCode::Unavailable, "the cluster is not initialized"))
}

pub async fn tokens(context: &Context) -> Result<TokensView, Failure> {
    context.store.read_barrier().await?;
    tokens_now(context)
}

pub async fn rotate(context: &Context, role: String) -> Result<TokensView, Failure> {
    let role = match role.as_str() {
        "worker" => NodeRole::Worker,
        "controller" => NodeRole::Controller,
        other => {
            let message = format!("`{other}` is not a role: expected `worker` or `controller`");
            return Err(Failure::new(ErrorCode::BadRequest, message));
        }
    };
    let ca = authority_of(&identity(context)?)?;
    let token = Secret(JoinToken::new(ca.certificate(), rand::rng().random()).reveal());
    context.propose(Command::RotateToken { role, token }).await?;
    tokens_now(context)
}

pub async fn registries(context: &Context) -> Result<Vec<RegistryView>, Failure> {
    let state = context.read().await?;
    let view = |(registry, credential): (&String, &stack_model::RegistryCredential)| RegistryView {
        registry: registry.clone(),
        username: credential.username.clone(),
    };
    Ok(state.registry_credentials.iter().map(view).collect())
}

pub async fn set_registry(context: &Context, registry: String, body: SetRegistryRequest) -> Result<Written, Failure> {
    let registry = registry_name(&registry).to_owned();
    let command = Command::SetRegistryCredential { registry, credential: Some(body.credential) };
    context.write(command).await
}

pub async fn remove_registry(context: &Context, registry: String) -> Result<Written, Failure> {
    let state = context.read().await?;
    let is_known = |registry: &str| state.registry_credentials.contains_key(registry);
    let registry = if is_known(&registry) { registry } else { registry_name(&registry).to_owned() };
    if !is_known(&registry) {
        return Err(Failure::new(ErrorCode::NotFound, format!("there is no credential for `{registry}`")));
    }
    let command = Command::SetRegistryCredential { registry, credential: None };
    context.write(command).await
}
