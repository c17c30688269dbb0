//! Pure. Rejects valid commands that are unsafe in the current state: they would lose data, or a host could not read their result.
//! These checks are not part of `apply`, because controllers of different releases must agree on the result of each log entry.

use std::cell::LazyCell;

use stack_api::ErrorCode;
use stack_impact::failover;
use stack_impact::handovers::{self, BlockedHandover};
use stack_impact::protocol::{self, MinProtocol};
use stack_impact::{conversion, copy_conflicts, migrations};
use stack_model::access::ObjectKind;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::release::ReleaseKind;
use stack_model::spec::Protocol;
use stack_model::{Availability, Contents, NodeRole, ServiceKey, Slot, StackSpec, Task, Timestamp};
use stack_planner::access::{AccessChange, owners};
use stack_planner::release::ReleaseOptions;
use stack_planner::renames::stood_in_for;
use stack_planner::volumes::reconciliation;
use stack_planner::{Command, Entry, Service, State, is_current};

use super::{Failure, awaited_hosts, ingress_checks, route_changes, shipping, volumes};

/// The time of the state is that of its last entry, which may be long before `now`.
pub(super) fn check(state: &State, command: &Command, now: Timestamp) -> Result<(), Failure> {
    super::upgrades::check_protocol(state, command)?;
    awaited_hosts::check(state, command)?;
    check_handovers(state, command)?;
    check_single_copies(state, command)?;
    check_failovers_remain(state, command, now)?;
    check_working_replicas_stay(state, command)?;
    check_steps_have_run(state, command)?;
    check_atomic(state, command)?;
    check_restores_can_end(state, command)?;
    check_stand_ins_stay(state, command)?;
    if let Command::PutStack { spec, .. } | Command::Release { spec, .. } | Command::EditStack { spec, .. } = command {
        route_changes::check(state, spec, || applied(state, command))?;
        if !matches!(command, Command::Release { options: ReleaseOptions { kind: ReleaseKind::Rollback, .. }, .. }) {
            route_changes::check_redirects(state, spec, now, || applied(state, command))?;
        }
    }
    match command {
        Command::PutStack { spec, contents, .. } | Command::Release { spec, contents, services: None, .. } => {
            stack(state, spec, contents, now)
        }
        Command::Release { spec, contents, services: Some(services), .. } => {
            ingress_checks::check_partial(state, spec, |name| services.contains(name))?;
            stack(state, spec, contents, now)
        }
        Command::EditStack { spec, service, .. } => {
            ingress_checks::check_partial(state, spec, |name| service.as_ref() == Some(name))?;
            stack(state, spec, &Contents::new(), now)
        }
        Command::RemoveStack { stack } => ingress_checks::keep_authenticators(state, stack, None),
        Command::UpdateFile { kind, name, content, .. } => {
            ingress_checks::check_update(state, *kind, name, content, now)
        }
        Command::UpdateNode { id, availability: Some(Availability::Drain), .. } => {
            let mut tasks = state.tasks_on(*id).filter(|task| task.is_active() && task.is_adopted());
            tasks.try_for_each(|task| Ok(reconciliation::check_replaceable(state, &task.service)?))
        }
        Command::ChangeAccess { change } => access_change(state, change),
        // It would accept every certificate of an operator as an admin's, and could not follow a rotation.
        Command::AddNode { description, .. }
            if description.protocol < PROTOCOL_0_3
                && (state.access.directory.is_restrictive() || state.access.ca.rotations > 0) =>
        {
            let message = "this host runs an older release, which does not support users, roles and CA rotation";
            Err(Failure::new(ErrorCode::Conflict, message).with_hint("upgrade `stackd` on it first"))
        }
        Command::SetEncryption { encrypted, .. } => conversion::obstacle(state, *encrypted)
            .map_or(Ok(()), |(message, hint)| Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))),
        Command::AddNode { role: NodeRole::Controller, description, .. } => new_controller(state, description.protocol),
        Command::SetRole { id, raft_id } => {
            let Some(node) = state.nodes.get(id) else { return Ok(()) };
            if node.description.protocol < PROTOCOL_0_2 {
                let message = format!("{} runs an older release, which cannot change its role", node.name);
                return Err(Failure::new(ErrorCode::Conflict, message).with_hint("upgrade `stackd` on it first"));
            }
            if raft_id.is_some() && node.description.behind_nat {
                let message = format!("{} is behind NAT, and a controller must accept connections", node.name);
                let hint =
                    "forward its port, set `advertise` in its stackd.toml to the public address, and restart stackd";
                return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
            }
            raft_id.map_or(Ok(()), |_| new_controller(state, node.description.protocol))
        }
        Command::ChangeVolume { .. }
        | Command::UpdateNode { .. }
        | Command::AddNode { .. }
        | Command::Initialize { .. }
        | Command::RotateToken { .. }
        | Command::Audit { .. }
        | Command::ChangeAlerts { .. }
        | Command::EndConversion { .. }
        | Command::ChangeUpgrade { .. }
        | Command::Rollout { .. }
        | Command::RunJob { .. }
        | Command::AdmitOneOff { .. }
        | Command::SetLock { .. }
        | Command::Rebalance { .. }
        | Command::Scale { .. }
        | Command::Restart { .. }
        | Command::SetStopped { .. }
        | Command::DescribeNode { .. }
        | Command::SetReadiness { .. }
        | Command::RemoveNode { .. }
        | Command::Report { .. }
        | Command::Reconcile { .. }
        | Command::AcknowledgeNetworks { .. }
        | Command::NoteClusterBackup { .. }
        | Command::DeclareStandalone { .. }
        | Command::PutNetwork { .. }
        | Command::RemoveNetwork { .. }
        | Command::ForgetVolume { .. }
        | Command::PutManifest { .. }
        | Command::RemoveManifest { .. }
        | Command::PruneImages { .. }
        | Command::PlaceCopies { .. }
        | Command::LendImages { .. }
        | Command::ReportCopies { .. }
        | Command::SetRegistryToken { .. }
        | Command::SetTrust { .. }
        | Command::ChangeIngress { .. }
        | Command::ChangeCertificate { .. }
        | Command::CreateFile { .. }
        | Command::LabelFile { .. }
        | Command::RemoveFile { .. }
        | Command::Commit { .. }
        | Command::SetRegistryCredential { .. } => Ok(()),
    }
}

