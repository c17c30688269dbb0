//! Applies changes to links and their FDB and neighbour entries.

use std::collections::HashMap;
use std::fs::File;

use nix::errno::Errno;
use stack_netlink::{Error, LinkChange, LinkKind, Neighbour, NewLink, PortFlag, Rtnetlink};

use super::settings;
use crate::kernel::{KernelError, refused};
use crate::overlay::difference::Step;
use crate::overlay::state::PortFlags;

/// Maximum requests per batch. Their responses must fit into the socket's receive buffer.
const REQUESTS_PER_BATCH: usize = 100;

/// A host's links by name, and the socket used to change them.
pub struct Links<'a> {
    host: &'a File,
    connection: &'a Rtnetlink,
    indexes: HashMap<String, u32>,
}

impl<'a> Links<'a> {
    /// `connection` must be in the host's network namespace. `indexes` holds the known link indexes.
    #[must_use]
    pub fn new(host: &'a File, connection: &'a Rtnetlink, indexes: HashMap<String, u32>) -> Self {
        Self { host, connection, indexes }
    }

    /// Looks up a link's index so that steps can refer to it. A missing link is not an error here; the steps that use
    /// it fail.
    pub fn learn(&mut self, link: &str) -> Result<(), KernelError> {
        self.learn_index(link).map_err(refused(|| format!("look up the link {link}")))
    }

    /// Executes the steps in order and returns the errors. Continues after a failure, since most steps concern other
    /// links.
    pub fn execute(&mut self, steps: &[Step]) -> Vec<KernelError> {
        let mut failures = Vec::new();
        let mut rest = steps;
        while let Some(step) = rest.first() {
            let entries: Vec<Neighbour> =
                rest.iter().take(REQUESTS_PER_BATCH).map_while(|step| self.addition(step)).collect();
            if entries.len() > 1 {
                let (some, others) = rest.split_at(entries.len());
                failures.extend(self.add_entries(some, &entries));
                rest = others;
            } else {
                failures.extend(self.step(step).err());
                rest = rest.get(1..).unwrap_or_default();
            }
        }
        failures
    }

    /// The step's entry if it is an addition, which can be batched.
    fn addition(&self, step: &Step) -> Option<Neighbour> {
        let is_addition = matches!(step, Step::AddForwarding { .. } | Step::AddNeighbour { .. });
        if is_addition { self.entry(step).ok() } else { None }
    }

    /// The FDB or neighbour entry of a step.
    fn entry(&self, step: &Step) -> Result<Neighbour, Error> {
        Ok(match step {
            Step::AddForwarding { link, mac, host } | Step::MoveForwarding { link, mac, host } => {
                Neighbour::Forwarded { link: self.index(link)?, mac: *mac, host: Some(*host) }
            }
            Step::RemoveForwarding { link, mac } => {
                Neighbour::Forwarded { link: self.index(link)?, mac: *mac, host: None }
            }
            Step::AddNeighbour { link, address, mac } | Step::ChangeNeighbour { link, address, mac } => {
                Neighbour::Known { link: self.index(link)?, address: *address, mac: Some(*mac) }
            }
            Step::RemoveNeighbour { link, address } => {
                Neighbour::Known { link: self.index(link)?, address: *address, mac: None }
            }
            Step::AddPortForwarding { link, mac } | Step::RemovePortForwarding { link, mac } => {
                Neighbour::Port { link: self.index(link)?, mac: *mac }
            }
            _ => return Err(Errno::EINVAL.into()),
        })
    }

    fn add_entries(&self, steps: &[Step], entries: &[Neighbour]) -> Vec<KernelError> {
        let outcomes = match self.connection.add_neighbours(entries) {
            Ok(outcomes) => outcomes,
            Err(error) => {
                return vec![refused(|| "add FDB and neighbour entries for overlay networks".to_owned())(error)];
            }
        };
        let rejections = steps.iter().zip(entries).zip(outcomes).filter(|(_, outcome)| outcome.is_err());
        // A conflicting entry may have appeared meanwhile. Retrying individually replaces it.
        rejections
            .filter_map(|((step, entry), _)| {
                self.connection.replace_neighbour(entry).map_err(refused(|| step.to_string())).err()
            })
            .collect()
    }

