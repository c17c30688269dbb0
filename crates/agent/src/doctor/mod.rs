//! Checks of this host and its connectivity for `stack doctor`.
//!
//! All hosts simultaneously send probes to the overlay network port and listen for each other's. They capture the
//! packets with a raw socket, because the kernel owns the port and drops everything except VXLAN.

mod neighbours;
mod networks;
pub mod problems;
mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::join_all;
use nix::libc;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, sockopt};
use nix::sys::time::TimeVal;
use stack_api::error::full_text;
use stack_api::examination::{ExamineRequest, Finding, Heard, HostExamination, Reached, Verdict};
use stack_engine::Engine;
use stack_model::NodeId;
use stack_network::encryption::{Implementation, PeerState, Slot, Unable};
use stack_network::overlay::{DEFAULT_PORT, OVERHEAD_IPV4, OVERHEAD_IPV6, PROBE_MAGIC};

use crate::network::peers::Peers;
use crate::reconcile::networks::HostNetworks;
use crate::reconcile::now;
use crate::session::CloneAddress;

/// How much later than this host the other hosts may start probing.
const START_DELAY: Duration = Duration::from_millis(700);
/// Delay between probe rounds. A single lost packet does not imply a firewall.
const ROUND: Duration = Duration::from_millis(250);
const ROUNDS: u32 = 3;
/// How long to wait for packets in flight.
const LINGER: Duration = Duration::from_millis(700);
/// Connect timeout, after which a host counts as unreachable.
const CONNECT: Duration = Duration::from_secs(2);
/// Probe sizes in bytes, including the IP header: the IPv6 minimum, typical tunnel MTUs, Ethernet, and jumbo frames.
/// Sizes above the interface's MTU are not sent.
const SIZES: [u32; 9] = [1280, 1350, 1400, 1450, 1480, 1492, 1500, 4000, 9000];
/// The size of a probe's header: magic, nonce and sender.
const PROBE_HEADER: usize = 8 + 8 + 16;
const UDP_HEADER: u32 = 8;

/// The host being checked.
#[derive(Debug, Clone)]
pub struct DoctorContext {
    pub node: NodeId,
    pub cluster_id: String,
    /// Why the last scheduled backup of the cluster failed on this host.
    pub backup_failure: tokio::sync::watch::Receiver<Option<String>>,
    /// The engine's state directory.
    pub state_directory: PathBuf,
    /// The tunnels of encrypted networks.
    pub peers: Peers,
    /// A clone: another host with this host's identity.
    pub clone_address: CloneAddress,
}

/// Runs the checks on this host.
pub async fn examine(
    engine: &Engine,
    networks: &HostNetworks,
    context: &DoctorContext,
    request: ExamineRequest,
) -> HostExamination {
    let own = request.hosts.iter().find(|host| host.node == context.node);
    let is_controller = own.is_some_and(|own| own.is_controller);
    let others: Vec<_> = request.hosts.iter().filter(|host| host.node != context.node).cloned().collect();
    let (node, nonce) = (context.node, request.nonce);
    let reachable = || others.iter().filter(|host| !host.behind_nat);
    let data_port = own.and_then(|own| own.tunnel_port).unwrap_or(DEFAULT_PORT);
    let addresses: Vec<SocketAddr> =
        reachable().map(|host| SocketAddr::new(host.address.ip(), host.tunnel_port.unwrap_or(DEFAULT_PORT))).collect();
    let families = others.iter().map(|host| host.address.is_ipv6()).collect();
    let probing = stack_spawn::spawn_blocking(move || probe(node, nonce, &addresses, (families, data_port)));
    let connecting = join_all(reachable().filter(|host| is_controller || host.is_controller).map(async |host| {
        let failure = match tokio::time::timeout(CONNECT, tokio::net::TcpStream::connect(host.address)).await {
            Ok(Ok(_connected)) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_elapsed) => Some(format!("no response within {} s", CONNECT.as_secs())),
        };
        Reached { node: host.node, failure }
    }));
    let (directory, own_engine) = (context.state_directory.clone(), engine.clone());
    let looking = stack_spawn::spawn_blocking(move || {
        check_host(&directory)
            .into_iter()
            .chain(networks::check_firewall())
            .chain(space::largest(&own_engine, &directory))
            .collect::<Vec<_>>()
    });
    let daemons: BTreeMap<NodeId, SocketAddr> = others.iter().map(|host| (host.node, host.address)).collect();
    let on_networks = networks::examine(networks, node, &daemons);
    let (probed, reached, looked, on_networks) = tokio::join!(probing, connecting, looking, on_networks);
    let mut findings = looked.unwrap_or_default();
    findings.extend(on_networks);
    findings.extend(context.clone_address.get().map(check_clone));
    findings.extend(context.backup_failure.borrow().as_ref().map(|reason| {
        let text = format!("the last cluster backup failed: {reason}");
        Finding::of(
            "backup",
            Verdict::Failure,
            text,
            "check the `backup_` settings in stackd.toml; the backup is retried every minute",
        )
    }));
    findings.extend(check_engine(engine));
    let tunnels = context.peers.tunnels();
    findings.extend(check_tunnels(tunnels.implementation().await, &tunnels.peers()));
    findings.extend(context.peers.findings());
    let received = match probed.map_err(io::Error::other).and_then(|probed| probed) {
        Ok(received) => received,
        Err(error) => {
            let text = format!("the overlay networks cannot be checked: {error}");
            findings.push(Finding::of("network", Verdict::Failure, text, "run stackd as root, with all capabilities"));
            Vec::new()
        }
    };
    let overhead = if own.is_some_and(|own| own.address.is_ipv6()) { OVERHEAD_IPV6 } else { OVERHEAD_IPV4 };
    HostExamination { clock_milliseconds: now().0, findings, reached, heard: received, data_port, overhead }
}

