//! The rights of users on stacks and their objects. Admins of the cluster and local sockets pass every check here.

use stack_api::ErrorCode;
use stack_api::routes::{self, Permission};
use stack_model::access::{Exception, ExceptionKind, ObjectKind, Principal, Right};
use stack_model::release::RolloutAction;
use stack_model::{FileKind, ServiceKey, StackName, Task, TaskId};
use stack_planner::access::{AccessChange, owners};
use stack_planner::apply::secrets;
use stack_planner::ingress::{self, IngressChange};
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::{Change, Command, State};

use super::confinement::{Limits, Violation};
use super::{Actor, Context, Failure};

/// Pure. The denial for a missing right, with the command that grants it.
pub(super) fn missing_right(principal: &Principal, right: Right, stack: Option<&str>) -> Failure {
    let scope = stack.map_or_else(|| "all stacks".to_owned(), |stack| format!("stack `{stack}`"));
    let flags = match right {
        Right::View => "--role viewer",
        Right::Deploy => "--role deployer",
        Right::Exec => "--exec",
        Right::Admin => "--role admin",
    };
    let pattern = stack.unwrap_or("'*'");
    Failure::new(ErrorCode::Forbidden, format!("{principal} lacks the right `{right}` on {scope}"))
        .with_hint(format!("an admin can grant it: `stack user grant {} --stack {pattern} {flags}`", principal.name))
}

/// Pure. Checks what can be known without the object of a request.
pub(super) fn authorize_permission(principal: &Principal, permission: Permission) -> Result<(), Failure> {
    match permission {
        Permission::OnStack(right) if !principal.may_somewhere(right) => {
            let mut denial = missing_right(principal, right, Some("STACK"));
            denial.0.message = format!("{principal} lacks the right `{right}` on any stack");
            Err(denial)
        }
        Permission::OnCluster(right) if !principal.may(right, None) => Err(missing_right(principal, right, None)),
        Permission::SignedIn | Permission::OnStack(_) | Permission::OnCluster(_) => Ok(()),
    }
}

/// Whether any grant with this right has an exception.
pub(super) fn has_exception(principal: &Principal, right: Right, needed: &Exception) -> bool {
    let grants = principal.grants.iter().filter(|grant| grant.includes(right));
    grants.flat_map(|grant| &grant.allow).any(|granted| granted.covers(needed))
}

impl Context {
    /// The caller, unless it may do everything.
    pub(super) fn restricted(&self) -> Option<&Principal> {
        let Actor::User(principal) = &self.actor else { return None };
        Some(&**principal).filter(|principal| !principal.may(Right::Admin, None))
    }

    /// Whether a list may show something of a stack, or of no stack.
    pub(super) fn sees(&self, stack: Option<&StackName>) -> bool {
        self.restricted().is_none_or(|principal| principal.may(Right::View, stack.map(StackName::as_str)))
    }

    /// Whether a list may show an object: it belongs to a visible stack, or the caller may use it.
    pub(super) fn sees_object(&self, state: &State, kind: ObjectKind, name: &str) -> bool {
        let is_shared = |principal| has_exception(principal, Right::View, &Exception::of(kind.exception(), name));
        self.sees(owners::owner(state, kind, name)) || self.restricted().is_some_and(is_shared)
    }

    pub(super) fn require(&self, right: Right, stack: &StackName) -> Result<(), Failure> {
        let Some(principal) = self.restricted().filter(|principal| !principal.may(right, Some(stack.as_str()))) else {
            return Ok(());
        };
        self.note_stack(stack);
        Err(missing_right(principal, right, Some(stack.as_str())))
    }

    /// Requires a right on the owner of an object.
    pub(super) fn require_object(
        &self,
        state: &State,
        right: Right,
        kind: ObjectKind,
        name: &str,
    ) -> Result<(), Failure> {
        let Some(principal) = self.restricted() else { return Ok(()) };
        match owners::owner(state, kind, name) {
            _ if right == Right::View && self.sees_object(state, kind, name) => Ok(()),
            Some(stack) => self.require(right, stack),
            None if owners::exists(state, kind, name) => {
                let message = format!("{kind} `{name}` belongs to no stack, and {principal} lacks the right `admin`");
                let hint = format!("an admin can give it to a stack: `stack owner set {kind} {name} STACK`");
                Err(Failure::new(ErrorCode::Forbidden, message).with_hint(hint))
            }
            None => Err(Failure::new(ErrorCode::NotFound, format!("there is no {kind} `{name}`"))),
        }
    }

