//! The rotation of the CA, and the document from which hosts learn it. `stack_planner::access::ca` describes the steps.

use rand::RngExt as _;
use stack_api::access::{AccessRequest, AccessResponse, CaView};
use stack_identity::JoinToken;
use stack_model::Readiness;
use stack_model::node::PROTOCOL_0_3;
use stack_planner::access::ca::{self, NewCa, NodeCertificate};
use stack_planner::access::{self, AccessChange};
use stack_planner::{Command, Secret, State};

use super::session::{long_poll, only_the_leader};
use super::{Context, Failure, cluster, secrets};
use crate::control::turns::Urgency;
use crate::control::wakeups::Scope;

fn view(state: &State) -> CaView {
    let outdated = |is_down| {
        let nodes = ca::outdated_nodes(state).filter(|node| (node.readiness == Readiness::Down) == is_down);
        let mut names: Vec<String> = nodes.map(|node| node.name.clone()).collect();
        names.sort();
        names
    };
    CaView {
        certificate: state.identity.as_ref().map(|identity| identity.ca_certificate.clone()).unwrap_or_default(),
        rotations: state.access.ca.rotations,
        is_rotating: state.access.ca.is_rotating,
        pending_nodes: outdated(false),
        down_nodes: outdated(true),
    }
}

pub async fn show(context: &Context) -> Result<CaView, Failure> {
    Ok(view(&*context.read().await?))
}

/// Begins a rotation, unless one is in progress. The leader finishes it.
pub async fn rotate(context: &Context) -> Result<CaView, Failure> {
    let state = context.read().await?;
    if state.access.ca.is_rotating {
        return Ok(view(&state));
    }
    let number = state.access.ca.rotations + 1;
    let (next, key, cross_certificate) =
        cluster::authority(&state)?.successor(number, time::OffsetDateTime::now_utc())?;
    let token = || Secret(JoinToken::new(next.certificate(), rand::rng().random()).reveal());
    let new = NewCa {
        number,
        certificate: next.certificate_pem().to_owned(),
        key: Secret(key.to_string()),
        cross_certificate,
        content_key: Secret(secrets::content_key(&state)?.hex().to_owned()),
        worker_token: token(),
        controller_token: token(),
    };
    context.change_access(AccessChange::BeginCaRotation(Box::new(new))).await?;
    Ok(view(&context.store.state()))
}

/// The long poll of a node. It also records the node's certificate, which tells the progress of a rotation.
pub async fn document(
    context: &Context,
    deadline: super::Deadline,
    request: AccessRequest,
) -> Result<AccessResponse, Failure> {
    only_the_leader(context)?;
    let (state, node) = (context.read().await?, request.node);
    if let Some(presented) = context.certificate().filter(|_| state.controllers_support(PROTOCOL_0_3)) {
        let certificate = NodeCertificate { key: presented.key.clone(), ca: presented.ca };
        if state.access.node_certificates.get(&node) != Some(&certificate) {
            context
                .propose(Command::ChangeAccess { change: AccessChange::NoteNodeCertificate { node, certificate } })
                .await?;
        }
    }
    drop(state);
    // An earlier release as the next leader would send no updates, and the document would become stale.
    let has_changed = |state: &State| {
        (request.generation != Some(state.access.generation) || !state.controllers.keys().eq(&request.controllers))
            && state.controllers_support(PROTOCOL_0_3)
    };
    Ok(AccessResponse {
        document: long_poll(context, (node, Scope::Cluster), deadline, |state| {
            has_changed(state).then_some(Urgency::Documents)
        })
        .await?
        .map(|state| access::document(&state)),
    })
}