/// Sends probes to all these hosts, and returns the probes received at `port`, over IPv6 or not.
fn probe(
    own: NodeId,
    nonce: u64,
    others: &[SocketAddr],
    (families, port): (BTreeSet<bool>, u16),
) -> io::Result<Vec<Heard>> {
    let mut listeners = Vec::new();
    for is_ipv6 in families {
        listeners.push((is_ipv6, listener(is_ipv6)?));
    }
    let rounds = ROUND * ROUNDS;
    let until = Instant::now() + START_DELAY + rounds + LINGER;
    std::thread::scope(|scope| {
        let listening: Vec<_> = listeners
            .iter()
            .map(|(is_ipv6, listener)| scope.spawn(move || listen(listener, *is_ipv6, (port, nonce), until)))
            .collect();
        std::thread::sleep(START_DELAY);
        for _round in 0..ROUNDS {
            for &other in others {
                if let Err(error) = send(own, nonce, other) {
                    // The failure shows up in the other host's report, since it receives nothing.
                    tracing::debug!(%other, %error, "cannot send packets");
                }
            }
            std::thread::sleep(ROUND);
        }
        let mut received: BTreeMap<NodeId, Heard> = BTreeMap::new();
        for listening in listening {
            let found = listening.join().map_err(|_panic| io::Error::other("a listener panicked"))??;
            for one in found {
                let entry = received.entry(one.node).or_insert_with(|| one.clone());
                entry.largest = entry.largest.max(one.largest);
                entry.largest_sent = entry.largest_sent.max(one.largest_sent);
            }
        }
        Ok(received.into_values().collect())
    })
}

/// A raw socket that receives a copy of every UDP packet that passes this host's firewall.
fn listener(is_ipv6: bool) -> io::Result<OwnedFd> {
    let family = if is_ipv6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let socket = socket::socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Udp)?;
    socket::setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(0, 100_000))?;
    // This socket also receives the host's other UDP packets, which can be many on a busy host.
    let _ = socket::setsockopt(&socket, sockopt::RcvBuf, &(4 * 1024 * 1024));
    Ok(socket)
}

fn listen(socket: &OwnedFd, is_ipv6: bool, run: (u16, u64), until: Instant) -> io::Result<Vec<Heard>> {
    let mut received: Vec<Heard> = Vec::new();
    let mut buffer = vec![0; 65_536];
    while Instant::now() < until {
        let length = match socket::recv(socket.as_raw_fd(), &mut buffer, socket::MsgFlags::empty()) {
            Ok(length) => length,
            Err(nix::errno::Errno::EAGAIN | nix::errno::Errno::EINTR) => continue,
            Err(error) => return Err(error.into()),
        };
        let packet = buffer.get(..length).unwrap_or_default();
        received.extend(read(packet, is_ipv6, run));
    }
    Ok(received)
}

