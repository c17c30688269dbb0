//! Reserves host ports by binding sockets, so that conflicts with other processes are detected in both directions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, setsockopt, socket, sockopt,
};

use super::ports::{HostPort, at, meet};
use stack_oci::Protocol;

/// A port could not be reserved.
#[derive(Debug, thiserror::Error)]
pub enum ReservationError {
    #[error("failed to bind host port {}/{}: address already in use by another process on this host", at(port.address, port.port), port.protocol)]
    InUse { port: HostPort },
    #[error("port {}/{} cannot be published at {}: this host has no such address", port.port, port.protocol, port.address)]
    NoSuchAddress { port: HostPort },
    #[error("no {protocol} port from 32768 to 60999 is free on this host")]
    NoneFree { protocol: Protocol },
    #[error("could not reserve port {}/{}", port.port, port.protocol)]
    Refused { port: HostPort, source: io::Error },
}

/// The ports that this engine has reserved.
#[derive(Debug, Default)]
pub struct Reservations {
    held: BTreeMap<HostPort, Option<OwnedFd>>,
}

impl Reservations {
    /// Reserves a port. Idempotent. The kernel permits no second socket beside an overlapping one, so [`Self::keep_only`] binds that.
    pub fn hold(&mut self, port: HostPort) -> Result<(), ReservationError> {
        if overlaps(&self.held, port) {
            return Ok(());
        }
        let socket = reserve(port)?;
        self.held.insert(port, socket);
        Ok(())
    }

    /// Reserves the first of these ports that is free on all these addresses. Returns `Ok(None)` if there is none.
    pub fn hold_first(
        &mut self,
        protocol: Protocol,
        addresses: &[IpAddr],
        candidates: impl Iterator<Item = u16>,
    ) -> Result<Option<u16>, ReservationError> {
        'candidates: for port in candidates {
            let mut made = Vec::new();
            for &address in addresses {
                let candidate = HostPort { protocol, port, address };
                if overlaps(&self.held, candidate) {
                    continue 'candidates;
                }
                match reserve(candidate) {
                    Ok(socket) => made.push((candidate, socket)),
                    Err(ReservationError::InUse { .. }) => continue 'candidates,
                    Err(error) => return Err(error),
                }
            }
            self.held.extend(made);
            return Ok(Some(port));
        }
        Ok(None)
    }

    /// Releases all ports that are not in `needed`.
    pub fn keep_only(&mut self, needed: &BTreeSet<HostPort>) {
        let released: BTreeMap<HostPort, ()> =
            self.held.extract_if(.., |port, _| !needed.contains(port)).map(|(port, _)| (port, ())).collect();
        for port in needed.iter().filter(|port| overlaps(&released, **port)) {
            if let Err(error) = self.hold(*port) {
                tracing::warn!(%error, "could not reserve a published port");
            }
        }
    }
}

fn overlaps<T>(ports: &BTreeMap<HostPort, T>, port: HostPort) -> bool {
    let from_number =
        ports.range(HostPort { address: Ipv4Addr::UNSPECIFIED.into(), ..port }..).map(|(other, _)| *other);
    from_number.take_while(|other| other.port == port.port).any(|other| meet(other, port))
}

/// Binds a socket. Returns `None` if the kernel lacks the protocol, in which case no process can have the port.
fn reserve(port: HostPort) -> Result<Option<OwnedFd>, ReservationError> {
    match bind_socket(port, false) {
        // Connections in TIME_WAIT also block the port. With SO_REUSEADDR only listeners do, but that makes the
        // reservation weaker, so it is only a fallback.
        Err(error) if error.raw_os_error() == Some(libc::EADDRINUSE) && port.protocol == Protocol::Tcp => {
            bind_socket(port, true)
        }
        other => other,
    }
    .map_err(|source| match source.raw_os_error() {
        Some(libc::EADDRINUSE) => ReservationError::InUse { port },
        Some(libc::EADDRNOTAVAIL) => ReservationError::NoSuchAddress { port },
        _ => ReservationError::Refused { port, source },
    })
}

fn bind_socket(port: HostPort, reuse: bool) -> io::Result<Option<OwnedFd>> {
    let (kind, protocol) = match port.protocol {
        Protocol::Tcp => (SockType::Stream, SockProtocol::Tcp),
        Protocol::Udp => (SockType::Datagram, SockProtocol::Udp),
        Protocol::Sctp => (SockType::Stream, SockProtocol::Sctp),
    };
    let family = if port.address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let opened = match socket(family, kind, SockFlag::SOCK_CLOEXEC, protocol) {
        Ok(opened) => opened,
        Err(nix::Error::EPROTONOSUPPORT | nix::Error::ESOCKTNOSUPPORT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if port.address.is_ipv6() {
        // IPv4 has a socket of its own.
        setsockopt(&opened, sockopt::Ipv6V6Only, &true)?;
    }
    if reuse {
        setsockopt(&opened, sockopt::ReuseAddr, &true)?;
    }
    if port.protocol == Protocol::Udp {
        // Packets that arrive while no container serves the port are never read.
        setsockopt(&opened, sockopt::RcvBuf, &0)?;
    }
    bind(opened.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(port.address, port.port)))?;
    Ok(Some(opened))
}
