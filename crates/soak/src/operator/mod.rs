//! Carries out a case on a new cluster, and shows the oracle what happens.

mod checkpoint;
mod hosts;
pub mod incidents;
mod observe;
mod request;
mod services;
mod shell;
mod upgrade;
mod volumes;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use self::hosts::Departure;
use self::request::Pending;
use self::shell::Shell;
pub use self::shell::{Programs, write_library};
use crate::case::{Action, Case, Fault, Pace, Project, Step};
use crate::listing::Node;
use crate::oracle::{Ledger, Scope};
use crate::transcript::Transcript;

pub struct Options {
    pub programs: Programs,
    /// How long the cluster may take for something that it must do in the end.
    pub timeout: Duration,
    pub verbose: bool,
}

struct Operator<'a> {
    case: &'a Case,
    options: &'a Options,
    /// The commands of the second client. They come before `shell`, so that they end before the cluster is removed.
    pending: Vec<Pending>,
    shell: Shell,
    transcript: Transcript,
    ledger: Ledger,
    /// The stack file as it is now, whether or not its deploy succeeded.
    project: Project,
    /// By the name of the host, with the way that lines refer to it.
    faults: BTreeMap<String, (Fault, String)>,
    departed: BTreeMap<String, Departure>,
    /// The last listing.
    nodes: Vec<Node>,
    /// The cluster was at rest and without faults, and every command since has succeeded and was waited for.
    is_calm: bool,
    /// The same at the last checkpoint, and no command has timed out since.
    was_calm: bool,
    /// The name of the file with each text.
    stack_files: BTreeMap<String, String>,
    /// The file of the last `volume backup` of each volume.
    archives: BTreeMap<String, String>,
    /// The end of the last `backup run` of each volume, if it succeeded.
    backup_times: BTreeMap<String, Option<u64>>,
    cluster_backup: Option<String>,
    /// For unique names of files and variables.
    serial: usize,
}

/// Runs a case. `until` ends it at the first violation with this signature.
pub fn run(case: &Case, options: &Options, until: Option<&str>) -> io::Result<Transcript> {
    let mut operator = Operator {
        case,
        options,
        pending: Vec::new(),
        shell: Shell::new(&options.programs)?,
        transcript: Transcript::default(),
        ledger: Ledger::default(),
        project: case.project.clone(),
        faults: BTreeMap::new(),
        departed: BTreeMap::new(),
        nodes: Vec::new(),
        is_calm: true,
        was_calm: false,
        stack_files: BTreeMap::new(),
        archives: BTreeMap::new(),
        backup_times: BTreeMap::new(),
        cluster_backup: None,
        serial: 0,
    };
    match operator.carry_out(until) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
        result => operator.transcript.error = result.err().map(|error| error.to_string()),
    }
    operator.transcript.rows = operator.ledger.acknowledged();
    Ok(operator.transcript)
}

impl Operator<'_> {
    fn carry_out(&mut self, until: Option<&str>) -> io::Result<()> {
        self.set_up()?;
        self.deploy_first()?;
        let mut steps = self.case.steps.iter();
        while until.is_none_or(|signature| self.transcript.find(signature).is_none()) {
            match steps.next() {
                Some(step) => self.take(step)?,
                None => return self.wind_up(),
            }
        }
        Ok(())
    }

    fn take(&mut self, Step { action, pace }: &Step) -> io::Result<()> {
        let pace = *pace;
        match action {
            Action::Deploy { edit, flag } => self.edit_and_deploy(edit.as_ref(), *flag, pace),
            Action::FailRelease { edit, service, recovery } => self.fail_release(edit, *service, *recovery, pace),
            Action::Scale { service, replicas } => self.scale(*service, *replicas, pace),
            Action::Stop { service } => self.stop(*service, pace),
            Action::Start => self.start(pace),
            Action::Restart { service } => self.restart(*service, pace),
            Action::RemoveStack => self.remove_stack(&self.project.name.clone(), pace),
            Action::Rollback { service } => self.roll_back(*service, pace),
            Action::Rollout(verb) => self.control_rollout(*verb, pace),
            Action::Rebalance => self.rebalance(pace),
            Action::RunJob { service } => self.run_job(*service, pace),
            Action::RunOnce { service } => self.run_once(*service, pace),
            Action::KillProcess { service } => self.kill_process(*service),
            Action::Chore(chore) => self.do_chore(*chore, pace),
            Action::Move { volume, to } => self.move_volume(*volume, *to, pace),
            Action::BackUp { volume } => self.back_up(*volume, pace),
            Action::Restore { volume, to } => self.restore(*volume, *to, pace),
            Action::RunBackup { volume } => self.run_backup(*volume, pace),
            Action::RestoreBackup { volume, to } => self.restore_backup(*volume, *to, pace),
            Action::Failover { volume } => self.fail_over(*volume, pace),
            Action::Promote { volume } => self.promote(*volume, pace),
            Action::Forget { volume } => self.forget(*volume, pace),
            Action::RemoveVolume { volume, one_host } => self.remove_volume(*volume, *one_host, pace),
            Action::Prune => self.prune(pace),
            Action::Drain { host, move_volumes } => self.drain(*host, *move_volumes, pace),
            Action::PauseHost(host) => self.pause_host(*host, pace),
            Action::ActivateHosts => self.activate_hosts(),
            Action::ChangeRole(host) => self.change_role(*host, pace),
            Action::ReplaceHost { host, force, keeps_disk } => self.replace_host(*host, *force, *keeps_disk),
            Action::BackUpCluster => self.back_up_cluster(),
            Action::RestoreCluster => self.restore_cluster(),
            Action::RecoverQuorum => self.recover_quorum(),
            Action::Upgrade { loses_leader } => self.upgrade(*loses_leader),
            Action::Break { host, fault, until_noticed } => self.break_host(*host, *fault, *until_noticed),
            Action::Repair => self.repair(),
        }?;
        if pace == Pace::Settle { self.checkpoint(Scope::Mounted) } else { Ok(()) }
    }

    fn unique(&mut self, prefix: &str) -> String {
        self.serial += 1;
        format!("{prefix}{}", self.serial)
    }
}