/// Parses a packet if it is a probe of this run. An IPv4 raw socket includes the IP header; an IPv6 one does not.
fn read(packet: &[u8], is_ipv6: bool, (own_port, nonce): (u16, u64)) -> Option<Heard> {
    let (header, whole) =
        if is_ipv6 { (0, packet.len() + 40) } else { (usize::from(packet.first()? & 0x0F) * 4, packet.len()) };
    let udp = packet.get(header..)?;
    let port = u16::from_be_bytes(*udp.get(2..4)?.first_chunk::<2>()?);
    let body = udp.get(8..)?;
    let is_ours = port == own_port
        && body.starts_with(PROBE_MAGIC)
        && body.get(8..16)? == nonce.to_be_bytes()
        && body.len() >= PROBE_HEADER;
    if !is_ours {
        return None;
    }
    let node = NodeId::from_bits(u128::from_be_bytes(*body.get(16..32)?.first_chunk::<16>()?));
    let largest_sent =
        body.get(32..36).and_then(|bytes| bytes.first_chunk::<4>()).map(|bytes| u32::from_be_bytes(*bytes));
    let largest = u32::try_from(whole).ok()?;
    Some(Heard { node, largest, largest_sent: largest_sent.unwrap_or(largest) })
}

/// Sends one packet of each size, with fragmentation disabled.
fn send(own: NodeId, nonce: u64, to: SocketAddr) -> io::Result<()> {
    let anywhere = if to.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind(SocketAddr::new(anywhere, 0))?;
    disable_fragmentation(&socket, to.is_ipv6())?;
    let header = UDP_HEADER + if to.is_ipv4() { 20 } else { 40 };
    let packet = |size: u32, largest: u32| {
        let mut packet = Vec::from(PROBE_MAGIC);
        packet.extend(nonce.to_be_bytes());
        packet.extend(own.bits().to_be_bytes());
        packet.extend(largest.to_be_bytes());
        packet.resize(usize::try_from(size.saturating_sub(header)).unwrap_or(0).max(packet.len()), 0);
        packet
    };
    // Send the largest packet first, so that the others can report its size.
    let mut largest = 0;
    let mut outcome = Err(io::ErrorKind::InvalidInput.into());
    for size in SIZES.into_iter().rev() {
        match socket.send_to(&packet(size, largest.max(size)), to) {
            Ok(_) => {
                largest = largest.max(size);
                outcome = Ok(());
            }
            // The packet exceeds the interface's MTU.
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {}
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

/// Disables fragmentation and ignores the cached path MTU.
fn disable_fragmentation(socket: &UdpSocket, is_ipv6: bool) -> io::Result<()> {
    let (level, option, value) = if is_ipv6 {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE)
    } else {
        (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE)
    };
    let length = libc::socklen_t::try_from(size_of_val(&value)).map_err(io::Error::other)?;
    // SAFETY: the descriptor is open, and the value outlives the call.
    let set = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const value).cast(), length) };
    if set < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn check_clone(address: SocketAddr) -> Finding {
    let text = format!("the host at {address} was cloned from this host's disk, and the cluster rejects it");
    let remedy = "shut it down, or reset its identity: see docs/operate/hosts.md, \"Copied disks\"";
    Finding::of("identity", Verdict::Failure, text, remedy)
}

fn check_engine(engine: &Engine) -> Vec<Finding> {
    let reported = engine.warnings().into_iter().chain(engine.networks().warnings());
    let mut findings: Vec<Finding> =
        reported.map(|text| Finding::of("engine", Verdict::Warning, text, "see the stackd log for details")).collect();
    findings.extend(neighbours::check(engine.networks().link_prefix()));
    let users = engine.isolation().user_namespaces();
    if users.by_default && engine.isolation().user_namespaces_error().is_none() {
        let text = format!("enabled for containers, with {} host ids starting at {}", users.ids.count, users.ids.first);
        findings.push(Finding::fine("user namespaces", text));
    }
    let missing = stack_engine::cgroup::missing_limits(engine.hierarchies());
    findings.push(if missing.is_empty() {
        Finding::fine("cgroups", "memory, CPU and process limits can be set")
    } else {
        let text = format!("limits cannot be set for: {}", missing.join(", "));
        let remedy = "enable these controllers on the kernel command line (`cgroup_enable=…`) or in systemd";
        Finding::of("cgroups", Verdict::Warning, text, remedy)
    });
    findings
}

