//! Container tests on the real kernel, as root. A single binary, so that it is linked once.

mod death;
mod devices;
mod escape;
mod image;
mod inside;
mod isolation;
mod lifecycle;
mod logs;
mod pauses;
mod runtimes;
#[path = "../support/mod.rs"]
mod support;
mod users;
