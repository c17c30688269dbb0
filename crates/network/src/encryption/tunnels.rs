//! The tunnels of this host: desired state and reconciliation.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;

use parking_lot::{Mutex, MutexGuard};
use stack_tunnel::PublicKey;
use stack_tunnel::protocol::{Peer, PeerState, Settings};

use super::handshakes::Greeter;
use super::process::ProcessError;
use super::request::{Encryption, Implementation, OwnKey, Slot, TunnelsConfig};
use super::{kernel, process};
use crate::KernelError;

/// Why a host cannot join encrypted networks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unable {
    #[error("its kernel has neither WireGuard nor TUN devices (/dev/net/tun)")]
    NoDevice,
    /// The host has no IPv6, which tunnel addresses require.
    #[error("its kernel has no IPv6, which tunnels need for their inner addresses")]
    NoIpv6,
    #[error("its kernel has no WireGuard, and {program} is missing")]
    NoProgram {
        /// The path where the binary was expected.
        program: String,
    },
    #[error("its kernel has no WireGuard, and its configuration disables the user-space fallback")]
    NotByKernel,
}

/// The tunnels could not be reconciled.
#[derive(Debug, thiserror::Error)]
pub enum TunnelFailure {
    #[error("this host cannot join encrypted networks: {0}")]
    Unable(#[from] Unable),
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("the link {link} exists but is not a tunnel of this host; remove or rename it")]
    Foreign { link: String },
}

/// The tunnels of a host.
#[derive(Debug)]
pub struct Tunnels {
    config: TunnelsConfig,
    /// Prefix of interface names, shared with overlay networks.
    prefix: String,
    /// Holds the control sockets of the tunnel processes.
    directory: PathBuf,
    host: File,
    peers: Mutex<BTreeMap<Slot, Vec<PeerState>>>,
    /// Locked during changes. Tracks the last configured peer endpoints of each in-kernel interface, and whether
    /// previous tunnels are known to be cleaned up.
    work: tokio::sync::Mutex<Work>,
}

#[derive(Debug, Default)]
struct Work {
    configured_endpoints: BTreeMap<Slot, BTreeMap<PublicKey, Peer>>,
    applied: Option<Encryption>,
    greeter: Greeter,
    none_left: bool,
}

impl Tunnels {
    /// Manages the tunnels in the calling thread's network namespace. Makes no netlink calls before [`Tunnels::set`].
    /// The directory is created on demand and must not survive a reboot.
    ///
    /// # Errors
    /// Fails if the namespace cannot be opened.
    pub fn open(config: TunnelsConfig, prefix: &str, directory: PathBuf) -> std::io::Result<Self> {
        let host = File::open("/proc/thread-self/ns/net")?;
        Ok(Self {
            config,
            prefix: prefix.to_owned(),
            directory,
            host,
            peers: Mutex::default(),
            work: tokio::sync::Mutex::default(),
        })
    }

    /// Selects the WireGuard implementation for this host.
    ///
    /// # Errors
    /// Fails if none is usable.
    pub async fn implementation(&self) -> Result<Implementation, Unable> {
        if !std::path::Path::new("/proc/sys/net/ipv6").is_dir() {
            return Err(Unable::NoIpv6);
        }
        let chosen = self.config.implementation;
        if chosen != Some(Implementation::UserSpace) && kernel::has_wireguard(&self.host) {
            return Ok(Implementation::Kernel);
        }
        if chosen == Some(Implementation::Kernel) {
            return Err(Unable::NotByKernel);
        }
        if !std::path::Path::new("/dev/net/tun").exists() {
            return Err(Unable::NoDevice);
        }
        if !self.config.program.is_file() {
            return Err(Unable::NoProgram { program: self.config.program.display().to_string() });
        }
        Ok(Implementation::UserSpace)
    }

    /// The port that a slot's interface listens on.
    #[must_use]
    pub const fn port(&self, slot: Slot) -> u16 {
        slot.port(self.config.port)
    }