/// Pure. Checks whether the host can join encrypted networks, and whether its peers respond.
fn check_tunnels(
    implementation: Result<Implementation, Unable>,
    peers: &BTreeMap<Slot, Vec<PeerState>>,
) -> Vec<Finding> {
    let mut findings = vec![match implementation {
        Ok(Implementation::Kernel) => Finding::fine("encryption", "using the kernel's WireGuard"),
        Ok(Implementation::UserSpace) => Finding::fine(
            "encryption",
            "using user-space WireGuard, which is slower, because the kernel has no WireGuard module",
        ),
        Err(unable) => Finding::of(
            "encryption",
            Verdict::Warning,
            format!("this host cannot join encrypted networks: {unable}"),
            "use a kernel with WireGuard, or with TUN devices and IPv6",
        ),
    }];
    // Find peers that were contacted but never responded with any of their keys.
    let answered: BTreeSet<IpAddr> = peers
        .values()
        .flatten()
        .filter(|peer| peer.handshake_seconds.is_some())
        .filter_map(|peer| Some(peer.endpoint?.ip()))
        .collect();
    let silent = peers.values().flatten().filter(|peer| peer.sent > 0 && peer.handshake_seconds.is_none());
    let silent: BTreeSet<SocketAddr> = silent
        .filter_map(|peer| peer.endpoint)
        .filter(|endpoint| !endpoint.ip().is_loopback() && !answered.contains(&endpoint.ip()))
        .collect();
    findings.extend(silent.into_iter().map(|endpoint| {
        Finding::of(
            "encryption",
            Verdict::Failure,
            format!("{endpoint} does not respond: no encrypted network traffic passes between it and this host"),
            format!(
                "open UDP port {} and the adjacent port (`encryption.port`) between the two hosts",
                endpoint.port()
            ),
        )
    }));
    findings
}

/// The checks that do not need the engine.
fn check_host(state_directory: &Path) -> Vec<Finding> {
    vec![kernel(), disk(state_directory), clock(), files()]
}

/// The required kernel features, by module name.
const MODULES: [&str; 6] = ["overlay", "bridge", "veth", "nf_tables", "nf_conntrack", "vxlan"];

fn kernel() -> Finding {
    let release = nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned());
    let release = release.unwrap_or_default();
    let loaded = std::fs::read_to_string("/proc/modules").unwrap_or_default();
    let directory = Path::new("/lib/modules").join(&release);
    let read = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap_or_default();
    let (builtin, there) = (read("modules.builtin"), read("modules.dep"));
    let missing: Vec<&str> = MODULES.into_iter().filter(|name| !has_module(name, &loaded, &builtin, &there)).collect();
    if missing.is_empty() {
        return Finding::fine("kernel", format!("Linux {release} is supported"));
    }
    // Without module lists, the kernel's built-in features are unknown.
    if builtin.is_empty() && there.is_empty() {
        return Finding::fine("kernel", format!("Linux {release}; its module list is unavailable"));
    }
    let text = format!("Linux {release} lacks {}", missing.join(", "));
    Finding::of(
        "kernel",
        Verdict::Failure,
        text,
        "install the kernel package with all modules, such as linux-image-amd64",
    )
}

fn has_module(name: &str, loaded: &str, builtin: &str, there: &str) -> bool {
    let is_file = |path: &str| {
        let file = path.rsplit('/').next().unwrap_or(path);
        let stem = file.split('.').next().unwrap_or(file);
        stem.replace('-', "_") == name
    };
    loaded.lines().any(|line| line.split(' ').next() == Some(name))
        || builtin.lines().any(is_file)
        || there.lines().any(|line| line.split(':').next().is_some_and(is_file))
        || Path::new("/sys/module").join(name).exists()
}

fn disk(directory: &Path) -> Finding {
    match crate::images::gc::used_percent(directory) {
        Ok(percent) => match crate::usage::disk::fullest(directory).filter(|usage| Path::new(&usage.path) != directory)
        {
            Some(usage) => check_disk_usage(usage.percent, Path::new(&usage.path)),
            None => check_disk_usage(percent, directory),
        },
        Err(error) => {
            let text = format!("cannot inspect {}: {error}", directory.display());
            Finding::of("disk", Verdict::Failure, text, "check that it is mounted")
        }
    }
}

fn check_disk_usage(percent: u8, directory: &Path) -> Finding {
    let text = format!("the disk of {} is {percent} % full", directory.display());
    let remedy = "free disk space: `stack image rm`, `docker system prune`, old volumes";
    match percent {
        0..=85 => Finding::fine("disk", text),
        86..=95 => Finding::of("disk", Verdict::Warning, text, remedy),
        _ => Finding::of("disk", Verdict::Failure, text, remedy),
    }
}

fn clock() -> Finding {
    // SAFETY: all fields are integers, for which zero is valid. With no mode set, the call changes nothing.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the structure outlives the call.
    let response = unsafe { libc::adjtimex(&raw mut state) };
    if response == libc::TIME_ERROR {
        let remedy = "run an NTP client such as systemd-timesyncd or chrony";
        return Finding::of("clock", Verdict::Warning, "the clock is not synchronized", remedy);
    }
    Finding::fine("clock", "the clock is synchronized")
}

