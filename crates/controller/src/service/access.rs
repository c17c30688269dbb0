//! Authorisation: which actor may call an operation, and which may propose a command.

use std::fmt;
use std::sync::Arc;

use stack_api::ErrorCode;
use stack_api::routes::{self, Caller, Route};
use stack_identity::Peer;
use stack_model::access::{AccessDocument, Directory, Principal};
use stack_model::upgrade::UpgradeChange;
use stack_model::{NodeId, NodeRole};
use stack_planner::access::AccessChange;
use stack_planner::{Change, Command};
use stack_store::Store;

use super::authentication::authenticate;
use super::permissions::authorize_permission;
use super::{Failure, Remote, session};

/// The caller of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Actor {
    /// A client of the REST API that is no user: a node, the local socket, or a stranger.
    Peer(Peer),
    /// A client of the REST API with a valid certificate or token.
    User(Arc<Principal>),
    /// A client of the Docker API on this host. Access is controlled only by the socket's file permissions.
    DockerSocket { read_only: bool },
    /// The leader, which deploys the new digests of services with a timed `pull_policy`.
    ImageUpdater,
}

impl fmt::Display for Actor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(peer) => peer.fmt(formatter),
            Self::User(principal) => principal.fmt(formatter),
            Self::DockerSocket { read_only: false } => formatter.write_str("the Docker socket"),
            Self::DockerSocket { read_only: true } => formatter.write_str("the read-only Docker socket"),
            Self::ImageUpdater => formatter.write_str("the image updater"),
        }
    }
}

impl Actor {
    /// The name recorded as the author in a stack's history.
    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::User(principal) => Some(&principal.name),
            Self::Peer(Peer::LocalSocket) => Some("local"),
            Self::DockerSocket { .. } => Some("docker"),
            Self::ImageUpdater => Some("pull_policy"),
            Self::Peer(
                Peer::Node { .. } | Peer::Operator { .. } | Peer::Token { .. } | Peer::Anonymous | Peer::Ended(_),
            ) => None,
        }
    }

    /// The calling node, even if its certificate has expired.
    pub(super) fn node(&self) -> Option<(NodeId, NodeRole)> {
        match self {
            Self::Peer(peer) => peer.node(),
            Self::User(_) | Self::DockerSocket { .. } | Self::ImageUpdater => None,
        }
    }

    pub(crate) const fn is_operator(&self) -> bool {
        matches!(self, Self::User(_) | Self::Peer(Peer::LocalSocket) | Self::DockerSocket { .. } | Self::ImageUpdater)
    }

    fn is(&self, caller: Caller) -> bool {
        match caller {
            Caller::Anyone => true,
            Caller::Operator => self.is_operator(),
            Caller::Local => *self == Self::Peer(Peer::LocalSocket),
            Caller::Node | Caller::Member => matches!(self, Self::Peer(Peer::Node { .. })),
            Caller::Renewing => self.node().is_some(),
            Caller::Controller => matches!(self, Self::Peer(Peer::Node { role: NodeRole::Controller, .. })),
        }
    }
}

/// Checks that an actor is allowed to call a route of a controller.
pub(super) async fn authorize(store: &Store, actor: &Actor, route: Route) -> Result<(), Failure> {
    if let Some((id, role)) = actor.node()
        && let Err(denied) = check_membership(store, id, role, route.caller)
    {
        // This controller may lag behind the one that admitted the node.
        store.read_barrier().await.map_err(|_| denied)?;
        check_membership(store, id, role, route.caller)?;
    }
    authorize_caller(actor, route)
}

/// Like [`authorize`], for a Raft message with these headers.
///
/// A controller that is new or was away may not know the leader or a candidate, or know it as a worker or as left behind. A read
/// barrier cannot help, because only these messages update its state. So it relies on the certificate until it has caught up. A
/// removed controller gains nothing: its membership is older than its removal.
pub(super) async fn authorize_raft(
    store: &Store,
    actor: &Actor,
    route: Route,
    greeting: &http::HeaderMap,
) -> Result<(), Failure> {
    if store.lags_behind(greeting) { authorize_caller(actor, route) } else { authorize(store, actor, route).await }
}

/// Pure. Authenticates and authorises a peer of a host without a controller. Until a leader has sent a `document`, only the
/// certificate counts, as in earlier releases.
pub(crate) fn authorize_on_worker(
    document: Option<&AccessDocument>,
    peer: &Peer,
    remote: Option<&Remote>,
    route: Route,
) -> Result<Actor, Failure> {
    let actor = authenticate(document.map_or(&Directory::default(), |document| &document.directory), peer, remote)?;
    authorize_caller(&actor, route)?;
    if let (Some(document), Some((id, _))) = (document, actor.node())
        && route.caller == Caller::Controller
        && !document.controllers.contains(&id)
    {
        return Err(Failure::new(ErrorCode::Forbidden, format!("node {id} is no longer a controller")));
    }
    Ok(actor)
}

