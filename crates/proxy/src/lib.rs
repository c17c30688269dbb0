//! The control protocol of `stack-proxy`, and the client that `stackd` uses.

pub mod process;
pub mod protocol;
