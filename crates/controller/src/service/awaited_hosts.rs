//! Pure. After a restore, a command that builds on the stored definition of a service waits for the hosts that may run a newer one.
//! It would replace their tasks with the version of the backup.

use stack_api::ErrorCode;
use stack_impact::restored::awaited_for;
use stack_model::release::{ReleaseKind, RolloutAction};
use stack_model::{ServiceKey, ServiceName, StackName};
use stack_planner::release::ReleaseOptions;
use stack_planner::{Change, Command, State};

use super::{Failure, secrets};

pub(super) fn check(state: &State, command: &Command) -> Result<(), Failure> {
    if state.reconciliation.is_none() {
        return Ok(());
    }
    match command {
        // The user has named the version, or `history::rollback` has checked its choice.
        Command::Release { options: ReleaseOptions { kind: ReleaseKind::Deploy, atomic: false, .. }, .. }
        | Command::Release { options: ReleaseOptions { target: Some(_), .. }, .. } => Ok(()),
        Command::Release { spec, services, .. } => {
            check_stack(state, &spec.name, |name| services.as_ref().is_none_or(|names| names.contains(name)))
        }
        Command::EditStack { spec, service, .. } => {
            check_stack(state, &spec.name, |name| service.as_ref() == Some(name))
        }
        Command::Rollout { stack, action, .. } if *action != RolloutAction::Pause => {
            check_stack(state, stack, |_| true)
        }
        Command::Scale { replicas } => check_services(state, replicas.keys()),
        Command::Restart { services, .. } | Command::SetStopped { services, temporary: false, .. } => {
            check_services(state, services)
        }
        Command::UpdateFile { kind, name, .. } => check_services(state, secrets::services_with(state, *kind, name)),
        Command::Commit { plan } => {
            let stopped = plan.changes.iter().filter_map(|change| {
                let Change::StopTask { stop } = change else { return None };
                state.tasks.get(stop)
            });
            check_services(state, stopped.map(|task| &task.service))
        }
        Command::Initialize { .. }
        | Command::RotateToken { .. }
        | Command::SetEncryption { .. }
        | Command::EndConversion { .. }
        | Command::ChangeUpgrade { .. }
        | Command::PutStack { .. }
        | Command::Rollout { .. }
        | Command::SetLock { .. }
        | Command::Rebalance { .. }
        | Command::RunJob { .. }
        | Command::AdmitOneOff { .. }
        | Command::SetRole { .. }
        | Command::LabelFile { .. }
        | Command::RemoveStack { .. }
        | Command::Reconcile { .. }
        | Command::SetStopped { .. }
        | Command::AddNode { .. }
        | Command::DescribeNode { .. }
        | Command::UpdateNode { .. }
        | Command::SetReadiness { .. }
        | Command::RemoveNode { .. }
        | Command::Report { .. }
        | Command::AcknowledgeNetworks { .. }
        | Command::NoteClusterBackup { .. }
        | Command::DeclareStandalone { .. }
        | Command::PutNetwork { .. }
        | Command::RemoveNetwork { .. }
        | Command::ForgetVolume { .. }
        | Command::ChangeVolume { .. }
        | Command::PutManifest { .. }
        | Command::RemoveManifest { .. }
        | Command::PruneImages { .. }
        | Command::PlaceCopies { .. }
        | Command::LendImages { .. }
        | Command::ReportCopies { .. }
        | Command::SetRegistryToken { .. }
        | Command::SetTrust { .. }
        | Command::ChangeAccess { .. }
        | Command::Audit { .. }
        | Command::ChangeAlerts { .. }
        | Command::ChangeIngress { .. }
        | Command::ChangeCertificate { .. }
        | Command::CreateFile { .. }
        | Command::RemoveFile { .. }
        | Command::SetRegistryCredential { .. } => Ok(()),
    }
}

pub(super) fn check_stack(
    state: &State,
    stack: &StackName,
    is_meant: impl Fn(&ServiceName) -> bool,
) -> Result<(), Failure> {
    check_services(state, state.services_of(stack).map(|(key, _)| key).filter(|key| is_meant(&key.service)))
}

fn check_services<'a>(state: &State, keys: impl IntoIterator<Item = &'a ServiceKey>) -> Result<(), Failure> {
    let Some((key, hosts)) = keys.into_iter().find_map(|key| Some((key, awaited_for(state, key)?))) else {
        return Ok(());
    };
    let message = format!("`{key}` may run in a version that is newer than the restored backup on {hosts}");
    Err(Failure::new(ErrorCode::Conflict, message).with_hint(
        "wait for those hosts, or `stack deploy` the files of the version that you want, without `--atomic`",
    ))
}