    /// Authorises the object that a request names. `parameter` is the first of its path, `filter` the stack in its query.
    pub(crate) async fn authorize_object(
        &self,
        parameter: Option<(&str, &str)>,
        filter: Option<&str>,
    ) -> Result<(), Failure> {
        let (Permission::OnStack(right), Some(_)) = (self.route.permission, self.restricted()) else {
            self.audit_route(parameter).await;
            return Ok(());
        };
        let parse = |name: &str| name.parse().map_err(|error| Failure::new(ErrorCode::BadRequest, format!("{error}")));
        let check = || {
            let state = self.store.state();
            filter.iter().try_for_each(|stack| self.require(right, &parse(stack)?))?;
            match parameter {
                None => Ok(()),
                Some(("stack", name)) => self.require(right, &parse(name)?),
                Some(("task", id)) => {
                    let task = id.parse::<TaskId>().ok().and_then(|id| state.tasks.get(&id));
                    let task =
                        task.ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("there is no task {id}")))?;
                    self.require(right, &task.service.stack)?;
                    if right == Right::Exec { self.require_confined_task(&state, task) } else { Ok(()) }
                }
                Some(("volume", name)) => self.require_volume(&state, right, name),
                Some(("host", name)) => self.require_host(&state, right, name),
                Some(("network", name)) if right == Right::View => {
                    self.require_object(&state, right, ObjectKind::Network, name)
                }
                // Nodes belong to no stack. The operations on the others claim their names, and check their commands.
                Some(("node" | "network" | "name", _)) => Ok(()),
                Some((other, _)) => Err(Failure::new(ErrorCode::Internal, format!("`{other}` has no access rule"))),
            }
        };
        self.with_current_state(check).await?;
        self.audit_route(parameter).await;
        Ok(())
    }

    fn require_host(&self, state: &State, right: Right, host: &str) -> Result<(), Failure> {
        let unknown = || stack_planner::Rejected::UnknownRoute { host: host.to_owned() };
        self.require(right, ingress::owner(state, host).ok_or_else(unknown)?)
    }

    fn require_volume(&self, state: &State, right: Right, name: &str) -> Result<(), Failure> {
        self.require_object(state, right, ObjectKind::Volume, name)?;
        let Some(owner) = owners::record(state, ObjectKind::Volume, name).filter(|_| right != Right::View) else {
            return Ok(());
        };
        // With options, the data of a volume can be any directory of its host.
        let needs = Exception::any(ExceptionKind::VolumeOptions);
        let violation =
            owners::had_options(state, name).then(|| Violation { place: format!("volume `{name}`"), needs });
        self.require_exceptions(state, &owner.stack, |_| violation.into_iter().collect())?;
        if self.route.name == routes::RESTORE_VOLUME.name { self.require_confined(state, &owner.stack) } else { Ok(()) }
    }

    /// The data of a volume is also that of the other stacks that mount it.
    pub(super) fn require_volume_users(&self, state: &State, name: &str) -> Result<(), Failure> {
        let users = stack_planner::volumes::copies::deployed_users(state, name);
        users.iter().try_for_each(|(key, ..)| self.require(Right::Deploy, &key.stack))
    }

    /// The limits of the caller on a stack. `None` for its admins.
    pub(super) fn limits<'a>(&'a self, state: &'a State, stack: &'a StackName) -> Option<Limits<'a>> {
        let principal = self.restricted().filter(|principal| !principal.may(Right::Admin, Some(stack.as_str())))?;
        Some(Limits { state, principal, stack })
    }

    /// Denies the request if `find` returns a violation that the caller has no exception for.
    pub(super) fn require_exceptions(
        &self,
        state: &State,
        stack: &StackName,
        find: impl FnOnce(&Limits<'_>) -> Vec<Violation>,
    ) -> Result<(), Failure> {
        let Some(limits) = self.limits(state, stack) else { return Ok(()) };
        limits.check(find(&limits)).inspect_err(|_| self.note_stack(stack))
    }

    /// Who controls a process in a container has everything that the container has.
    fn require_confined_task(&self, state: &State, task: &Task) -> Result<(), Failure> {
        self.require_exceptions(state, &task.service.stack, |limits| limits.of_task(&task.service, &task.spec))
    }

    /// Requires that no service of a stack has more than the caller may have, before the caller changes their files.
    fn require_confined(&self, state: &State, stack: &StackName) -> Result<(), Failure> {
        let services = state.services.iter().filter(|(key, _)| key.stack == *stack);
        self.require_exceptions(state, stack, |limits| {
            services.flat_map(|(key, service)| limits.of_task(key, &service.task_spec)).collect()
        })
    }

    /// Reserves the name of a new object for the stack that it begins with, or checks the owner of an existing one.
    pub(super) async fn claim(&self, kind: ObjectKind, name: &str) -> Result<(), Failure> {
        let Some(principal) = self.restricted() else { return Ok(()) };
        let state = self.read().await?;
        if owners::owner(&state, kind, name).is_some() || owners::exists(&state, kind, name) {
            return self.require_object(&state, Right::Deploy, kind, name);
        }
        let claimants = super::free_names::claimants(&state, kind, name);
        let own = claimants.iter().find(|stack| principal.may(Right::Deploy, Some(stack.as_str())));
        let Some(stack) = own.or_else(|| claimants.first().filter(|stack| state.stacks.contains_key(*stack))) else {
            let message =
                format!("{principal} lacks the right `deploy` on a stack whose name begins that of {kind} `{name}`");
            return Err(Failure::new(ErrorCode::Forbidden, message).with_hint("name it STACK_NAME"));
        };
        self.require(Right::Deploy, stack)?;
        let change = AccessChange::Claim { kind, name: name.to_owned(), stack: stack.clone() };
        self.propose(Command::ChangeAccess { change }).await.map(drop)
    }

    /// Authorises the objects and the content of a user's command. Every way to change a stack ends here.
    pub(super) fn authorize_content(&self, state: &State, command: &Command) -> Result<(), Failure> {
        let Some(principal) = self.restricted() else { return Ok(()) };
        let deploy = |stack: &StackName| self.require(Right::Deploy, stack);
        let of_services = |keys: Vec<&ServiceKey>| keys.into_iter().try_for_each(|key| deploy(&key.stack));
        let of_object = |kind: ObjectKind, name: &str, find: &dyn Fn(&Limits<'_>) -> Vec<Violation>| {
            self.require_object(state, Right::Deploy, kind, name)?;
            owners::owner(state, kind, name).map_or(Ok(()), |stack| self.require_exceptions(state, stack, find))
        };
        let is_preview = self.route.name == routes::PLAN.name;
        match command {
            Command::PutStack { spec, contents, .. } | Command::Release { spec, contents, .. } => {
                deploy(&spec.name)?;
                self.require_exceptions(state, &spec.name, |limits| limits.of_stack(spec))?;
                self.limits(state, &spec.name)
                    .map_or(Ok(()), |limits| limits.check_possession(spec, contents, is_preview))
            }
            Command::EditStack { spec, .. } => {
                let (spec, contents) = (spec.clone(), stack_model::Contents::new());
                self.authorize_content(state, &Command::PutStack { spec, expected_revision: None, contents })
            }
            Command::Rollout { stack, action, .. } => {
                deploy(stack)?;
                if let Some((spec, present)) =
                    super::releases::restored_by_abort(state, command).zip(state.stacks.get(stack))
                {
                    self.require_exceptions(state, stack, |limits| limits.of_return(&present.spec, &spec))?;
                }
                // An abort also returns to the stable volumes and files. The other actions complete the current version.
                let stable =
                    state.services.iter().filter(|(key, _)| key.stack == *stack && *action == RolloutAction::Abort);
                let stable =
                    stable.filter_map(|(key, service)| Some((key, &service.previous.as_ref()?.task_spec, service)));
                let changing = stable.filter(|(.., service)| service.rollout.is_unfinished());
                self.require_exceptions(state, stack, |limits| {
                    changing.flat_map(|(key, spec, _)| limits.of_task(key, spec)).collect()
                })
            }
            Command::SetLock { stack, .. } | Command::RemoveStack { stack } => deploy(stack),
            Command::RunJob { service } => deploy(&service.stack),
            Command::Restart { services, .. } | Command::SetStopped { services, .. } => {
                of_services(services.iter().collect())
            }
            Command::Scale { replicas } => replicas.iter().try_for_each(|(key, count)| {
                deploy(&key.stack)?;
                let present = state.services.get(key).and_then(|service| service.spec.mode.slots());
                let is_more = present.is_none_or(|present| *count > present);
                self.require_exceptions(state, &key.stack, |_| Limits::of_replicas(&key.service, *count, is_more))
            }),
            Command::Commit { plan } => of_services(
                plan.changes
                    .iter()
                    .filter_map(|change| match change {
                        Change::StopTask { stop } => Some(&state.tasks.get(stop)?.service),
                        _ => None,
                    })
                    .collect(),
            ),
            Command::AdmitOneOff { service, .. } => self.require(Right::Exec, &service.stack),
            Command::PutNetwork { name, spec } => {
                of_object(ObjectKind::Network, name, &|limits| limits.of_network(name, spec))
            }
            Command::RemoveNetwork { name } => self.require_object(state, Right::Deploy, ObjectKind::Network, name),
            Command::ChangeVolume { change: VolumeChange::MoveGroup { group, .. }, .. } => {
                group.volumes.iter().try_for_each(|name| self.require_volume(state, Right::Deploy, name))
            }
            Command::ForgetVolume { name }
            | Command::ChangeVolume { name, change: VolumeChange::Remove { .. } | VolumeChange::Promote { .. } } => {
                self.require_volume(state, Right::Deploy, name)?;
                self.require_volume_users(state, name)
            }
            Command::ChangeVolume { name, .. } => self.require_volume(state, Right::Deploy, name),
            Command::CreateFile { kind, name, labels, .. } | Command::LabelFile { kind, name, labels, .. } => {
                of_object((*kind).into(), name, &|limits| limits.of_labels(name, labels))
            }
            Command::RemoveFile { kind, name } => self.require_object(state, Right::Deploy, (*kind).into(), name),
            Command::UpdateFile { kind, name, .. } => self.require_file_update(state, *kind, name),
            Command::RemoveManifest { repository, .. } => self.require_image_write(state, repository),
            Command::ChangeIngress {
                change: IngressChange::Maintenance { host, .. } | IngressChange::Renew { host },
            } => self.require_host(state, Right::Deploy, host),
            Command::ChangeAccess { change: AccessChange::Claim { stack, .. } } => deploy(stack),
            // Their operations derive them from the caller's own credential and from objects that they have checked.
            Command::ChangeAccess {
                change: AccessChange::RenewCertificate { .. } | AccessChange::NoteUpload { .. },
            }
            | Command::LendImages { .. } => Ok(()),
            Command::ChangeAccess { .. }
            | Command::ChangeIngress { .. }
            | Command::ChangeAlerts { .. }
            | Command::Audit { .. }
            | Command::Initialize { .. }
            | Command::RotateToken { .. }
            | Command::SetEncryption { .. }
            | Command::EndConversion { .. }
            | Command::ChangeUpgrade { .. }
            | Command::Rebalance { .. }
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
            | Command::PutManifest { .. }
            | Command::PruneImages { .. }
            | Command::PlaceCopies { .. }
            | Command::ReportCopies { .. }
            | Command::SetRegistryToken { .. }
            | Command::SetTrust { .. }
            | Command::ChangeCertificate { .. }
            | Command::SetRegistryCredential { .. } => Err(missing_right(principal, Right::Admin, None)),
        }
    }

    /// New content starts a release of every stack that uses the file.
    fn require_file_update(&self, state: &State, kind: FileKind, name: &str) -> Result<(), Failure> {
        self.require_object(state, Right::Deploy, kind.into(), name)?;
        secrets::users(state, kind, name).try_for_each(|stack| {
            self.require(Right::Deploy, stack)?;
            self.require_confined(state, stack)
        })
    }
}
