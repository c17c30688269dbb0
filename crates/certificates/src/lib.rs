//! Certificates of the ingress. This crate keeps no state: the controller stores each result in the cluster.

pub mod acme;
pub mod dns;
pub mod program;
pub mod x509;
