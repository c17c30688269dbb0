//! Tests of the image store with real file systems and registries. They form one binary to save link time.

mod archives;
mod crash;
mod damaged;
mod kills;
mod pull;
mod steps;
mod support;