/// The state after a command. `None` if `apply` rejects it, which the proposal itself reports.
pub(super) fn applied(state: &State, command: &Command) -> Option<State> {
    let mut after = state.clone();
    stack_planner::apply(&mut after, Entry::new(state.revision + 1, state.time), command.clone()).ok()?;
    Some(after)
}

/// Scaling removes the last slots, and an update begins with the first ones.
fn check_working_replicas_stay(state: &State, command: &Command) -> Result<(), Failure> {
    let services: Vec<(&ServiceKey, &Service)> = match command {
        Command::Scale { replicas } => {
            replicas.keys().filter_map(|key| Some((key, state.services.get(key)?))).collect()
        }
        Command::PutStack { spec, .. } | Command::Release { spec, .. } | Command::EditStack { spec, .. } => {
            state.services_of(&spec.name).collect()
        }
        _ => return Ok(()),
    };
    let after = LazyCell::new(|| applied(state, command));
    for (key, service) in
        services.into_iter().filter(|(_, service)| service.rollout.has_failed() || service.rollout.is_unfinished())
    {
        // A new version may mend the first slots.
        let scaled =
            after.as_ref().and_then(|after| after.services.get(key)).filter(|new| new.version == service.version);
        let count = scaled.and_then(|scaled| scaled.spec.mode.slots());
        let Some(count) = count.filter(|count| *count > 0 && Some(*count) < service.spec.mode.slots()) else {
            continue;
        };
        let works = |task: &&Task| {
            task.is_active() && task.status.ready && (task.status.restarts == 0 || !is_current(service, task))
        };
        if state.tasks_of(key).filter(works).map(|task| task.slot).min() > Some(Slot::Replica(count)) {
            if !service.rollout.has_failed() {
                let message = format!(
                    "cannot scale `{key}` to {count} yet: only replicas that its update has not made ready would be left"
                );
                return Err(Failure::new(ErrorCode::Conflict, message)
                    .with_hint(format!("wait for it: `stack rollout status {} --wait`", key.stack)));
            }
            let message = format!(
                "cannot scale `{key}` to {count}: only the replicas that its failed update has broken would be left"
            );
            let hint = format!("run `stack rollback {}` first", key.stack);
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint));
        }
    }
    Ok(())
}

/// A scaling runs no migration.
fn check_steps_have_run(state: &State, command: &Command) -> Result<(), Failure> {
    let started: Vec<&ServiceKey> = match command {
        Command::Scale { replicas } => replicas.iter().filter(|(_, count)| **count > 0).map(|(key, _)| key).collect(),
        Command::Release { spec, options: ReleaseOptions { kind: ReleaseKind::Edit, .. }, .. } => {
            let has_replicas =
                |key: &&ServiceKey| spec.services.get(&key.service).is_some_and(|new| new.mode.slots() != Some(0));
            state.services_of(&spec.name).map(|(key, _)| key).filter(has_replicas).collect()
        }
        _ => return Ok(()),
    };
    let Some(key) = started.into_iter().find(|key| migrations::are_left_out(state, key)) else { return Ok(()) };
    let message = format!("`{key}` was released with 0 replicas, so its `pre_start` steps have not run");
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("deploy its stack file with `replicas` above 0"))
}

