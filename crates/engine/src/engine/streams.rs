//! Resources that containers share: streams with attached clients, and namespaces with other containers.

use stack_shim::protocol::{Request, Response};

use stack_shim::launch::{Joined, Peer, Users};

use super::Engine;
use super::Streams;
use crate::container::{
    Attach, AttachError, Attachment, ContainerId, ContainerState, DescribeError, EventKind, NamespaceMode, NetworkMode,
    Record, Shim, StartError, TerminalSize, attach, is_absent, started,
};

impl Streams<'_> {
    /// Attaches to a container's streams. If it is not running, the client is attached at its start, before any output.
    /// A slow or disconnecting reader never blocks the container for long.
    ///
    /// # Errors
    /// Fails if the container does not exist or its shim is unreachable.
    pub async fn attach(self, id: &ContainerId, requested: Attach) -> Result<Attachment, AttachError> {
        self.attach_by(id, Request::Attach(requested)).await
    }

    /// Like [`Self::attach`], for a container's dedicated client: the container's output blocks until the client has
    /// read it, however slow the client is.
    pub async fn attach_with_backpressure(
        self,
        id: &ContainerId,
        requested: Attach,
    ) -> Result<Attachment, AttachError> {
        self.attach_by(id, Request::AttachPatiently(requested)).await
    }

    async fn attach_by(self, id: &ContainerId, request: Request) -> Result<Attachment, AttachError> {
        let slot = self.engine.slot(id).ok_or_else(|| AttachError::Missing { id: id.clone() })?;
        let running = matches!(slot.current(), ContainerState::Running { .. });
        let attachment = if running {
            match attach(&self.engine.inner.launcher.run_directory(id), request).await {
                // The container has just exited.
                Err(error) if is_absent(&error) => return Err(AttachError::NotRunning { id: id.clone() }),
                result => result.map_err(|source| AttachError::Shim { id: id.clone(), source })?,
            }
        } else {
            let attachment = slot.waiting.add(request);
            // The container may have started since the check, after the waiting clients were connected.
            if matches!(slot.current(), ContainerState::Running { .. }) {
                slot.waiting.connect(self.engine.inner.launcher.run_directory(id)).await;
            }
            attachment
        };
        self.engine.emitter().emit(id, EventKind::Attached);
        Ok(attachment)
    }

    /// Emits the event for a client that detached from a container with its detach keys.
    pub fn emit_detached(self, id: &ContainerId) {
        self.engine.emitter().emit(id, EventKind::Detached);
    }

    /// Resizes a container's terminal, if it has one.
    ///
    /// # Errors
    /// Fails if the container is not running.
    pub async fn resize(self, id: &ContainerId, size: TerminalSize) -> Result<(), AttachError> {
        let slot = self.engine.slot(id).ok_or_else(|| AttachError::Missing { id: id.clone() })?;
        let not_running = || AttachError::NotRunning { id: id.clone() };
        if !matches!(slot.current(), ContainerState::Running { .. }) {
            return Err(not_running());
        }
        let failed = |source| AttachError::Shim { id: id.clone(), source };
        let mut shim = match Shim::connect(&self.engine.inner.launcher.run_directory(id)).await {
            Err(error) if is_absent(&error) => return Err(not_running()),
            result => result.map_err(failed)?,
        };
        match shim.ask(&Request::Resize(size)).await.map_err(failed)? {
            Some(Response::Done) => {
                self.engine.emitter().emit(id, EventKind::Resized(size));
                Ok(())
            }
            Some(Response::BadRequest { reason }) => Err(AttachError::Refused { id: id.clone(), reason }),
            _ => Err(not_running()),
        }
    }

    /// The running containers whose namespaces a container joins, and its user namespace, which may be shared with
    /// them.
    pub(super) fn joined(self, record: &Record) -> Result<(Joined, Option<Users>), StartError> {
        let config = &record.config;
        let peer = |other: &ContainerId, kind: &'static str| {
            let state = self.engine.slot(other).map(|slot| slot.current());
            let pid = match state {
                Some(ContainerState::Running { pid, .. }) => Some(pid),
                _ => None,
            };
            let found = pid.and_then(|pid| Some(Peer { pid, started: started(pid).ok()? }));
            found.ok_or_else(|| StartError::Peer { id: record.id.clone(), other: other.clone(), kind })
        };
        // A linked container only has addresses while it is running.
        for (other, _) in &config.links {
            peer(other, "network")?;
        }
        let of_mode = |mode: &NamespaceMode, kind| match mode {
            NamespaceMode::Container(other) => peer(other, kind).map(Some),
            NamespaceMode::Private | NamespaceMode::Host => Ok(None),
        };
        let joined = Joined {
            pid: of_mode(&config.pid_mode, "PID")?,
            ipc: of_mode(&config.ipc_mode, "IPC")?,
            network: match &config.network_mode {
                NetworkMode::Container(other) => Some(peer(other, "network")?),
                NetworkMode::Networks | NetworkMode::None | NetworkMode::Host => None,
            },
        };
        let users = self
            .engine
            .isolation()
            .users_of(record, &joined)
            .map_err(|source| StartError::Users { id: record.id.clone(), source })?;
        Ok((joined, users))
    }
}

impl Engine {
    /// The OCI runtime specification equivalent to starting the container, for other tools. Creates its volumes.
    ///
    /// # Errors
    /// Fails if the container does not exist, could not be started, or cannot be expressed in the specification.
    pub async fn runtime_spec(&self, id: &ContainerId) -> Result<oci_spec::runtime::Spec, DescribeError> {
        let slot = self.slot(id).ok_or_else(|| StartError::Missing { id: id.clone() })?;
        let record = slot.record();
        let (joined, users) = self.streams().joined(&record)?;
        let launcher = self.inner.launcher.clone();
        let work = move || {
            let prepared = launcher.prepare(&record, joined, users)?;
            let filter = launcher.uncompiled_filter_of(&record)?;
            Ok(prepared.runtime_spec(filter.as_ref())?)
        };
        stack_spawn::spawn_blocking(work).await.unwrap_or_else(|error| {
            let source = std::io::Error::other(error);
            Err(StartError::Shim { id: id.clone(), what: "prepare the start", source }.into())
        })
    }
}
