//! The upstream DNS server of a sandbox. Hosts of a test forward unknown names to it instead of to the machine's resolver.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::{fs, io, thread};

use nix::mount::{MsFlags, mount};
use nix::sys::signal::SigSet;
use stack_netlink::Rtnetlink;

/// Not 127.0.0.1, because each test host has its own loopback.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 53);
const HEADER_BYTES: usize = 12;
const RESPONSE: u8 = 0x80;
const RECURSION_AVAILABLE: u8 = 0x80;
const NXDOMAIN: u8 = 3;

/// Answers every query with NXDOMAIN until this process exits. The caller must be in its own network and mount
/// namespaces.
pub fn serve(directory: &Path) -> io::Result<()> {
    let netlink = Rtnetlink::open().map_err(io::Error::other)?;
    let loopback = netlink.index_of("lo").map_err(io::Error::other)?;
    netlink.add_address(loopback, ipnet::Ipv4Net::from(ADDRESS)).map_err(io::Error::other)?;
    let configuration = directory.join("resolv.conf");
    fs::write(&configuration, format!("nameserver {ADDRESS}\n"))?;
    mount(Some(&configuration), "/etc/resolv.conf", None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    let socket = UdpSocket::bind((ADDRESS, 53))?;
    thread::spawn(move || {
        // Signals must interrupt the main thread.
        let _ = SigSet::all().thread_block();
        let mut message = [0; 4096];
        loop {
            if let Ok((length @ HEADER_BYTES.., client)) = socket.recv_from(&mut message) {
                message[2] |= RESPONSE;
                message[3] = RECURSION_AVAILABLE | NXDOMAIN;
                let _ = socket.send_to(&message[..length], client);
            }
        }
    });
    Ok(())
}