    fn index(&self, link: &str) -> Result<u32, Error> {
        self.indexes.get(link).copied().ok_or_else(|| Errno::ENODEV.into())
    }

    fn learn_index(&mut self, link: &str) -> Result<(), Error> {
        if let Some(found) = self.connection.link(link)? {
            self.indexes.insert(link.to_owned(), found.index);
        }
        Ok(())
    }

    fn step(&mut self, step: &Step) -> Result<(), KernelError> {
        if let Step::MakeBridge { link, mtu, mac, ipv6 } = step {
            let made = self.make(&NewLink::new(link, LinkKind::Bridge).mtu(*mtu).address(*mac), link);
            made.map_err(refused(|| step.to_string()))?;
            return settings::prepare_bridge(self.host, link, *ipv6).map_err(refused(|| step.to_string()));
        }
        self.change(step).map_err(refused(|| step.to_string()))
    }

    fn change(&mut self, step: &Step) -> Result<(), Error> {
        let change = |link: &str, change: &[LinkChange]| self.connection.change_link(self.index(link)?, change);
        match step {
            // Handled separately, because a bridge also needs sysctls.
            Step::MakeBridge { .. } => Ok(()),
            Step::MakeTunnel { link, vni, local, port, mtu } => {
                let kind = LinkKind::Vxlan { id: *vni, local: *local, port: *port };
                self.make(&NewLink::new(link, kind).mtu(*mtu), link)?;
                generate_no_address(self.connection, self.index(link)?)
            }
            // The caller creates it, since it knows the container's namespace.
            Step::MakePort { link } => self.learn_index(link),
            Step::RemoveLink { link } => {
                self.indexes.remove(link);
                self.connection.remove_link(link).map(drop)
            }
            Step::SetMtu { link, mtu } => change(link, &[LinkChange::Mtu(*mtu)]),
            Step::SetLinkAddress { link, mac } => change(link, &[LinkChange::Address(*mac)]),
            Step::Join { link, bridge } => change(link, &[LinkChange::Master(Some(self.index(bridge)?))]),
            Step::SetPortFlags { link, flags } => change(link, &port_flags(*flags)),
            Step::SetUp { link } => change(link, &[LinkChange::Up]),
            Step::AddAddress { link, address } => self.connection.ensure_address(self.index(link)?, *address),
            Step::RemoveAddress { link, address } => {
                self.connection.remove_address(self.index(link)?, *address).map(drop)
            }
            Step::AddForwarding { .. }
            | Step::MoveForwarding { .. }
            | Step::AddNeighbour { .. }
            | Step::ChangeNeighbour { .. }
            | Step::AddPortForwarding { .. } => self.connection.replace_neighbour(&self.entry(step)?),
            Step::RemoveForwarding { .. } | Step::RemoveNeighbour { .. } | Step::RemovePortForwarding { .. } => {
                self.connection.remove_neighbour(&self.entry(step)?).map(drop)
            }
        }
    }

    /// Creates a link, or reuses an existing one.
    fn make(&mut self, new: &NewLink<'_>, name: &str) -> Result<(), Error> {
        match self.connection.make_link(new) {
            Err(error) if !error.is_present() => Err(error),
            _ => self.learn_index(name),
        }
    }
}

/// A link has no IPv6 to configure if its MTU is below 1,280 bytes, or the kernel has none.
pub(super) fn generate_no_address(connection: &Rtnetlink, index: u32) -> Result<(), Error> {
    match connection.change_link(index, &[LinkChange::NoOwnAddress]) {
        Err(error) if error.errno() == Errno::EAFNOSUPPORT => Ok(()),
        changed => changed,
    }
}

fn port_flags(flags: PortFlags) -> [LinkChange; 3] {
    [
        LinkChange::Port(PortFlag::Learning, flags.learning),
        LinkChange::Port(PortFlag::UnicastFlood, flags.unicast_flood),
        LinkChange::Port(PortFlag::Hairpin, flags.hairpin),
    ]
}
