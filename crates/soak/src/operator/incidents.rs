//! Carries out incidents on three controllers and a worker. Each check is a line of the script, and a failed one ends the case,
//! except for an outage.

mod other_stacks;
mod traffic;

use std::io;

use super::Options;
use super::shell::Shell;
use crate::case::incidents::{Incident, Version};
use crate::clock;
use crate::oracle::releases::Releases;
use crate::oracle::{Breach, Outcome, Violation};
use crate::transcript::Transcript;

const WORKER: &str = "node4";
const SERVER: &str = "echo $$VERSION >/index.html; exec busybox httpd -f -h / -p $$PORT";

enum End {
    Violation(Violation),
    Error(io::Error),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Error(error)
    }
}

struct OnCall<'a> {
    options: &'a Options,
    shell: Shell,
    transcript: Transcript,
    releases: Releases,
    /// The starts of the keys of the alerts that have had a cause.
    causes: Vec<&'static str>,
    is_full: bool,
    /// Of the latest release.
    is_atomic: bool,
    /// The name of the service in each version.
    names: Vec<&'static str>,
    /// No release or command since the last good one may have ended its tasks.
    is_intact: bool,
    /// The count that was set since the latest release.
    scaled: Option<usize>,
    /// Under traffic: the host that has failed, and how.
    failed: Option<(usize, crate::case::traffic::Failure)>,
}

pub fn run(incidents: &[Incident], options: &Options) -> io::Result<Transcript> {
    let (shell, transcript, releases) = (Shell::new(&options.programs)?, Transcript::default(), Releases::default());
    // The hosts share the disk of this machine, which may be nearly full.
    let (causes, names) = (vec!["disk:"], vec!["web"]);
    let mut operator = OnCall {
        options,
        shell,
        transcript,
        releases,
        causes,
        is_full: false,
        is_atomic: false,
        names,
        is_intact: true,
        scaled: None,
        failed: None,
    };
    match operator.carry_out(incidents) {
        Ok(()) => {}
        Err(End::Violation(violation)) => {
            operator.transcript.add_finding(violation);
            operator.execute("stack history shop; stack ps; stack status")?;
        }
        Err(End::Error(error)) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
        Err(End::Error(error)) => operator.transcript.error = Some(error.to_string()),
    }
    Ok(operator.transcript)
}

