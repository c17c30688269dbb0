//! The actions on volumes and their backups.

use std::{fs, io};

use super::Operator;
use super::request::Request;
use crate::case::{Pace, choose};
use crate::clock;
use crate::listing::Volume;
use crate::oracle::{Claim, Intent};
use crate::rows::Row;

impl Operator<'_> {
    /// A listed volume. One on a broken host comes first, because that is the one an operator is busy with.
    fn volume(&self, index: usize, is_wanted: impl Fn(&Volume) -> bool) -> io::Result<Option<Volume>> {
        let mut volumes: Vec<Volume> = self.list("volume ls")?.unwrap_or_default();
        let is_affected = |volume: &Volume| volume.nodes.iter().any(|host| self.faults.contains_key(host));
        for preference in [&is_affected as &dyn Fn(&Volume) -> bool, &is_wanted] {
            if volumes.iter().any(preference) {
                volumes.retain(preference);
            }
        }
        Ok(choose(&volumes, index).cloned())
    }

    fn used_volume(&self, index: usize) -> io::Result<Option<Volume>> {
        self.volume(index, |volume| !volume.services.is_empty())
    }

    fn scheduled_volume(&self, index: usize) -> io::Result<Option<Volume>> {
        let declared = self.project.volumes.iter().map(|volume| format!("{}_{}", self.project.name, volume.key));
        self.volume(index, |volume| {
            declared.clone().any(|name| volume.name.starts_with(&name)) && !volume.services.is_empty()
        })
    }

    /// The option that names another host than the volume's, and that host.
    fn destination(&mut self, option: &str, volume: &str, to: Option<usize>) -> io::Result<(String, Option<String>)> {
        let Some(index) = to else { return Ok((String::new(), None)) };
        Ok(match self.evaluate(&format!("other_host {volume} {index}"))? {
            Some((variable, host)) => (format!(" {option} {variable}"), Some(host)),
            None => (String::new(), None),
        })
    }

    pub(super) fn move_volume(&mut self, index: usize, to: Option<usize>, pace: Pace) -> io::Result<()> {
        let Some(Volume { name, .. }) = self.volume(index, |_| true)? else { return Ok(()) };
        let (option, host) = self.destination("--to", &name, to)?;
        let request = Request::new("volume move", format!("{name}{option}")).with_detach();
        self.issue(request.claiming(host.map(|host| Claim::VolumeOn { volume: name, host })), pace).map(drop)
    }

    pub(super) fn back_up(&mut self, index: usize, pace: Pace) -> io::Result<()> {
        let Some(volume) = self.used_volume(index)? else { return Ok(()) };
        self.write_archive(&volume.name, pace)
    }

    fn write_archive(&mut self, volume: &str, pace: Pace) -> io::Result<()> {
        let file = format!("../{}.tar", self.unique("archive"));
        if self.issue(Request::new("volume backup", format!("{volume} {file}")), pace)? {
            if self.pending.is_empty() {
                self.report(self.ledger.judge_backup(volume, &self.read_archive(&file)?));
            }
            self.archives.insert(volume.to_owned(), file);
        }
        Ok(())
    }

    fn read_archive(&self, file: &str) -> io::Result<Vec<Row>> {
        Ok(Row::all_in(&String::from_utf8_lossy(&fs::read(self.shell.project().join(file))?)))
    }

    /// The operator's routine backups, in a case that restores one.
    pub(super) fn back_up_all(&mut self) -> io::Result<()> {
        let volumes: Vec<Volume> = self.list("volume ls")?.unwrap_or_default();
        volumes.iter().try_for_each(|volume| self.write_archive(&volume.name, Pace::Wait))
    }

    pub(super) fn restore(&mut self, index: usize, to: Option<usize>, pace: Pace) -> io::Result<()> {
        let Some(Volume { name, services, .. }) = self.used_volume(index)? else { return Ok(()) };
        if !self.archives.contains_key(&name) {
            self.write_archive(&name, Pace::Wait)?;
        }
        let Some(file) = self.archives.get(&name).cloned() else { return Ok(()) };
        let (option, _) = self.destination("--node", &name, to)?;
        // The whole stack, because a sidecar cannot be stopped alone.
        let stack = services.first().and_then(|service| service.split('/').next()).filter(|_| self.faults.is_empty());
        if let Some(stack) = stack {
            self.issue(Request::new("stop", stack).waiting(), Pace::Wait)?;
        }
        let intent = Intent::Restore { rows: self.read_archive(&file)?, volume: name.clone() };
        self.issue(Request::new("volume restore", format!("{name} {file}{option}")).intending(intent), pace)?;
        if let Some(stack) = stack {
            self.issue(Request::new("start", stack).waiting(), Pace::Wait)?;
        }
        Ok(())
    }

    pub(super) fn run_backup(&mut self, index: usize, pace: Pace) -> io::Result<()> {
        let Some(volume) = self.scheduled_volume(index)? else { return Ok(()) };
        self.write_backup(&volume.name, pace)
    }

    fn write_backup(&mut self, volume: &str, pace: Pace) -> io::Result<()> {
        let has_succeeded = self.issue(Request::new("backup run", volume), pace)?;
        let time = (has_succeeded && self.pending.is_empty()).then(clock::now);
        self.backup_times.insert(volume.to_owned(), time);
        Ok(())
    }

    pub(super) fn restore_backup(&mut self, index: usize, to: Option<usize>, pace: Pace) -> io::Result<()> {
        let Some(Volume { name, .. }) = self.scheduled_volume(index)? else { return Ok(()) };
        if !self.backup_times.contains_key(&name) {
            self.write_backup(&name, Pace::Wait)?;
        }
        let (option, _) = self.destination("--node", &name, to)?;
        let intent = Intent::Rewind { to: self.backup_times.get(&name).copied().flatten(), volume: name.clone() };
        let is_done = self.issue(Request::new("backup restore", format!("{name}{option}")).intending(intent), pace)?;
        // It returns while the services start.
        self.is_calm = false;
        // Another host is rejected for most groups.
        if is_done || to.is_none() { Ok(()) } else { self.restore_backup(index, None, pace) }
    }

    pub(super) fn fail_over(&mut self, index: usize, pace: Pace) -> io::Result<()> {
        let Some(Volume { name, standby, .. }) = self.volume(index, |volume| volume.standby.is_some())? else {
            return Ok(());
        };
        // After a fault or another command, the copy may change its host before this one looks.
        let host = standby.and_then(|standby| standby.node).filter(|_| self.is_calm);
        let claim = host.map(|host| Claim::VolumeOn { volume: name.clone(), host });
        self.issue(Request::new("volume failover", name).claiming(claim), pace).map(drop)
    }

    pub(super) fn promote(&mut self, index: usize, pace: Pace) -> io::Result<()> {
        let Some(Volume { name, standby, .. }) = self.volume(index, |volume| volume.standby.is_some())? else {
            return Ok(());
        };
        let intent = Intent::Rewind { volume: name.clone(), to: standby.and_then(|standby| standby.taken_at) };
        self.is_calm = false;
        self.issue(Request::new("volume promote", name).intending(intent), pace).map(drop)
    }

    pub(super) fn forget(&mut self, index: usize, pace: Pace) -> io::Result<()> {
        let Some(Volume { name, .. }) = self.used_volume(index)? else { return Ok(()) };
        self.is_calm = false;
        self.issue(Request::new("volume forget", &name).intending(Intent::Discard(Some(name))), pace).map(drop)
    }

    pub(super) fn remove_volume(&mut self, index: usize, one_host: bool, pace: Pace) -> io::Result<()> {
        let Some(volume) = self.volume(index, |_| true)? else { return Ok(()) };
        let host = choose(&Vec::from_iter(volume.hosts()), index).filter(|_| one_host).map(|host| (*host).clone());
        let name = volume.name;
        let option = host.as_ref().map(|host| format!(" --node {host}")).unwrap_or_default();
        let intent =
            if host.is_some() { Intent::DiscardCopy(name.clone()) } else { Intent::Discard(Some(name.clone())) };
        let request = Request::new("volume rm", format!("{name}{option}")).intending(intent);
        self.issue(request.claiming(Claim::VolumeGone { volume: name, host }), pace).map(drop)
    }

    pub(super) fn prune(&mut self, pace: Pace) -> io::Result<()> {
        self.issue(Request::new("volume prune", "--yes").intending(Intent::Prune), pace).map(drop)
    }
}
