//! The parts of the engine's API other than the container lifecycle. Each is a copyable view of the [`Engine`],
//! implemented in the modules for that topic.

use super::Engine;

/// Additional processes in running containers.
#[derive(Clone, Copy)]
pub struct Execs<'a> {
    pub(super) engine: &'a Engine,
}

/// The files of containers: copies in and out, exports, changes, and their paths on the host.
#[derive(Clone, Copy)]
pub struct Files<'a> {
    pub(super) engine: &'a Engine,
}

/// Consistent access to the data of volumes, for backups, restores and moves.
#[derive(Clone, Copy)]
pub struct VolumeData<'a> {
    pub(super) engine: &'a Engine,
}

/// The connections of containers to networks.
#[derive(Clone, Copy)]
pub struct Networking<'a> {
    pub(super) engine: &'a Engine,
}

/// The stdin, stdout, stderr and TTY of containers' main processes.
#[derive(Clone, Copy)]
pub struct Streams<'a> {
    pub(super) engine: &'a Engine,
}

/// Emits the events of containers.
#[derive(Clone, Copy)]
pub struct Emitter<'a> {
    pub(super) engine: &'a Engine,
}

/// The SELinux labels and user namespaces of containers.
#[derive(Clone, Copy)]
pub struct Isolation<'a> {
    pub(super) engine: &'a Engine,
}

/// Delivery of logs to remote endpoints.
#[derive(Clone, Copy)]
pub struct LogForwarding<'a> {
    pub(super) engine: &'a Engine,
}

/// Images that are mounted into containers.
#[derive(Clone, Copy)]
pub(super) struct ImageMounts<'a> {
    pub(super) engine: &'a Engine,
}

/// Watches the shims of running containers, including those started by a previous engine.
#[derive(Clone, Copy)]
pub(super) struct Supervisor<'a> {
    pub(super) engine: &'a Engine,
}

impl Engine {
    #[must_use]
    pub const fn execs(&self) -> Execs<'_> {
        Execs { engine: self }
    }

    #[must_use]
    pub const fn files(&self) -> Files<'_> {
        Files { engine: self }
    }

    #[must_use]
    pub const fn volume_data(&self) -> VolumeData<'_> {
        VolumeData { engine: self }
    }

    #[must_use]
    pub const fn networking(&self) -> Networking<'_> {
        Networking { engine: self }
    }

    #[must_use]
    pub const fn streams(&self) -> Streams<'_> {
        Streams { engine: self }
    }

    #[must_use]
    pub const fn emitter(&self) -> Emitter<'_> {
        Emitter { engine: self }
    }

    #[must_use]
    pub const fn isolation(&self) -> Isolation<'_> {
        Isolation { engine: self }
    }

    #[must_use]
    pub const fn log_forwarding(&self) -> LogForwarding<'_> {
        LogForwarding { engine: self }
    }

    pub(super) const fn image_mounts(&self) -> ImageMounts<'_> {
        ImageMounts { engine: self }
    }

    pub(super) const fn supervisor(&self) -> Supervisor<'_> {
        Supervisor { engine: self }
    }
}
