//! The actions on hosts and on the cluster, and the faults.

use std::io;

use super::Operator;
use super::request::Request;
use crate::case::{Action, Fault, Host, Pace, choose};
use crate::clock;
use crate::listing::{Node, Volume};
use crate::oracle::{Claim, Intent, Scope};

const FIRST_HOST: &str = "node1";

impl Operator<'_> {
    pub(super) fn set_up(&mut self) -> io::Result<()> {
        self.assign("via", FIRST_HOST);
        if self.project.spares_first_host {
            self.assign("spared", FIRST_HOST);
        }
        self.must(&format!("up {} {} --set slow_node_timeout=5s", self.case.hosts, self.case.controllers))?;
        if self.case.has(|action| matches!(action, Action::Break { fault: Fault::FullDisk, .. })) {
            let hosts = format!("for host in node{{1..{}}}; do", self.case.hosts);
            // Each synchronous volume allocates its size, on two hosts.
            let mebibytes = if self.case.project.failover.is_some() { " 1024" } else { "" };
            self.must(&format!("{hosts} small_disk $host{mebibytes} || exit; done"))?;
            self.must(&format!("{hosts} within 120 is $host ready || exit; done"))?;
        }
        if self.case.has(|action| matches!(action, Action::Upgrade { .. })) {
            self.must("own_programs")?;
        }
        self.refresh_nodes()
    }

    fn refresh_nodes(&mut self) -> io::Result<()> {
        if let Some(nodes) = self.list("node ls")? {
            self.nodes = nodes;
        }
        Ok(())
    }

    fn patiently(&self, line: &str) -> String {
        format!("within {} {line}", self.options.timeout.as_secs())
    }

    fn controllers(&self) -> Vec<String> {
        self.nodes.iter().filter(|node| node.is_controller()).map(|node| node.name.clone()).collect()
    }

    /// Directs the first client to a controller that works, and is not about to be `avoided`.
    fn choose_controller(&mut self, avoided: Option<&str>) {
        let is_usable = |host: &String| {
            !self.faults.contains_key(host) && !self.departed.contains_key(host) && Some(host.as_str()) != avoided
        };
        if let Some(host) = self.controllers().into_iter().find(is_usable) {
            self.assign("via", &host);
        }
    }

    /// How a line refers to the host, and its name.
    fn resolve(&mut self, host: Host) -> io::Result<Option<(String, String)>> {
        match host {
            Host::OfService(index) => self.evaluate(&format!("host_of {}", self.scope(Some(index)))),
            Host::Leader => self.evaluate("leader"),
            Host::Any(index) => Ok(choose(&self.nodes, index).map(|node| (node.name.clone(), node.name.clone()))),
        }
    }

    pub(super) fn break_host(&mut self, host: Host, fault: Fault, until_noticed: bool) -> io::Result<()> {
        let Some((host, name)) = self.resolve(host)?.filter(|(_, name)| !self.faults.contains_key(name)) else {
            return Ok(());
        };
        self.must(&match fault {
            Fault::PowerOff => format!("dev kill {host}"),
            Fault::Freeze => format!("dev pause {host}"),
            Fault::Partition => format!("dev partition {host}"),
            Fault::DeadDaemon => format!("dev kill {host} --daemon"),
            Fault::FullDisk => format!("fill_disk {host}"),
        })?;
        let can_notice = self.controllers().len() > 2 || !self.controllers().contains(&name);
        self.faults.insert(name, (fault, host.clone()));
        self.is_calm = false;
        self.choose_controller(None);
        if until_noticed && can_notice && fault != Fault::FullDisk {
            self.execute(&format!("limit=5 within 8 is {host} down"))?;
        }
        Ok(())
    }

    pub(super) fn repair(&mut self) -> io::Result<()> {
        for (name, (fault, host)) in std::mem::take(&mut self.faults) {
            self.must(&match fault {
                Fault::PowerOff => format!("dev restart {host}"),
                Fault::Freeze => format!("dev resume {host}"),
                Fault::Partition => format!("dev heal {host}"),
                Fault::DeadDaemon => format!("dev restart {host} --daemon"),
                // A controller that cannot write its log exits, and an init system would start it again.
                Fault::FullDisk => format!("free_disk {host} && revive {host}"),
            })?;
            if !self.departed.contains_key(&name) {
                self.execute(&self.patiently(&format!("is {host} ready")))?;
            }
            self.ledger.note_fault(clock::now());
        }
        self.rejoin()
    }

    pub(super) fn drain(&mut self, host: Host, move_volumes: bool, pace: Pace) -> io::Result<()> {
        let Some((host, name)) = self.resolve(host)? else { return Ok(()) };
        self.drain_host(&host, name, move_volumes, pace)
    }

    fn drain_host(&mut self, host: &str, name: String, move_volumes: bool, pace: Pace) -> io::Result<()> {
        let moves = if move_volumes { " --move-volumes" } else { "" };
        let request = if pace == Pace::Detach {
            self.is_calm = false;
            Request::new("node drain", format!("{host}{moves}"))
        } else {
            Request::new("node drain", format!("{host}{moves} --wait"))
                .with_timeout()
                .claiming(Claim::Drained { host: name })
        };
        self.issue(request, pace).map(drop)
    }

    pub(super) fn pause_host(&mut self, host: Host, pace: Pace) -> io::Result<()> {
        let Some((host, name)) = self.resolve(host)? else { return Ok(()) };
        let claim = Claim::Availability { host: name, value: "pause" };
        self.issue(Request::new("node pause", host).claiming(claim), pace).map(drop)
    }

    pub(super) fn activate_hosts(&mut self) -> io::Result<()> {
        self.refresh_nodes()?;
        for Node { name, .. } in self.nodes.clone().into_iter().filter(|node| node.availability != "active") {
            self.issue(Request::new("node activate", name), Pace::Wait)?;
            self.is_calm = false;
        }
        Ok(())
    }

    pub(super) fn change_role(&mut self, host: Host, pace: Pace) -> io::Result<()> {
        // The first client stays with the first host.
        let Some((host, name)) = self.resolve(host)?.filter(|(_, name)| name != FIRST_HOST) else { return Ok(()) };
        self.choose_controller(Some(&name));
        let command = if self.controllers().contains(&name) { "node demote" } else { "node promote" };
        (self.is_calm, self.cluster_backup) = (false, None);
        self.issue(Request::new(command, host), pace)?;
        self.refresh_nodes()
    }

    /// "Removing hosts" of docs/operate/hosts.md. While a host is broken, it is that one.
    pub(super) fn replace_host(&mut self, choice: Host, force: bool, keeps_disk: bool) -> io::Result<()> {
        self.wait_for_second_client()?;
        let broken = self.faults.iter().next().map(|(name, (_, host))| (host.clone(), name.clone()));
        let is_broken = broken.is_some();
        let Some((host, name)) = (if is_broken { broken } else { self.resolve(choice)? }) else { return Ok(()) };
        self.refresh_nodes()?;
        let Some(role) = self.nodes.iter().find(|node| node.name == name).map(|node| node.role.clone()) else {
            return Ok(());
        };
        if self.controllers() == [name.as_str()] {
            let has_alternative = !is_broken && choice != Host::OfService(0);
            return if has_alternative { self.replace_host(Host::OfService(0), force, keeps_disk) } else { Ok(()) };
        }
        self.choose_controller(Some(&name));
        if !is_broken && !force {
            self.drain_host(&host, name.clone(), true, Pace::Wait)?;
        }
        let request = match (force, keeps_disk && !is_broken) {
            (true, _) => Request::new("node rm", format!("{host} --force")).intending(Intent::Discard(None)),
            (false, true) => Request::new("cluster leave", "").on_host(&host),
            (false, false) => Request::new("node rm", &host),
        };
        if force {
            // Its tasks end as if it had failed.
            self.ledger.note_fault(clock::now());
        }
        let has_left = self.issue(request.claiming(Claim::NoMember { host: name.clone() }), Pace::Settle)?;
        self.refresh_nodes()?;
        if !has_left && self.nodes.iter().any(|node| node.name == name) {
            return if is_broken { Ok(()) } else { self.activate_hosts() };
        }
        self.departed.insert(name, Departure { host, role, keeps_disk });
        // docs/operate/recovery.md asks for a new backup after a host has joined.
        self.cluster_backup = None;
        if is_broken { Ok(()) } else { self.checkpoint(Scope::All).and_then(|()| self.rejoin()) }
    }

    fn rejoin(&mut self) -> io::Result<()> {
        for Departure { host, role, keeps_disk } in std::mem::take(&mut self.departed).into_values() {
            if keeps_disk {
                self.execute(&format!("via={host} stack cluster leave --force"))?;
            } else {
                self.must(&format!("lose_disk {host}"))?;
            }
            self.join(&host, &role)?;
        }
        self.refresh_nodes()?;
        self.choose_controller(None);
        Ok(())
    }

    fn join(&mut self, host: &str, role: &str) -> io::Result<()> {
        self.is_calm = false;
        let outcome = self.execute(&self.patiently(&format!("join {host} {role}")))?;
        self.transcript.count("cluster join", outcome.succeeded());
        Ok(())
    }

    pub(super) fn back_up_cluster(&mut self) -> io::Result<()> {
        let file = format!("../{}.age", self.unique("cluster"));
        let request = Request::new("cluster backup", format!("{file} --images --recipients-file ../public-key"));
        if self.departed.is_empty() && self.issue(request, Pace::Wait)? {
            self.cluster_backup = Some(file);
        }
        Ok(())
    }

    /// "All controllers are lost" of docs/operate/recovery.md. The workers find the new one at the old address.
    pub(super) fn restore_cluster(&mut self) -> io::Result<()> {
        self.wait_for_second_client()?;
        self.refresh_nodes()?;
        if !self.project.spares_first_host || self.controllers() != [FIRST_HOST] || !self.faults.is_empty() {
            return Ok(());
        }
        // No constraint applies to a volume without a service, so a move can have put one there.
        let Some(volumes) = self.list::<Volume>("volume ls")? else { return Ok(()) };
        if volumes.iter().flat_map(Volume::hosts).any(|host| host == FIRST_HOST) {
            return Ok(());
        }
        if self.cluster_backup.is_none() {
            self.back_up_cluster()?;
        }
        let Some(file) = self.cluster_backup.clone() else { return Ok(()) };
        self.is_calm = false;
        self.must(&format!("lose_disk {FIRST_HOST}"))?;
        let outcome = self.execute(&format!("limit=180 stack cluster restore {file} --identity-file ../secret-key"))?;
        self.conclude(&Request::new("cluster restore", "").intending(Intent::Revert), &outcome);
        self.execute(&self.patiently("have_reported"))?;
        self.ledger.note_fault(clock::now());
        Ok(())
    }

    /// "The quorum is lost" of docs/operate/recovery.md.
    pub(super) fn recover_quorum(&mut self) -> io::Result<()> {
        if !self.faults.is_empty() {
            return Ok(());
        }
        // The controller that is left has to have every change that the operator knows of.
        self.checkpoint(Scope::Mounted)?;
        let Some((survivor, name)) = self.resolve(Host::Leader)? else { return Ok(()) };
        let lost: Vec<String> = self.controllers().into_iter().filter(|host| *host != name).collect();
        if lost.is_empty() {
            return Ok(());
        }
        self.is_calm = false;
        self.assign("via", &name);
        lost.iter().try_for_each(|host| self.must(&format!("dev kill {host}")))?;
        let recovery = self.execute(&format!("via={survivor} {}", self.patiently("stack cluster recover --yes")))?;
        self.transcript.count("cluster recover", recovery.succeeded());
        for host in &lost {
            self.must(&format!("dev restart {host}"))?;
            self.join(host, "controller")?;
        }
        self.ledger.note_fault(clock::now());
        Ok(())
    }
}

/// A host that has left the cluster and will join it again.
pub(super) struct Departure {
    host: String,
    role: String,
    keeps_disk: bool,
}
