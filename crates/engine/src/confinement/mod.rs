//! Isolation of containers from the host and from each other: capabilities, cgroups, seccomp, AppArmor, SELinux,
//! devices.

pub mod apparmor;
pub mod cdi;
pub mod cgroup;
pub mod selinux;

pub use stack_privileges::{capability, seccomp};
use stack_shim::launch::DeviceNode;

/// A resolved host device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedDevice {
    /// The device node in the container.
    pub node: DeviceNode,
    /// Any of `r`, `w`, `m`.
    pub access: String,
}
