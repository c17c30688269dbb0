//! Pure. The address pools of a cluster's overlay networks.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The longest allowed prefix length. A smaller subnet has no room for a host, a service and its tasks.
const MAX_SUBNET_SIZE: u8 = 29;
/// The reserved ranges: "this network", loopback, and multicast and above.
const RESERVED: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8),
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3),
];

/// The pools from which overlay networks without an explicit subnet are allocated. Chosen when the cluster is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddressPools {
    /// The pools, in allocation order.
    #[schema(value_type = Vec<String>)]
    pub pools: Vec<Ipv4Net>,
    /// The prefix length of the first subnet of each network.
    pub subnet_size: u8,
}

/// Why address pools are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressPoolError {
    #[error("at least one address pool is needed")]
    Empty,
    /// The subnets are too small, or larger than a pool.
    #[error(
        "subnet size {size} does not fit the address pool {pool}: it must be at least its prefix length, and at most {MAX_SUBNET_SIZE}"
    )]
    SubnetSize {
        pool: Ipv4Net,
        /// The prefix length of the subnets.
        size: u8,
    },
    /// The pool contains addresses that containers cannot use.
    #[error(
        "the address pool {0} contains loopback, multicast or reserved addresses: use a private range such as \
         10.20.0.0/16"
    )]
    Reserved(Ipv4Net),
}

impl AddressPools {
    /// Validates the pools.
    ///
    /// # Errors
    /// Fails if a pool has no usable subnet of this size.
    pub fn check(&self) -> Result<(), AddressPoolError> {
        for &pool in &self.pools {
            if !(pool.prefix_len()..=MAX_SUBNET_SIZE).contains(&self.subnet_size) {
                return Err(AddressPoolError::SubnetSize { pool, size: self.subnet_size });
            }
            if RESERVED.iter().any(|range| range.contains(&pool) || pool.contains(range)) {
                return Err(AddressPoolError::Reserved(pool));
            }
        }
        if self.pools.is_empty() { Err(AddressPoolError::Empty) } else { Ok(()) }
    }
}
