//! Ports that are published on one address, which the host of their task may lack.

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};

use stack_network::PortBinding;

use crate::reconcile::host::StepFailure;
use crate::reconcile::networks::HostNetworks;

fn is_missing(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Removes the ports that another host forwards through the mesh. For any other missing address the task is rejected, so that the
/// leader tries further hosts.
pub(super) fn keep_local(ports: &mut Vec<PortBinding>, networks: &HostNetworks) -> Result<(), StepFailure> {
    let hosts = || networks.documents.values().flat_map(|document| document.hosts.values());
    for port in std::mem::take(ports) {
        match port.host_ip.filter(|address| is_missing(*address)) {
            None => ports.push(port),
            Some(address) if port.shared && hosts().any(|host| host.underlay == address) => {}
            Some(address) => {
                let message = format!(
                    "port {} cannot be published at {address}: this host has no such address; correct it, or constrain the \
                     service to its host",
                    port.host_port
                );
                return Err(StepFailure { message, may_heal: false });
            }
        }
    }
    Ok(())
}