/// The history of a restored cluster lacks the version of tasks, jobs and routes that are newer than the backup.
fn check_atomic(state: &State, command: &Command) -> Result<(), Failure> {
    let Command::Release { spec, services, options: ReleaseOptions { atomic: true, .. }, .. } = command else {
        return Ok(());
    };
    let is_released =
        |key: &ServiceKey| key.stack == spec.name && services.as_ref().is_none_or(|names| names.contains(&key.service));
    let Some(after) = state.restored_at.and_then(|_| applied(state, command)) else { return Ok(()) };
    let follows_restore =
        after.stacks.get(&spec.name).is_some_and(|stack| stack.rollback_limit() == Some(after.revision));
    let newer = state.newer_tasks().find(|task| is_released(&task.service)).map(|task| task.service.to_string());
    let Some(newer) = newer.or_else(|| follows_restore.then(|| spec.name.to_string())) else { return Ok(()) };
    let stays = |task: &Task| {
        let service = after.services.get(&task.service).filter(|service| !service.removing);
        service.is_some_and(|service| reconciliation::is_same_spec(&service.task_spec, &task.spec))
    };
    let released = state.services_of(&spec.name).filter(|(key, _)| is_released(key));
    let adds_none = after.services_of(&spec.name).all(|(key, _)| state.services.contains_key(key));
    if adds_none && released.flat_map(|(key, _)| state.tasks_of(key)).filter(|task| task.is_active()).all(stays) {
        return Ok(());
    }
    let message = format!("an atomic release could not roll back `{newer}`, which is newer than the restored backup");
    let hint = "deploy the files of the running version first, or omit `--atomic`";
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))
}

/// A pause or a drain leaves tasks with their data, but those that a restore has stopped would not start again.
fn check_restores_can_end(state: &State, command: &Command) -> Result<(), Failure> {
    let Command::UpdateNode { id, availability: Some(Availability::Pause | Availability::Drain), .. } = command else {
        return Ok(());
    };
    let is_active = state.nodes.get(id).is_some_and(|node| node.availability == Availability::Active);
    let is_interrupted = |task: &&Task| {
        state.services.get(&task.service).is_some_and(|service| service.stopped && service.stop_is_temporary)
            && state.tasks_in(&task.service, task.slot).all(|other| other.revision <= task.revision)
    };
    let Some(Task { service, .. }) = state.tasks_on(*id).find(is_interrupted).filter(|_| is_active) else {
        return Ok(());
    };
    let message = format!("a restore has stopped {service} on that host, and could not start it again");
    let hint = format!("wait for the restore, or keep the service stopped: `stack stop {service}`");
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))
}

/// After a failed merge or rename, a removed service serves for the one that was to take its place. Only a rollback of both restores it.
fn check_stand_ins_stay(state: &State, command: &Command) -> Result<(), Failure> {
    let Command::Release { spec, services: Some(services), options, .. } = command else { return Ok(()) };
    let stands_in = |state: &State, task: &Task| stood_in_for(state, task).any(|new| services.contains(&new.service));
    let would_end =
        |task: &&Task| stands_in(state, task) && applied(state, command).is_some_and(|after| !stands_in(&after, task));
    // Docker clients do not list the old service, so the broken one looks like a leftover.
    let removes_broken = state.services_of(&spec.name).any(|(key, service)| {
        let is_removed = services.contains(&key.service) && !spec.services.contains_key(&key.service);
        is_removed && !service.removing && !state.tasks_of(key).any(|task| task.is_active() && task.status.ready)
    });
    let is_checked = options.kind == ReleaseKind::Rollback || (options.kind == ReleaseKind::Edit && removes_broken);
    let own = state.services_of(&spec.name).filter(|_| is_checked);
    let Some(task) = own.flat_map(|(key, _)| state.tasks_of(key)).find(would_end) else { return Ok(()) };
    let message = format!("this would stop {}, which the release has removed and which still serves", task.service);
    let hint = match options.kind {
        ReleaseKind::Edit => {
            format!("`stack rollback {0}` restores it, and `stack rm {0}` removes the whole stack", spec.name)
        }
        _ => format!("`stack rollback {}` restores it too", spec.name),
    };
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))
}

