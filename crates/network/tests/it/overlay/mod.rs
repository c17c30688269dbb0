//! Overlay networks with real traffic. Hosts and their containers are network namespaces.

mod balance;
mod cluster;
mod cycles;
mod ingress;
mod machines;
mod names;
mod reach;
mod repair;
