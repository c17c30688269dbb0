//! Membership, certificates, tokens, registries, OpenAPI and metrics.

use rand::RngExt as _;
use stack_api::ErrorCode;
use stack_api::access::TemporaryTokenRequest;
use stack_api::bodies::{CertificateRequest, CertificateResponse, JoinRequest, JoinResponse, SetRegistryRequest};
use stack_api::views::{ClusterView, RegistryView, TokensView, Written};
use stack_identity::authority;
use stack_identity::token::{JoinToken, same_token};
use stack_identity::{CertificateAuthority, Subject};
use stack_model::{NodeRole, registry_name};
use stack_planner::access::{AccessChange, ca};
use stack_planner::{ClusterIdentity, Command, Secret, State};
use time::OffsetDateTime;

use super::{Context, Failure, admission, views};

fn identity(state: &State) -> Result<&ClusterIdentity, Failure> {
    state.identity.as_ref().ok_or_else(|| {
        Failure::new(ErrorCode::Unavailable, "this controller has not yet received the cluster's state: try again")
    })
}

pub(super) fn authority(state: &State) -> Result<CertificateAuthority, Failure> {
    let ClusterIdentity { ca_certificate, ca_key, cluster_id, .. } = identity(state)?;
    Ok(CertificateAuthority::load(ca_certificate, &ca_key.0, cluster_id)?)
}

fn incarnation(context: &Context) -> time::Duration {
    time::Duration::try_from(context.store.tuning().certificate_lifetime).unwrap_or(time::Duration::days(90))
}

/// The role that a join token grants.
pub(super) fn role_of_token(context: &Context, state: &State, token: &str) -> Result<NodeRole, Failure> {
    let identity = identity(state)?;
    // Always compare both tokens, so that timing does not reveal which one matched.
    let worker = same_token(token, &identity.worker_token.0);
    let controller = same_token(token, &identity.controller_token.0);
    let role = match (controller, worker) {
        (true, _) => NodeRole::Controller,
        (false, true) => NodeRole::Worker,
        (false, false) => {
            return Err(Failure::new(ErrorCode::Forbidden, "the join token is invalid, or has been rotated")
                .with_hint("run `stack cluster token` on a controller to get the current token"));
        }
    };
    if state.access.join_token_expiry(role).is_some_and(|expiry| expiry <= context.store.time()) {
        return Err(Failure::new(ErrorCode::Forbidden, "the join token has expired").with_hint(format!(
            "run `stack cluster token {} --rotate` on a controller to get a new one",
            role.as_str()
        )));
    }
    Ok(role)
}

pub async fn join(context: &Context, body: JoinRequest) -> Result<JoinResponse, Failure> {
    let state = context.read().await?;
    let (identity, role) = (identity(&state)?, role_of_token(context, &state, &body.token)?);
    if role == NodeRole::Controller && body.raft_id.is_none_or(|raft_id| raft_id == 0) {
        return Err(Failure::new(ErrorCode::BadRequest, "a controller needs a Raft id"));
    }
    let raft_id = body.raft_id.filter(|_| role == NodeRole::Controller);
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
    let issued = issue(context, &body.certificate_request, &Subject::Node { id: body.node, role })?;
    if is_member {
        tracing::info!(node = %body.node, "a node retried its join request");
    } else {
        let description = super::session::readable(&context.store.state(), body.description);
        let command = Command::AddNode { id: body.node, role, address: body.address, description, raft_id };
        context.propose(command).await?;
        tracing::info!(node = %body.node, role = role.as_str(), address = %body.address, "a node joined");
    }
    Ok(JoinResponse {
        certificate: issued.certificate,
        ca_certificate: issued.ca_certificate,
        role,
        cluster_id: identity.cluster_id.clone(),
        controllers: views::controller_addresses(&context.store.state()),
    })
}

pub async fn renew(context: &Context, body: CertificateRequest) -> Result<CertificateResponse, Failure> {
    let Some((id, role)) = context.actor.node() else {
        return Err(Failure::new(ErrorCode::Forbidden, "only a node can renew its certificate here"));
    };
    if let Some(presented) = context.certificate() {
        let state = context.store.state();
        let is_on_record = state.access.node_certificates.get(&id).is_some_and(|known| known.key == presented.key);
        if presented.is_retired && !is_on_record {
            return Err(Failure::new(ErrorCode::Forbidden, format!("the CA of node {id} was retired, and its key is not on record"))
                .with_hint("run `stack cluster join` on this host with a current token; its containers, volumes and images are kept"));
        }
        // An isolated controller may have missed a rotation. The node would then lose the only key by which it can return.
        if !context.store.is_in_touch() && authority::key_of(&body.certificate_request)? != presented.key {
            return Err(Failure::new(ErrorCode::Unavailable, "this controller is not in contact with a quorum")
                .without_effect());
        }
        if presented.ca > state.access.ca.rotations {
            return Err(Failure::new(ErrorCode::Unavailable, "this controller lags behind the leader").without_effect());
        }
    }
    issue(context, &body.certificate_request, &Subject::Node { id, role })
}

pub(super) fn issue(context: &Context, request: &str, subject: &Subject) -> Result<CertificateResponse, Failure> {
    let state = context.store.state();
    let certificate = authority(&state)?.issue(request, subject, OffsetDateTime::now_utc(), incarnation(context))?;
    Ok(CertificateResponse {
        certificate: certificate + &ca::chain(&state),
        ca_certificate: ca::trusted(&state),
        controllers: views::controller_addresses(&state),
    })
}

pub async fn show(context: &Context) -> Result<ClusterView, Failure> {
    let state = context.read().await?;
    let identity = identity(&state)?.clone();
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

async fn new_token(context: &Context, role: &str) -> Result<(NodeRole, Secret), Failure> {
    let role = match role {
        "worker" => NodeRole::Worker,
        "controller" => NodeRole::Controller,
        other => {
            let message = format!("`{other}` is not a role: expected `worker` or `controller`");
            return Err(Failure::new(ErrorCode::BadRequest, message));
        }
    };
    let ca = authority(&*context.read().await?)?;
    Ok((role, Secret(JoinToken::new(ca.certificate(), rand::rng().random()).reveal())))
}

pub async fn rotate(context: &Context, role: String) -> Result<TokensView, Failure> {
    let (role, token) = new_token(context, &role).await?;
    context.propose(Command::RotateToken { role, token }).await?;
    tokens_now(context)
}

pub async fn rotate_to_temporary(
    context: &Context,
    role: String,
    body: TemporaryTokenRequest,
) -> Result<TokensView, Failure> {
    let (role, token) = new_token(context, &role).await?;
    let expires_at = context.expiry_in(body.expires_in_seconds)?;
    context.change_access(AccessChange::RotateJoinToken { role, token, expires_at }).await?;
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