    /// The last observed state of the peers, by interface.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<Slot, Vec<PeerState>> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Slot, Vec<PeerState>>> {
        self.peers.lock()
    }

    /// Reconciles the tunnels; `None` removes them all. Idempotent; returns whether anything changed.
    ///
    /// # Errors
    /// Stops at the first failure. The caller should retry.
    pub async fn set(&self, desired: Option<&Encryption>) -> Result<bool, TunnelFailure> {
        let mut work = self.work.lock().await;
        work.applied = desired.cloned();
        match desired {
            Some(desired) => self.apply(&mut work, desired).await,
            None => self.remove_all(&mut work).await,
        }
    }

    /// Drops the sessions with a peer that has lost its own. If it has a keepalive, a handshake follows at once.
    ///
    /// # Errors
    /// See [`Self::set`], whose next call adds the peer again.
    pub async fn reset(&self, peer: PublicKey) -> Result<(), TunnelFailure> {
        let mut work = self.work.lock().await;
        let Some(desired) = work.applied.clone() else { return Ok(()) };
        let mut without = desired.clone();
        without.peers.retain(|other| other.public_key != peer);
        self.apply(&mut work, &without).await?;
        self.apply(&mut work, &desired).await.map(drop)
    }

    async fn apply(&self, work: &mut Work, desired: &Encryption) -> Result<bool, TunnelFailure> {
        work.none_left = false;
        let mut changed = false;
        let implementation = self.implementation().await?;
        for key in &desired.keys {
            changed |= self.make(work, implementation, key, desired).await?;
        }
        if let Some(key) = desired.keys.first() {
            let from = key.private_key.public().address();
            changed |= kernel::route_through(&self.host, &key.slot.link(&self.prefix), from)?;
            let peers = self.lock().get(&key.slot).cloned().unwrap_or_default();
            work.greeter.greet(&self.host, key.private_key.public(), &peers);
        }
        let unused = |slot: &Slot| !desired.keys.iter().any(|key| key.slot == *slot);
        for slot in Slot::BOTH.into_iter().filter(unused) {
            changed |= self.remove(work, slot).await?;
        }
        Ok(changed)
    }

    async fn make(
        &self,
        work: &mut Work,
        implementation: Implementation,
        key: &OwnKey,
        desired: &Encryption,
    ) -> Result<bool, TunnelFailure> {
        let name = key.slot.link(&self.prefix);
        let settings = Settings {
            private_key: key.private_key.clone(),
            port: self.port(key.slot),
            mtu: desired.mtu,
            peers: desired.peers.iter().cloned().collect(),
        };
        let mut changed = false;
        let mut link = kernel::link(&self.host, &name)?;
        // The host's kernel or configuration changed.
        if link.as_ref().is_some_and(|link| link.is_kernels != (implementation == Implementation::Kernel)) {
            self.remove(work, key.slot).await?;
            changed = true;
            link = None;
        }
        let peers = match implementation {
            Implementation::Kernel => {
                if link.is_none() {
                    kernel::make(&self.host, &name)?;
                    work.configured_endpoints.remove(&key.slot);
                    changed = true;
                }
                let message = work.configured_endpoints.entry(key.slot).or_default();
                let (peers, is_new) = kernel::set(&self.host, &name, &settings, message)?;
                *message = settings.peers.iter().map(|peer| (peer.public_key, peer.clone())).collect();
                changed |= is_new;
                peers
            }
            Implementation::UserSpace => {
                let had = self.lock().get(&key.slot).map(Vec::len);
                let (state, started) = self.configure_process(&name, &settings).await?;
                changed |= started || had != Some(state.peers.len());
                state.peers
            }
        };
        self.lock().insert(key.slot, peers);
        let link = kernel::link(&self.host, &name)?.ok_or(TunnelFailure::Foreign { link: name.clone() })?;
        let address = key.private_key.public().address();
        changed |= kernel::prepare(&self.host, &name, &link, desired.mtu, address)?;
        Ok(changed)
    }

    /// Configures the tunnel process, replacing it if it does not respond or has a different key.
    async fn configure_process(
        &self,
        name: &str,
        settings: &Settings,
    ) -> Result<(stack_tunnel::protocol::State, bool), ProcessError> {
        let (program, directory) = (&self.config.program, &self.directory);
        match process::set(&self.host, program, directory, name, settings).await {
            Err(ProcessError::Refused { reason, .. }) => {
                tracing::warn!(interface = name, reason, "restarting a tunnel");
                process::stop(directory, name).await?;
                process::set(&self.host, program, directory, name, settings).await
            }
            reported => reported,
        }
    }

    async fn remove(&self, work: &mut Work, slot: Slot) -> Result<bool, TunnelFailure> {
        let name = slot.link(&self.prefix);
        work.configured_endpoints.remove(&slot);
        self.lock().remove(&slot);
        process::stop(&self.directory, &name).await?;
        let Some(link) = kernel::link(&self.host, &name)? else { return Ok(false) };
        if link.is_kernels {
            kernel::remove(&self.host, &name)?;
        }
        Ok(true)
    }

    async fn remove_all(&self, work: &mut Work) -> Result<bool, TunnelFailure> {
        if work.none_left {
            return Ok(false);
        }
        let mut changed = false;
        for slot in Slot::BOTH {
            changed |= self.remove(work, slot).await?;
        }
        kernel::forget(&self.host)?;
        (work.none_left, work.greeter) = (true, Greeter::default());
        Ok(changed)
    }
}