fn check_failovers_remain(state: &State, command: &Command, now: Timestamp) -> Result<(), Failure> {
    let (Command::PutStack { spec, .. } | Command::Release { spec, .. } | Command::EditStack { spec, .. }) = command
    else {
        return Ok(());
    };
    let is_paired = |name: String| state.volumes.get(&name).is_some_and(|one| one.replication.is_some());
    let is_concerned = spec.volumes.iter().any(|(key, volume)| {
        volume.standby.is_some_and(|one| one.auto_failover) || is_paired(spec.name.full_name(volume.name.as_ref(), key))
    });
    let Some(after) = is_concerned.then(|| applied(state, command)).flatten() else { return Ok(()) };
    let message = after.stacks.get(&spec.name).and_then(|stack| failover::disarmed_by(state, &after, stack, now));
    let hint = "the services of a volume fail over together: make them replicated, give their other volumes `mode: sync`, and let them run on its standby host";
    message.map_or(Ok(()), |message| Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint)))
}

/// `stack check` rejects such a stack file, but commands and Docker clients also change the number of replicas.
fn check_single_copies(state: &State, command: &Command) -> Result<(), Failure> {
    let mut specs: Vec<&StackSpec> = match command {
        Command::PutStack { spec, .. } | Command::Release { spec, .. } | Command::EditStack { spec, .. } => {
            vec![&**spec]
        }
        Command::Scale { replicas } => replicas
            .keys()
            .filter_map(|key| state.stacks.get(&key.stack))
            .map(|stack| -> &StackSpec { &stack.spec })
            .collect(),
        _ => return Ok(()),
    };
    specs.retain(|spec| spec.volumes.values().any(failover::needs_single_copy));
    let Some(after) = specs.first().and_then(|_| applied(state, command)) else { return Ok(()) };
    let mut stacks = specs.iter().filter_map(|spec| after.stacks.get(&spec.name));
    let Some((key, volume)) = stacks.find_map(|stack| failover::split_by_scaling(state, &after, stack)) else {
        return Ok(());
    };
    let message =
        format!("further replicas of {key} would start with empty copies of volume {volume}, and end its protection");
    let hint = "give each replica a volume of its own with `x-stack-per-replica: true`";
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))
}

/// A rename would stop a service although its successor cannot reach the data, or two services would need the same copy.
fn check_handovers(state: &State, command: &Command) -> Result<(), Failure> {
    let (Command::PutStack { spec, .. } | Command::Release { spec, .. } | Command::EditStack { spec, .. }) = command
    else {
        return Ok(());
    };
    let stays = |(key, service): (&ServiceKey, &Service)| {
        spec.services
            .get(&key.service)
            .is_some_and(|new| new.mode.slots().is_some() == service.spec.mode.slots().is_some())
    };
    let all_stay = state.services_of(&spec.name).all(stays);
    if all_stay && !spec.volumes.values().any(|volume| volume.per_replica) {
        return Ok(());
    }
    let Some(after) = applied(state, command) else { return Ok(()) };
    if let Some(conflict) = copy_conflicts::find(state, &after, &spec.name) {
        return Err(Failure::new(ErrorCode::Conflict, conflict.message).with_hint(conflict.hint));
    }
    let blocked = handovers::blocked_handover(&after, &spec.name).filter(|_| !all_stay);
    let Some(BlockedHandover { task, successor, reason }) = blocked else { return Ok(()) };
    let message = format!("this would stop {}, and {successor} could not start: {reason}", task.service);
    let hint = format!("resolve that first, or accept the downtime: `stack stop {}`, then deploy again", task.service);
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(hint))
}

/// A revocation or a role would be a false promise while any host ignores it.
fn access_change(state: &State, change: &AccessChange) -> Result<(), Failure> {
    match change {
        AccessChange::AddUser { .. }
        | AccessChange::RemoveUser { .. }
        | AccessChange::RemoveCredential { .. }
        | AccessChange::RejectLegacy
        | AccessChange::SetGrant { .. }
        | AccessChange::RemoveGrant { .. }
        | AccessChange::BeginCaRotation(_) => require_on_nodes(state, protocol::USERS),
        AccessChange::AddCertificate { .. }
        | AccessChange::AdoptCertificate { .. }
        | AccessChange::RenewCertificate { .. }
        | AccessChange::SetOwner { .. }
        | AccessChange::Claim { .. }
        | AccessChange::NoteUpload { .. }
        | AccessChange::RotateJoinToken { .. }
        | AccessChange::FinishCaRotation { .. }
        | AccessChange::NoteNodeCertificate { .. } => Ok(()),
    }
}

