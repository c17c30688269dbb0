//! What the processes of a container may ask of the kernel: capability sets, and seccomp profiles with their compiler.

pub mod capability;
pub mod seccomp;
