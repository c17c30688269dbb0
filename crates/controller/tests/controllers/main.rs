//! Controllers on loopback. One binary, so that it is linked only once.

mod calls;
mod catching_up;
mod cluster;
mod crowd;
mod images;
mod members;
mod recovery;
mod route_changes;
mod support;