/// Volume `db` of `shop_eu` and volume `eu_db` of `shop` have the same name. Stacks that share a volume in this way already keep it.
fn check_volume_names(state: &State, spec: &StackSpec) -> Result<(), Failure> {
    let stored = state.stacks.get(&spec.name).map(|stack| &stack.spec.volumes);
    let new = spec
        .volumes
        .iter()
        .filter(|(key, volume)| !volume.external && stored.is_none_or(|old| !old.contains_key(*key)));
    for (key, volume) in new {
        let name = spec.name.full_name(None, key);
        if let Some(owner) = owners::owner(state, ObjectKind::Volume, &name).filter(|owner| **owner != spec.name)
            && volume.name.as_ref().is_none_or(|given| *given == name)
            && name.starts_with(&format!("{owner}_"))
        {
            let message = format!("volume `{key}` would be `{name}`, which belongs to stack `{owner}`");
            return Err(Failure::new(ErrorCode::Conflict, message).with_hint(format!(
                "rename it, share it with `external: true`, or take it over: `stack owner set volume {name} {}`",
                spec.name
            )));
        }
    }
    Ok(())
}

fn stack(state: &State, spec: &StackSpec, contents: &Contents, now: Timestamp) -> Result<(), Failure> {
    check_volume_names(state, spec)?;
    require_on_nodes(state, protocol::for_nodes(spec))?;
    shipping::check(state, spec)?;
    check_cluster_ports(state, spec)?;
    if let Some(port) = stack_impact::held_ports::port_in_use(state, spec) {
        let message = format!("port {port} is still published by the old tasks of another stack");
        return Err(Failure::new(ErrorCode::Conflict, message)
            .with_hint("publish another port, or let the release of that stack end"));
    }
    ingress_checks::check_stack(state, spec, contents, now)?;
    volumes::keep_volume_options(state, spec)?;
    volumes::keep_per_replica_data(state, spec)
}

/// A published port takes precedence over a listening socket, so publishing a node's own port would cut it off from the
/// cluster.
fn check_cluster_ports(state: &State, spec: &StackSpec) -> Result<(), Failure> {
    for (name, service) in &spec.services {
        for port in service.ports.iter().filter(|port| port.protocol == Protocol::Tcp) {
            let host_ip = port.host_ip.filter(|address| !address.is_unspecified());
            let conflict = state.nodes.values().find(|node| {
                port.published == Some(node.address.port()) && host_ip.is_none_or(|ip| ip == node.address.ip())
            });
            if let Some(node) = conflict {
                let number = node.address.port();
                let message = format!("service `{name}`: port {number}/tcp is the cluster's own port on {}", node.name);
                return Err(Failure::new(ErrorCode::Conflict, message).with_hint("publish another host port"));
            }
        }
    }
    Ok(())
}

/// Requires every node to support a feature, because any of them may have to run it.
pub(super) fn require_on_nodes(state: &State, required: MinProtocol) -> Result<(), Failure> {
    let Some(node) = state.nodes.values().find(|node| node.description.protocol < required.version) else {
        return Ok(());
    };
    let message = format!("{} runs an older release, which does not support {}", node.name, required.feature);
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("upgrade `stackd` on all hosts first"))
}

/// Requires every controller to support an operation that involves them but proposes no command.
pub(super) fn require_on_controllers(state: &State, required: MinProtocol) -> Result<(), Failure> {
    Ok(stack_store::check_protocol(state, required)?)
}

/// A new controller must be able to read the state that exists already.
pub(super) fn new_controller(state: &State, protocol: u32) -> Result<(), Failure> {
    let has_inventories = state.reconciliation.is_some() || !state.inventories.is_empty();
    let has_pools = state.identity.as_ref().is_some_and(|identity| identity.address_pools.is_some());
    let has_platforms = state.services.values().any(|service| !service.spec.placement.platforms.is_empty());
    let has_releases = state.stacks.values().flat_map(|stack| &stack.versions).any(|version| version.release.is_some());
    let has_workload = !state.stacks.is_empty() || !state.networks.is_empty() || state.last_vni > 0;
    let has_settings = !(state.access.is_untouched() && state.audit.is_empty() && state.alerts.is_untouched())
        || state.ingress.generation > 0;
    let lacks_gate = |gate: u32| protocol < gate && has_workload && state.controllers_support(gate);
    let lacks_records =
        protocol < PROTOCOL_0_3 && (has_inventories || has_releases || has_settings || has_pools || has_platforms);
    if !(lacks_records || lacks_gate(PROTOCOL_0_3) || lacks_gate(PROTOCOL_0_4)) {
        return Ok(());
    }
    let message = "this host runs an older release than all controllers, and cannot read their log";
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("upgrade `stackd` on it first"))
}