impl OnCall<'_> {
    fn carry_out(&mut self, incidents: &[Incident]) -> Result<(), End> {
        self.assign("via", "node1");
        self.assign("limit", &(2 * self.options.timeout.as_secs()).to_string());
        self.must("up 4 3 --set node_timeout=10s")?;
        if matches!(incidents.first(), Some(Incident::Traffic(_))) {
            self.must("prepare_traffic")?;
            incidents.iter().try_for_each(|incident| self.take(incident))?;
            return self.under_traffic(crate::case::traffic::Event::Recover);
        }
        if incidents.contains(&Incident::FullDisk) {
            self.must(&format!("small_disk {WORKER} && within 120 is {WORKER} ready"))?;
        }
        self.must("prepare_incidents")?;
        self.release(Version::Good, false, false)?;
        incidents.iter().try_for_each(|incident| self.take(incident))?;
        self.check("6-false-alert", &format!("only_alerts_for '{}'", self.causes.join("|")))
    }

    fn take(&mut self, incident: &Incident) -> Result<(), End> {
        match *incident {
            Incident::Release { version, atomic, renames } => self.release(version, atomic, renames),
            Incident::Revert { abort, times, detach } => self.revert(abort, times, detach),
            Incident::Scale(count) => self.scale(count),
            Incident::StopAndStart => self.stop_and_start(),
            Incident::Drain(number) => self.drain(number),
            Incident::LongHistory(count) => {
                (0..count).try_for_each(|_| self.release(Version::FailingMigration, false, false))
            }
            Incident::Outage(ref levels) => self.outage(levels),
            Incident::FullDisk => {
                self.is_full = true;
                self.must(&format!("fill_disk {WORKER}"))?;
                self.eventually("4-full-disk", &format!("has_problem '.key == \"disk:{WORKER}\"'"))
            }
            Incident::ReplaceController { number, entries } => self.replace_controller(number, entries),
            Incident::Restore { is_stale } => self.restore(is_stale),
            Incident::Clients(ref clients) => self.alternate_clients(clients),
            Incident::JobVersions(ref work) => self.roll_back_job(work),
            Incident::Traffic(event) => self.under_traffic(event),
            Incident::BrokenPath(number) => self.break_path(number),
            Incident::NewAddresses(count) => self.change_addresses(count),
            Incident::BlockedUdp(number) => self.block_udp(number),
            Incident::SlowHost(number) => self.stall(number),
            Incident::OtherTeam => self.check("7-other-team", "other_team_is_confined"),
        }
    }

    fn release(&mut self, version: Version, atomic: bool, renames: bool) -> Result<(), End> {
        let (number, name) = (self.names.len(), if (self.good_name() == "web") == renames { "app" } else { "web" });
        // The return to the old name is a rename as well, and so has no canaries.
        let has_canaries = matches!(version, Version::Promoted | Version::Canary);
        let is_return = self.releases.is_unfinished() && self.names.last() != Some(&name);
        let version = if has_canaries && is_return { Version::Good } else { version };
        let (command, migration, keys) = match version {
            Version::Good => (SERVER, ":", ""),
            Version::Promoted | Version::Canary => (SERVER, ":", "x-stack-canary: 1,"),
            Version::Crashing => ("exit 1", ":", ""),
            Version::FailingMigration => (SERVER, "exit 1", ""),
            Version::HangingMigration => (SERVER, "sleep 99999", ""),
        };
        self.names.push(name);
        (self.is_atomic, self.scaled) = (atomic, None);
        self.assign("service", name);
        self.releases.begin();
        let flags = if atomic { "--atomic --detach" } else { "--detach" };
        self.must(&format!("release {number} '{command}' '{migration}' '{keys}' {flags}"))?;
        let stuck = if self.is_full { "4-release-beside-full-disk" } else { "4-release" };
        if version != Version::HangingMigration {
            self.eventually(stuck, "is_decided")?;
        }
        match version {
            Version::Good | Version::Promoted => {
                let verb = if version == Version::Good { "status" } else { "promote" };
                self.check(stuck, &format!("stack rollout {verb} shop"))?;
                self.releases.succeed(number);
                self.is_intact = true;
                self.check("3-deploy", &format!("answers {number}"))
            }
            Version::Canary | Version::HangingMigration => self.check_still_served(),
            Version::Crashing | Version::FailingMigration => {
                self.causes.extend(["release:shop", "service:shop/"]);
                if atomic && self.releases.revert(true) {
                    self.is_intact = true;
                    return self.check("5-atomic", &format!("answers {}", self.releases.expected()));
                }
                self.is_intact &= version != Version::Crashing;
                self.check_still_served()
            }
        }
    }

    fn good_name(&self) -> &'static str {
        self.names.get(self.releases.expected()).copied().unwrap_or("web")
    }

    /// An outage leaves the history as the oracle knows it, so the case goes on to other rules.
    fn check_still_served(&mut self) -> Result<(), End> {
        if !self.is_intact || !self.transcript.findings.is_empty() {
            return Ok(());
        }
        match self.eventually("5-outage", &format!("serves {}", self.releases.expected())) {
            Err(End::Violation(violation)) => self.transcript.add_finding(violation),
            other => return other,
        }
        Ok(())
    }

    fn scale(&mut self, count: usize) -> Result<(), End> {
        let line = format!("stack scale $(server)={count} --detach");
        // A count that would leave only broken replicas may be rejected.
        if self.is_intact {
            self.must(&line)?;
            self.scaled = Some(count);
        } else {
            self.scaled = self.execute(&line)?.succeeded().then_some(count).or(self.scaled);
        }
        self.check_still_served()
    }

    fn drain(&mut self, number: usize) -> Result<(), End> {
        self.must(&format!("stack node drain node{number}"))?;
        if self.is_intact {
            self.eventually("4-drain", &format!("has_left node{number}"))?;
        }
        self.check_still_served()?;
        self.must(&format!("stack node activate node{number} && within 60 has_pager node{number}"))
    }

    fn stop_and_start(&mut self) -> Result<(), End> {
        if self.releases.is_unfinished() {
            self.causes.extend(["release:shop", "service:shop/"]);
            // The old name has left the stack file, so nothing starts it again.
            self.is_intact &= self.names.last() == Some(&self.good_name());
        }
        self.must("stack stop $(server)")?;
        if self.is_atomic && self.releases.is_unfinished() {
            // The stop fails the release, which rolls back.
            self.eventually("5-atomic", "is_decided")?;
            (self.is_intact, self.scaled) = (self.releases.revert(true), None);
        }
        self.must("stack start $(server) --detach")?;
        self.check_still_served()
    }

    fn revert(&mut self, abort: bool, times: usize, detach: bool) -> Result<(), End> {
        let command = if abort { "rollout abort" } else { "rollback" };
        for left in (0..times).rev() {
            let detaches = detach && self.releases.is_unfinished();
            let line = format!("stack {command} shop{}", if detaches { " --detach" } else { "" });
            let has_effect = self.releases.revert(abort);
            let signature = match (abort, has_effect) {
                (true, true) => "5-abort",
                (true, false) => "5-repeated-abort",
                (false, true) => "5-rollback",
                (false, false) => "5-repeated-rollback",
            };
            if has_effect {
                self.check(signature, &format!("recording {line}"))?;
                if let Some(count) = self.scaled.take() {
                    self.check("5-dropped-scaling", &format!("keeps_or_names {count}"))?;
                }
            } else {
                self.execute(&line)?;
            }
            if left == 0 || !detaches {
                self.eventually(signature, "is_decided")?;
                self.check(signature, &format!("answers {}", self.releases.expected()))?;
            }
        }
        self.is_intact = true;
        Ok(())
    }

    fn outage(&mut self, levels: &[usize]) -> Result<(), End> {
        self.free_disk()?;
        self.causes.push("service:api/");
        let mut before = 0;
        for &broken in levels {
            let severity = format!(".severity == \"{}\"", if broken == 2 { "critical" } else { "warning" });
            self.must(&format!("break_replicas {broken}"))?;
            self.eventually("4-outage", &format!("has_problem '.stack == \"api\" and {severity}'"))?;
            if broken > std::mem::replace(&mut before, broken) {
                self.eventually("6-no-alert", &format!("was_told '.status == \"firing\" and {severity}'"))?;
            }
            // Only a state that lasts has to be noticed.
            self.must("sleep 8")?;
        }
        self.must("break_replicas 0")?;
        self.eventually("6-no-resolution", "was_told '.status == \"resolved\"'")
    }

    fn break_path(&mut self, number: usize) -> Result<(), End> {
        self.free_disk()?;
        self.causes.push("path:");
        let key = format!(".key == \"path:node{number}\"");
        self.must(&format!("block_overlay node{number}"))?;
        self.eventually("4-broken-path", &format!("has_problem '{key}'"))?;
        self.eventually("6-no-alert", &format!("was_told_of '{key} and .status == \"firing\"'"))?;
        self.must(&format!("unblock_overlay node{number}"))?;
        self.eventually("6-no-resolution", &format!("was_told_of '{key} and .status == \"resolved\"'"))?;
        self.must("stack rm mesh")
    }

    fn change_addresses(&mut self, count: usize) -> Result<(), End> {
        self.free_disk()?;
        self.causes.extend(["host:", "path:"]);
        self.must(&format!("deploy_roaming {WORKER}"))?;
        for offset in (1..=count).chain([0]) {
            self.must(&format!("change_address {WORKER} {}", 50 * offset))?;
            self.eventually("4-new-address", "roaming_is_reachable")?;
        }
        self.must("stack rm roaming")
    }

    fn block_udp(&mut self, number: usize) -> Result<(), End> {
        self.free_disk()?;
        self.causes.extend(["daemon:", "path:"]);
        let is_relayed = "'tostring | contains(\"is relayed in TCP\")'";
        // The client of `roaming_is_reachable` asks node1.
        self.must(&format!("deploy_roaming node{} && block_udp node{number}", number.max(2)))?;
        self.eventually("4-blocked-udp", &format!("has_problem {is_relayed}"))?;
        self.eventually("4-blocked-udp", "roaming_is_reachable")?;
        self.must(&format!("unblock_overlay node{number}"))?;
        self.eventually("4-blocked-udp", &format!("lacks_problem {is_relayed}"))?;
        self.eventually("4-blocked-udp", "roaming_is_reachable")?;
        self.must("stack rm roaming")
    }

    fn stall(&mut self, number: usize) -> Result<(), End> {
        self.free_disk()?;
        self.causes.extend(["host:", "path:", "quorum:"]);
        self.must(&format!("deploy_roaming node{number} && roaming_task >task && stall node{number} 15"))?;
        self.eventually("4-slow-host", "roaming_is_reachable")?;
        self.check("4-slow-host", "roaming_task | cmp - task")?;
        self.must("stack rm roaming")
    }

    fn replace_controller(&mut self, number: usize, entries: usize) -> Result<(), End> {
        self.free_disk()?;
        self.causes.extend(["host:", "quorum:"]);
        let host = format!("node{number}");
        self.assign("via", &format!("node{}", number % 3 + 1));
        self.must(&format!("grow_log {entries} && dev kill {host}"))?;
        self.eventually("8-removal", &format!("is {host} down"))?;
        self.check("8-removal", &format!("stack node rm {host} --force"))?;
        self.must(&format!("lose_disk {host}"))?;
        self.eventually("8-join", &format!("join {host} worker"))?;
        self.eventually("8-join", &format!("stack node promote {host}"))?;
        self.eventually("8-no-vote", "has_voters 3")
    }

    /// The worker survives with replicas of the last release.
    fn restore(&mut self, is_stale: bool) -> Result<(), End> {
        self.free_disk()?;
        self.causes.extend(["host:", "quorum:", "service:"]);
        self.eventually("4-full-disk", &format!("lacks_problem '.key == \"disk:{WORKER}\"'"))?;
        self.release(Version::Good, false, false)?;
        self.must("back_up")?;
        let backed_up = self.releases.expected();
        if is_stale {
            self.release(Version::Good, false, false)?;
        }
        let last = self.releases.expected();
        self.must(&format!("stack scale $(server)=8 && hosts_of shop | grep -q {WORKER}"))?;
        self.must("lose_controllers")?;
        self.assign("via", "node1");
        self.check("12-restore", "restore_controllers")?;
        self.eventually("12-restore", &format!("serves {last}"))?;
        if is_stale {
            // It could only go back two releases.
            self.execute("stack rollback shop")?;
            self.eventually("12-rollback", &format!("serves {last}"))?;
            self.must(&format!("tasks_in {backed_up} >before"))?;
            self.release(Version::Canary, false, false)?;
            self.check("12-superseded", "! stack scale $(server)=9 --detach")?;
            self.check("12-superseded", &format!("! tasks_in {backed_up} | grep -vxFf before"))?;
        }
        self.release(Version::Good, false, false)?;
        if is_stale {
            self.releases.forget_earlier();
        }
        Ok(())
    }

    fn free_disk(&mut self) -> Result<(), End> {
        if std::mem::take(&mut self.is_full) { self.must(&format!("free_disk {WORKER}")) } else { Ok(()) }
    }

    fn assign(&mut self, name: &str, value: &str) {
        self.transcript.add_line(&format!("{name}={value}"));
        self.shell.set(name, value);
    }

    fn execute(&mut self, line: &str) -> io::Result<Outcome> {
        self.transcript.add_line(line);
        let outcome = self.shell.run(line)?;
        let entry = self
            .transcript
            .add_to_log(clock::now(), format!("$ {line}\n{}{}", outcome.stdout, outcome.stderr).trim_end());
        if self.options.verbose {
            println!("{entry}");
        }
        Ok(outcome)
    }

    /// Runs a line without which the case cannot go on.
    fn must(&mut self, line: &str) -> Result<(), End> {
        let outcome = self.execute(line)?;
        if outcome.succeeded() {
            Ok(())
        } else {
            Err(io::Error::other(format!("`{line}` failed: {}", outcome.stderr)).into())
        }
    }

    fn check(&mut self, signature: &'static str, line: &str) -> Result<(), End> {
        let outcome = self.execute(&format!("{line} || fault {signature}"))?;
        let details = format!("`{line}` failed: {}", outcome.stdout.lines().next().unwrap_or_default());
        if outcome.succeeded() {
            Ok(())
        } else {
            Err(End::Violation(Violation::of_cluster(Breach::Incident(signature), details)))
        }
    }

    fn eventually(&mut self, signature: &'static str, line: &str) -> Result<(), End> {
        self.check(signature, &format!("within {} {line}", self.options.timeout.as_secs()))
    }
}
