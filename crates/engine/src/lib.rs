//! The container engine of one host: a typed API without HTTP or knowledge of clusters.

pub mod config;
pub mod confinement;
pub mod container;
pub mod copying;
mod engine;
pub mod events;
pub mod logs;
pub mod memory;
mod metrics;
mod mount_options;
mod sealing;
pub mod volume;

pub use confinement::{apparmor, cdi, cgroup, seccomp, selinux};
pub use engine::{
    ConnectError, Consistency, ContainerChange, ContainerPaths, ContainersConfig, Difference, Emitter, Engine,
    EngineConfig, Execs, Files, Form, ImageFiles, ImageFilesError, Isolation, LogForwarding, Networking, PausedVolumes,
    RemoveOptions, Streams, VolumeData,
};
pub use stack_shim::protocol::boot_time;
