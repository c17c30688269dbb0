//! SELinux labels of containers: assigned at creation, stored in the record, released at removal.

use std::sync::Arc;

use super::Isolation;
use super::Slot;
use super::index::Index;
use crate::container::{ContainerConfig, ContainerId, NamespaceMode, Record, StartError};
use crate::selinux::{Selinux, SelinuxError, SelinuxLabels};

impl<'a> Isolation<'a> {
    /// SELinux on this host.
    #[must_use]
    pub fn selinux(self) -> &'a Selinux {
        &self.engine.inner.launcher.confining.selinux
    }

    /// Computes a container's labels, avoiding those in use. The caller's lock on `containers` prevents concurrent
    /// duplicates.
    pub(super) fn labels_among(
        self,
        containers: &Index<Arc<Slot>>,
        record: &Record,
    ) -> Result<Option<SelinuxLabels>, SelinuxError> {
        if !self.selinux().is_labelling() {
            return Ok(None);
        }
        let records: Vec<Arc<Record>> = containers.values().map(|slot| slot.record()).collect();
        let process = |other: &ContainerId| {
            let found = records.iter().find(|record| record.id == *other)?;
            found.selinux.as_ref()?.process.as_deref()
        };
        let peers: Vec<&str> = peers(&record.config).filter_map(process).collect();
        let others = records.iter().filter(|other| other.id != record.id).filter_map(|other| other.selinux.as_ref());
        self.selinux().labels(&record.config, &peers, others, rand::random())
    }

    /// Labels a starting container if it has no labels yet, or if it shares the labels of a peer, which may have
    /// changed.
    pub(super) fn relabel(self, slot: &Slot, record: &mut Record) -> Result<(), StartError> {
        if !self.selinux().is_labelling() || (record.selinux.is_some() && peers(&record.config).next().is_none()) {
            return Ok(());
        }
        let containers = self.engine.inner.containers.lock();
        record.selinux = self
            .labels_among(&containers, record)
            .map_err(|source| StartError::Selinux { id: record.id.clone(), source })?;
        slot.data.lock().record = Arc::new(record.clone());
        Ok(())
    }
}

/// The containers whose PID or IPC namespace a container shares.
fn peers(config: &ContainerConfig) -> impl Iterator<Item = &ContainerId> {
    [&config.pid_mode, &config.ipc_mode].into_iter().filter_map(|mode| match mode {
        NamespaceMode::Container(other) => Some(other),
        NamespaceMode::Private | NamespaceMode::Host => None,
    })
}