fn authorize_caller(actor: &Actor, route: Route) -> Result<(), Failure> {
    let caller = route.caller;
    if actor.is(caller) {
        let Actor::User(principal) = actor else { return Ok(()) };
        return authorize_permission(principal, route.permission);
    }
    let permitted = match caller {
        Caller::Anyone => "anyone",
        Caller::Operator => "operators",
        Caller::Local => "the local socket",
        Caller::Node | Caller::Renewing => "nodes, for their own resources",
        Caller::Member => "cluster hosts",
        Caller::Controller => "controllers",
    };
    Err(match actor {
        Actor::Peer(Peer::Anonymous) => Failure::new(
            ErrorCode::Unauthenticated,
            format!("this route is restricted to {permitted}: a client certificate is required, or an access token"),
        )
        .with_hint("create one with `stack user add` or `stack token create`"),
        Actor::Peer(Peer::Ended(holder)) => {
            let retired = if holder.node().is_some() { ", or its CA was retired" } else { "" };
            let hint = match **holder {
                Peer::Operator { .. } => "run `stack context export` on a controller to issue a new certificate",
                _ => "the host's daemon renews the certificate automatically",
            };
            Failure::new(ErrorCode::Unauthenticated, format!("the certificate of {holder} has expired{retired}"))
                .with_hint(hint)
        }
        _ => Failure::new(
            ErrorCode::Forbidden,
            format!("this route is restricted to {permitted}; the caller is {actor}"),
        ),
    })
}

fn check_membership(store: &Store, id: NodeId, role: NodeRole, caller: Caller) -> Result<(), Failure> {
    let state = store.state();
    let is_controller_route = caller == Caller::Controller;
    // A removed controller keeps access until it has left the Raft group: it may be the leader that must commit its own removal.
    if is_controller_route && store.membership().members.values().any(|member| member.node == id) {
        return Ok(());
    }
    // A controller that has just joined has no state yet, and relies on certificates.
    if state.identity.is_some() && caller != Caller::Anyone && !state.nodes.contains_key(&id) {
        return Err(Failure::new(ErrorCode::Forbidden, format!("node {id} is not a member of this cluster")));
    }
    if is_controller_route && session::is_left_behind(&state, id) {
        return Err(session::left_behind());
    }
    // A demoted host may still have its controller certificate. Without a leader, the local state may predate a
    // promotion, and only Raft traffic can update it.
    let is_demoted =
        role == NodeRole::Controller && state.nodes.get(&id).is_some_and(|node| node.role == NodeRole::Worker);
    if is_controller_route && is_demoted && store.is_in_touch() {
        return Err(Failure::new(ErrorCode::Forbidden, format!("node {id} is no longer a controller")));
    }
    Ok(())
}

/// The read-only Docker socket is mounted into proxies and dashboards, so it is restricted to an allowlist of
/// operations that reveal no credentials.
pub(super) fn authorize_read_only(actor: &Actor, route: Route) -> Result<(), Failure> {
    let is_listed = [routes::CLUSTER, routes::TASK_LOGS]
        .iter()
        .any(|listed| (listed.method, listed.path) == (route.method, route.path));
    if *actor != (Actor::DockerSocket { read_only: true }) || is_listed {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::Forbidden, format!("{actor} may not call {} {}", route.method, route.path)))
}

