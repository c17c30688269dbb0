//! The routes between the subnets of a network that has several. All of them are on one link.

use ipnet::IpNet;
use stack_netlink::{Route, Rtnetlink};

use crate::kernel::{KernelError, refused};

/// Routes the subnets through an interface that is up. Routes that exist stay as they are.
pub fn add_link_routes(connection: &Rtnetlink, interface: &str, subnets: &[IpNet]) -> Result<(), KernelError> {
    if subnets.is_empty() {
        return Ok(());
    }
    let index = connection.index_of(interface).map_err(refused(|| format!("look up the interface {interface}")))?;
    subnets.iter().try_for_each(|subnet| match connection.add_route(&Route::to(*subnet).through(index)) {
        Err(error) if error.is_present() => Ok(()),
        added => added.map_err(refused(|| format!("route {subnet} through {interface}"))),
    })
}