fn files() -> Finding {
    use nix::sys::resource::{Resource, getrlimit};
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((soft, _)) if soft < 16_384 => {
            let tasks = crate::reconcile::room::max_tasks(soft);
            let text = format!("the open file limit of stackd is {soft}, enough for {tasks} tasks");
            Finding::of("open files", Verdict::Warning, text, "start it with a higher limit, as deploy/systemd does")
        }
        Ok((soft, _)) => Finding::fine("open files", format!("the open file limit of stackd is {soft}")),
        Err(error) => Finding::of("open files", Verdict::Warning, full_text(&error), "see the stackd log"),
    }
}

#[cfg(test)]
mod tests {
    use stack_network::encryption::PublicKey;

    use super::*;

    #[test]
    fn probes_are_captured_although_the_kernel_owns_the_port() {
        let (node, nonce) = (NodeId::from_bits(7), 0x1234);
        let received =
            probe(node, nonce, &[(Ipv4Addr::LOCALHOST, DEFAULT_PORT).into()], ([false].into(), DEFAULT_PORT))
                .expect("root");
        let [one] = &received[..] else { panic!("{received:?}") };
        assert_eq!((one.node, one.largest, one.largest_sent), (node, 9000, 9000));
    }

    #[test]
    fn unrelated_packets_are_ignored() {
        let mut packet = vec![0x45; 20];
        packet.extend([0, 1]);
        packet.extend(DEFAULT_PORT.to_be_bytes());
        packet.extend([0; 4]);
        packet.extend(PROBE_MAGIC);
        packet.extend(5_u64.to_be_bytes());
        packet.extend(9_u128.to_be_bytes());
        packet.extend(1500_u32.to_be_bytes());
        let node = NodeId::from_bits(9);
        assert_eq!(read(&packet, false, (DEFAULT_PORT, 5)), Some(Heard { node, largest: 64, largest_sent: 1500 }));
        assert_eq!(read(&packet[20..], true, (DEFAULT_PORT, 5)), Some(Heard { node, largest: 84, largest_sent: 1500 }));
        assert_eq!(read(&packet, false, (DEFAULT_PORT, 6)), None);
        for length in 0..packet.len() {
            // A truncated packet is either ignored or reports a smaller size.
            let cut = read(&packet[..length], false, (DEFAULT_PORT, 5));
            assert!(length >= 60 || cut.is_none(), "{length}");
        }
    }

    #[test]
    fn tunnel_peer_that_never_responded_is_reported() {
        let peer = |address: &str, number: u8, handshake_seconds, sent| PeerState {
            public_key: PublicKey::from_bytes([number; 32]),
            endpoint: Some(address.parse().expect("an address")),
            handshake_seconds,
            received: 0,
            sent,
        };
        let silent = vec![
            peer("192.0.2.2:4794", 1, None, 148),
            // Nothing was sent to the first. The second responds with its other key.
            peer("192.0.2.3:4794", 2, None, 0),
            peer("192.0.2.4:4794", 3, None, 148),
            peer("192.0.2.4:4795", 4, Some(900), 9000),
        ];
        let findings = check_tunnels(Ok(Implementation::UserSpace), &BTreeMap::from([(Slot::First, silent)]));
        assert_eq!(findings.len(), 2, "{findings:?}");
        assert_eq!((findings[0].verdict, findings[1].verdict), (Verdict::Fine, Verdict::Failure));
        assert!(findings[1].text.starts_with("192.0.2.2:4794 does not respond"), "{findings:?}");
        let unable = check_tunnels(Err(Unable::NoIpv6), &BTreeMap::new());
        assert_eq!(unable[0].verdict, Verdict::Warning);
    }

    #[test]
    fn modules_are_found_wherever_they_are() {
        let loaded = "overlay 1 0 - Live 0x0\n";
        let builtin = "kernel/net/bridge/bridge.ko\n";
        let there = "kernel/net/netfilter/nf-tables.ko.xz: kernel/net/nfnetlink.ko.xz\n";
        for name in ["overlay", "bridge", "nf_tables"] {
            assert!(has_module(name, loaded, builtin, there), "{name}");
        }
        assert!(!has_module("no_such_module", loaded, builtin, there));
    }

    #[test]
    fn disk_status_depends_on_usage() {
        let verdict = |percent| check_disk_usage(percent, Path::new("/var/lib/stack")).verdict;
        assert_eq!((verdict(85), verdict(86), verdict(96)), (Verdict::Fine, Verdict::Warning, Verdict::Failure));
    }
}