/// Pure. Authorises the command itself. Unlike the earlier route check, this can inspect the objects being changed.
pub(super) fn authorize_command(actor: &Actor, command: &Command) -> Result<(), Failure> {
    let is_operator = actor.is(Caller::Operator) && *actor != Actor::DockerSocket { read_only: true };
    let is_node = |id: &NodeId| actor.is(Caller::Node) && actor.node().is_some_and(|(node, _)| node == *id);
    let is_permitted = match command {
        Command::RotateToken { .. }
        | Command::SetEncryption { .. }
        | Command::EndConversion { .. }
        | Command::PutStack { .. }
        | Command::EditStack { .. }
        | Command::Release { .. }
        | Command::SetLock { .. }
        | Command::Rebalance { .. }
        | Command::UpdateFile { .. }
        | Command::Rollout { .. }
        | Command::RunJob { .. }
        | Command::AdmitOneOff { .. }
        | Command::RemoveStack { .. }
        | Command::Scale { .. }
        | Command::Restart { .. }
        | Command::SetStopped { .. }
        | Command::UpdateNode { .. }
        | Command::SetRole { .. }
        | Command::PutNetwork { .. }
        | Command::RemoveNetwork { .. }
        | Command::ForgetVolume { .. }
        | Command::ChangeVolume { .. }
        | Command::PruneImages { .. }
        | Command::LendImages { .. }
        | Command::SetRegistryToken { .. }
        | Command::SetTrust { .. }
        | Command::ChangeIngress { .. }
        | Command::CreateFile { .. }
        | Command::LabelFile { .. }
        | Command::RemoveFile { .. }
        | Command::SetRegistryCredential { .. } => is_operator,
        Command::ChangeAccess { change: AccessChange::NoteNodeCertificate { node, .. } } => is_node(node),
        Command::ChangeAccess {
            change: AccessChange::FinishCaRotation { .. } | AccessChange::AdoptCertificate { .. },
        } => false,
        Command::ChangeAccess { .. } => is_operator,
        Command::ChangeAlerts { change } => is_operator && change.is_by_operator(),
        Command::ChangeUpgrade { change } => is_operator && !matches!(change, UpgradeChange::Step { .. }),
        // `stack restart` of single tasks. All other changes are the leader's decisions.
        Command::Commit { plan } => {
            is_operator && plan.changes.iter().all(|change| matches!(change, Change::StopTask { .. }))
        }
        Command::DescribeNode { id: node, .. }
        | Command::AcknowledgeNetworks { node, .. }
        | Command::DeclareStandalone { node, .. }
        | Command::ReportCopies { node, .. } => is_node(node),
        Command::Reconcile { host } => is_node(&host.assignment.node) && is_node(&host.report.node),
        Command::RemoveNode { id, .. } => is_operator || is_node(id),
        Command::PutManifest { new } => is_operator || is_node(&new.node),
        // A node makes this request on behalf of its registry's clients.
        Command::RemoveManifest { .. } => is_operator || actor.is(Caller::Node),
        // `cluster::join` has verified the join token.
        Command::AddNode { .. } => matches!(actor, Actor::Peer(_) | Actor::User(_)),
        Command::Initialize { .. }
        | Command::SetReadiness { .. }
        | Command::Report { .. }
        | Command::NoteClusterBackup { .. }
        | Command::ChangeCertificate { .. }
        | Command::Audit { .. }
        | Command::PlaceCopies { .. } => false,
    };
    if is_permitted {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::Forbidden, format!("{actor} may not propose `{}`", command.kind())))
}

#[cfg(test)]
mod tests {
    use stack_planner::Plan;

    use super::*;

    fn worker(bits: u128) -> Actor {
        Actor::Peer(Peer::Node { id: NodeId::from_bits(bits), role: NodeRole::Worker })
    }

    #[test]
    fn each_actor_proposes_only_its_own_commands() {
        let (node, task) = (NodeId::from_bits(1), stack_model::TaskId::from_bits(1));
        let commit = |change| Command::Commit { plan: Plan { changes: vec![change], wake_at: None } };
        let actors = [
            Actor::Peer(Peer::LocalSocket),
            Actor::DockerSocket { read_only: false },
            Actor::DockerSocket { read_only: true },
            worker(1),
            worker(2),
            Actor::Peer(Peer::Ended(Box::new(Peer::Node { id: node, role: NodeRole::Worker }))),
            Actor::Peer(Peer::Anonymous),
        ];
        for (command, permitted) in [
            (Command::RemoveNetwork { name: "front".to_owned() }, &[0, 1][..]),
            (Command::RemoveNode { id: node, force: true }, &[0, 1, 3]),
            (Command::AcknowledgeNetworks { node, revision: 1 }, &[3]),
            (commit(Change::StopTask { stop: task }), &[0, 1]),
            (commit(Change::ForgetTask { task }), &[]),
            (Command::SetReadiness { nodes: Default::default() }, &[]),
        ] {
            let found: Vec<usize> =
                (0..actors.len()).filter(|at| authorize_command(&actors[*at], &command).is_ok()).collect();
            assert_eq!(found, permitted, "{command:?}");
        }
    }

    #[test]
    fn the_read_only_docker_socket_gets_no_credentials() {
        let actor = Actor::DockerSocket { read_only: true };
        let permitted: Vec<_> = routes::all()
            .filter(|route| authorize_read_only(&actor, **route).is_ok())
            .map(|route| route.path)
            .collect();
        assert_eq!(permitted, ["/v1/cluster", "/v1/tasks/{task}/logs"]);
    }
}
