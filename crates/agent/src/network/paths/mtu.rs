//! The smallest MTU of the paths to other hosts. The host announces it, and its networks follow.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::PathBuf;

use nix::sys::socket::{getsockopt, sockopt};
use stack_network::overlay::echo::Target;
use tokio::sync::watch;

use super::{Path, ask};
use crate::network::overlay::Underlay;

/// A path that carries less is broken, and is reported as that.
const MIN_MTU: u32 = 1200;
/// The headers of PPPoE, GRE, VXLAN, IPsec and WireGuard leave multiples of it, or nearly.
const STEP: usize = 4;
const ETHERNET_MTU: u32 = 1500;
const JUMBO_MTUS: [u32; 3] = [2000, 4000, 8000];

/// It only falls, because no larger frame leaves a network that has followed it. A reboot forgets it.
#[derive(Debug, Clone)]
pub struct PathMtu {
    file: PathBuf,
    mtu: watch::Sender<Option<u32>>,
}

impl PathMtu {
    /// Without the file, each restart of the daemon would lose large packets until the next search.
    #[must_use]
    pub fn open(file: PathBuf) -> Self {
        let stored = std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
        Self { file, mtu: watch::Sender::new(stored.filter(|mtu| *mtu >= MIN_MTU)) }
    }

    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Option<u32>> {
        self.mtu.subscribe()
    }

    /// Sends frames of all sizes along a path that loses large ones. Tunnels and many firewalls pass no ICMP that would tell.
    pub(super) async fn search(&self, path: &Path, is_encrypted: bool) {
        let mtus = (MIN_MTU..=ETHERNET_MTU).step_by(STEP).chain(JUMBO_MTUS).filter(|mtu| *mtu < path.underlay.mtu);
        let mtus: Vec<u32> = mtus.collect();
        let sized =
            |&mtu| Target { size: Some(Underlay { mtu, ..path.underlay }.network_mtu(is_encrypted)), ..path.target };
        let Ok(mut results) = ask(mtus.iter().map(sized).chain([path.target]).collect()).await else { return };
        // The full size is tried again, in case its loss was chance.
        if results.pop().is_some_and(|full| full.is_err()) {
            self.lower(path, mtus.into_iter().zip(results).filter_map(|(mtu, result)| result.ok().map(|()| mtu)).max());
        }
    }

    /// Takes what the kernel has learnt from ICMP. It fragments the packets for such a path, which works, but multiplies loss.
    pub(super) fn read_route_cache<'a>(&self, paths: impl Iterator<Item = &'a Path>) {
        for path in paths.filter(|path| !path.is_behind_nat) {
            self.lower(path, cached_mtu(path.underlay.address));
        }
    }

    fn lower(&self, path: &Path, found: Option<u32>) {
        let known = self.mtu.borrow().unwrap_or(u32::MAX).min(path.underlay.mtu);
        let Some(mtu) = found.filter(|mtu| (MIN_MTU..known).contains(mtu)) else { return };
        tracing::info!(mtu, to = %path.underlay.address, "the path to another host has a smaller MTU; the networks follow it");
        self.mtu.send_replace(Some(mtu));
        if let Err(error) = std::fs::write(&self.file, mtu.to_string()) {
            tracing::warn!(%error, path = %self.file.display(), "could not save the path MTU");
        }
    }
}

/// Connecting a UDP socket sends nothing.
fn cached_mtu(to: IpAddr) -> Option<u32> {
    let any = if to.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, stack_network::overlay::DEFAULT_PORT)).ok()?;
    u32::try_from(getsockopt(&socket, sockopt::IpMtu).ok()?).ok()
}
