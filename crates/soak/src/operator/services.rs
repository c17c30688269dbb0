//! The actions on stacks and services.

use std::io;

use super::Operator;
use super::request::Request;
use crate::case::{Chore, DeployFlag, Edit, Kind, Pace, Recovery, RolloutVerb, Service, choose};
use crate::listing::Task;
use crate::oracle::{Claim, Intent};

impl Operator<'_> {
    /// A service of this kind in the file.
    fn service(&self, kind: Kind, index: usize) -> Option<&Service> {
        let services: Vec<&Service> = self.project.services.iter().filter(|service| service.kind == kind).collect();
        choose(&services, index).copied()
    }

    /// `STACK/SERVICE`, or the whole stack.
    pub(super) fn scope(&self, service: Option<usize>) -> String {
        let service = service.and_then(|index| self.service(Kind::Server, index));
        service.map_or_else(|| self.project.name.clone(), |service| self.project.key(service))
    }

    pub(super) fn edit_and_deploy(
        &mut self,
        edit: Option<&Edit>,
        flag: Option<DeployFlag>,
        pace: Pace,
    ) -> io::Result<()> {
        let previous = self.project.name.clone();
        if let Some(edit) = edit {
            self.project = edit.applied_to(&self.project);
        }
        let has_succeeded = self.deploy(flag, pace)?;
        if has_succeeded && self.project.name != previous {
            self.remove_stack(&previous, pace)?;
        }
        Ok(())
    }

    pub(super) fn fail_release(&mut self, edit: &Edit, index: usize, recovery: Recovery, pace: Pace) -> io::Result<()> {
        let role = self.service(Kind::Server, index).map(|service| service.role);
        let mut broken = edit.applied_to(&self.project);
        broken.services.iter_mut().for_each(|service| service.crashes = Some(service.role) == role);
        let good = std::mem::replace(&mut self.project, broken);
        self.deploy((recovery == Recovery::Atomic).then_some(DeployFlag::Atomic), Pace::Wait)?;
        (self.project, self.is_calm) = (good, false);
        match recovery {
            Recovery::Atomic => Ok(()),
            Recovery::Abort => self.control_rollout(RolloutVerb::Abort, pace),
            Recovery::Rollback => self.roll_back(None, pace),
            Recovery::Redeploy => self.deploy(None, pace).map(drop),
        }
    }

    pub(super) fn deploy(&mut self, flag: Option<DeployFlag>, pace: Pace) -> io::Result<bool> {
        let project = self.project.clone();
        let text = project.stack_file();
        // Each version has a file of its own, because the second client may not have read the previous one yet.
        let file = match self.stack_files.get(&text) {
            Some(file) => file.clone(),
            None => {
                let file = format!("{}.yml", self.unique("version"));
                self.must(&format!("cat >{file} <<'END'\n{text}END"))?;
                self.stack_files.insert(text.clone(), file.clone());
                file
            }
        };
        if text.contains("./site:") {
            self.must(&format!("echo {} >site/index.html", project.shipped))?;
        }
        let flag = match flag {
            Some(DeployFlag::Force) => " --force",
            Some(DeployFlag::Atomic) => " --atomic",
            None => "",
        };
        let request = Request::new("deploy", format!("{file} --stable 300ms{flag}")).waiting();
        let request = request.intending(Intent::Deploy(project.clone()));
        if !project.services.iter().any(|service| service.canary) || !matches!(pace, Pace::Settle | Pace::Wait) {
            return self.issue(request.claiming(Claim::Deployed(project)), pace);
        }
        // The command would wait for a promotion.
        let is_accepted = self.issue(request, Pace::Detach)?;
        if is_accepted
            && self.execute(&format!("stack rollout status {} --wait --timeout 10s", project.name))?.code == Some(8)
        {
            self.control_rollout(RolloutVerb::Promote, pace)?;
        }
        Ok(is_accepted)
    }

    pub(super) fn scale(&mut self, index: usize, count: u32, pace: Pace) -> io::Result<()> {
        let Some(service) = self.service(Kind::Server, index) else { return Ok(()) };
        let (key, mut scaled) = (self.project.key(service), self.project.clone());
        scaled.services.iter_mut().filter(|other| other.role == service.role).for_each(|same| same.replicas = count);
        let request = Request::new("scale", format!("{key}={count}")).waiting().intending(Intent::Scale(scaled));
        self.issue(request.claiming(Claim::Replicas { service: key, count }), pace).map(drop)
    }

    pub(super) fn stop(&mut self, service: Option<usize>, pace: Pace) -> io::Result<()> {
        let scope = self.scope(service);
        self.issue(Request::new("stop", &scope).waiting().claiming(Claim::Stopped { scope }), pace).map(drop)
    }

    pub(super) fn start(&mut self, pace: Pace) -> io::Result<()> {
        let scope = self.scope(None);
        self.issue(Request::new("start", &scope).waiting().claiming(Claim::Running { scope }), pace).map(drop)
    }

    pub(super) fn restart(&mut self, service: Option<usize>, pace: Pace) -> io::Result<()> {
        let scope = self.scope(service);
        let tasks: Vec<Task> = self.list(&format!("ps {scope}"))?.unwrap_or_default();
        let claim = Claim::Replaced { tasks: tasks.into_iter().filter_map(|task| task.id).collect() };
        self.issue(Request::new("restart", scope).waiting().claiming(claim), pace).map(drop)
    }

    pub(super) fn remove_stack(&mut self, stack: &str, pace: Pace) -> io::Result<()> {
        let request = Request::new("rm", stack).waiting().intending(Intent::RemoveStack(stack.to_owned()));
        self.issue(request.claiming(Claim::Removed { scope: stack.to_owned() }), pace).map(drop)
    }

    pub(super) fn roll_back(&mut self, service: Option<usize>, pace: Pace) -> io::Result<()> {
        self.issue(Request::new("rollback", self.scope(service)).waiting().intending(Intent::Revert), pace).map(drop)
    }

    pub(super) fn control_rollout(&mut self, verb: RolloutVerb, pace: Pace) -> io::Result<()> {
        let request = Request::new(verb.command(), &self.project.name).intending(Intent::Revert);
        self.issue(if verb == RolloutVerb::Pause { request } else { request.waiting() }, pace).map(drop)
    }

    pub(super) fn rebalance(&mut self, pace: Pace) -> io::Result<()> {
        self.issue(Request::new("rebalance", &self.project.name).waiting(), pace).map(drop)
    }

    pub(super) fn run_job(&mut self, index: usize, pace: Pace) -> io::Result<()> {
        let Some(job) = self.service(Kind::Job, index) else { return self.run_once(index, pace) };
        self.issue(Request::new("job run", self.project.key(job)).waiting(), pace).map(drop)
    }

    pub(super) fn run_once(&mut self, index: usize, pace: Pace) -> io::Result<()> {
        self.issue(Request::new("run", format!("{} service once", self.scope(Some(index)))), pace).map(drop)
    }

    /// Process 1 ignores SIGKILL from its own namespace, so the task is asked to end.
    pub(super) fn kill_process(&mut self, index: usize) -> io::Result<()> {
        self.is_calm = false;
        self.issue(Request::new("exec", format!("{} kill 1", self.scope(Some(index)))), Pace::Wait).map(drop)
    }

    pub(super) fn do_chore(&mut self, chore: Chore, pace: Pace) -> io::Result<()> {
        let request = |arguments: &str| Request::new(chore.command(), arguments);
        let request = match chore {
            Chore::Lock => request(&format!("{} --message frozen", self.project.name)),
            Chore::Unlock => request(&self.project.name),
            Chore::Label => request("node2 rack=b"),
            Chore::RotateCa => {
                // Hosts reject a controller with the CA of an earlier backup.
                self.cluster_backup = None;
                request("").waiting()
            }
            Chore::RotateToken => request("worker --rotate >/dev/null"),
            Chore::DecryptNetworks => request("--off"),
            Chore::PruneImages | Chore::CheckImages | Chore::ConfirmUpgrade | Chore::EncryptNetworks => request(""),
        };
        self.issue(request, pace).map(drop)
    }
}
