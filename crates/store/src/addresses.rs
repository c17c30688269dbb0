//! Pure. The addresses of the other controllers.
//!
//! They normally come from the state, but a controller that has just moved may not have reported its new address yet.
//! The address from its Raft messages is tried if the stored one does not respond.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use stack_model::NodeId;

#[derive(Debug)]
struct Announced {
    address: SocketAddr,
    /// The address that the state had when this one was announced.
    instead_of: Option<SocketAddr>,
    is_used: bool,
}

/// Addresses that controllers announced and that differ from the state.
#[derive(Debug, Default)]
pub struct Addresses(BTreeMap<NodeId, Announced>);

impl Addresses {
    /// Records a controller's announced address. `stated` is its address in the state.
    pub fn heard(&mut self, node: NodeId, address: SocketAddr, stated: Option<SocketAddr>) {
        if stated == Some(address) {
            self.0.remove(&node);
        } else if self.0.get(&node).is_none_or(|message| (message.address, message.instead_of) != (address, stated)) {
            self.0.insert(node, Announced { address, instead_of: stated, is_used: false });
        }
    }

    /// Records that an address has not responded for a while.
    pub fn silent(&mut self, node: NodeId, address: SocketAddr) {
        if let Some(message) = self.0.get_mut(&node) {
            message.is_used = message.address != address;
        }
    }

    /// A controller's current address, if known. `stated` is its address in the state.
    #[must_use]
    pub fn of(&self, node: NodeId, stated: Option<SocketAddr>) -> Option<SocketAddr> {
        self.0
            .get(&node)
            .filter(|message| message.is_used && message.instead_of == stated)
            .map(|message| message.address)
            .or(stated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controller_is_found_at_the_address_that_responds() {
        let node = NodeId::from_bits(1);
        let [old, new, newest] = [1, 2, 3].map(|port| SocketAddr::from(([192, 0, 2, 1], port)));
        let mut addresses = Addresses::default();
        assert_eq!(addresses.of(node, None), None);
        assert_eq!(addresses.of(node, Some(old)), Some(old));
        addresses.heard(node, new, Some(old));
        assert_eq!(addresses.of(node, Some(old)), Some(old), "it answers there");
        addresses.silent(node, old);
        assert_eq!(addresses.of(node, Some(old)), Some(new), "it moved and could not register yet");
        addresses.heard(node, new, Some(old));
        assert_eq!(addresses.of(node, Some(old)), Some(new));
        assert_eq!(addresses.of(node, Some(newest)), Some(newest), "it moved again and registered");
        addresses.silent(node, new);
        assert_eq!(addresses.of(node, Some(old)), Some(old), "it was only away");
        addresses.silent(node, old);
        addresses.heard(node, old, Some(old));
        assert_eq!(addresses.of(node, Some(old)), Some(old), "it moved back");
    }
}
