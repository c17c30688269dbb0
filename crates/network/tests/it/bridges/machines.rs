//! Network namespaces as hosts, with test servers and clients.
#![expect(clippy::unwrap_used, reason = "only tests call these; what fails here fails the test")]

use std::fs::File;
use std::future::Future;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use ipnet::{Ipv4Net, Ipv6Net};
use stack_netlink::{NewLink, Route, Rtnetlink};
use stack_network::{Attachment, NetworkConfig, NetworkEndpoint, NetworkRequest, Networks, PortBinding};

use crate::namespace;

/// The addresses of the host and of the outside machine on their shared link.
pub const HOST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
pub const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// Timeout for operations that should be instant.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a response that should not arrive.
const SILENCE: Duration = Duration::from_millis(700);

/// A network namespace. It is destroyed with its last socket and handle.
pub struct Machine {
    pub netns: File,
}

impl Machine {
    pub fn new() -> Self {
        Self { netns: namespace::make() }
    }

    /// Runs `work` on a thread inside the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        namespace::run(&self.netns, work)
    }

    /// Starts a server that sends its name and the client's address on each connection, and then echoes.
    pub fn serve(&self, name: &str, port: u16) {
        let listener = self.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))).unwrap();
        respond(listener, name);
    }

    /// Like `serve`, over IPv6.
    pub fn serve6(&self, name: &str, port: u16) {
        let listener = self.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))).unwrap();
        respond(listener, name);
    }

    /// Like `serve`, over UDP, with one response per packet.
    pub fn serve_udp(&self, name: &str, port: u16) {
        self.respond_on(self.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))).unwrap(), name);
    }

    /// Like `serve_udp`, over IPv6.
    pub fn serve_udp6(&self, name: &str, port: u16) {
        self.respond_on(self.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))).unwrap(), name);
    }

    fn respond_on(&self, socket: UdpSocket, name: &str) {
        let name = name.to_owned();
        std::thread::spawn(move || {
            let mut buffer = [0; 64];
            while let Ok((_, peer)) = socket.recv_from(&mut buffer) {
                if socket.send_to(format!("{name} {}", peer.ip().to_canonical()).as_bytes(), peer).is_err() {
                    return;
                }
            }
        });
    }

    /// Connects and returns the server's name and the client address that it saw.
    pub fn ask(&self, address: IpAddr, port: u16) -> io::Result<(String, String)> {
        self.connect(address, port, TIMEOUT).map(|(response, _)| response)
    }

    /// Like `ask`, but also returns the open connection.
    pub fn open(&self, address: IpAddr, port: u16) -> io::Result<((String, String), TcpStream)> {
        self.connect(address, port, TIMEOUT)
    }

    /// Whether the connection attempt fails.
    pub fn is_rejected(&self, address: IpAddr, port: u16) -> bool {
        self.connect(address, port, SILENCE).is_err()
    }

    fn connect(&self, address: IpAddr, port: u16, timeout: Duration) -> io::Result<((String, String), TcpStream)> {
        self.run(|| {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, port), timeout)?;
            stream.set_read_timeout(Some(timeout))?;
            let mut line = Vec::new();
            let mut byte = [0];
            while stream.read(&mut byte)? == 1 && byte != *b"\n" {
                line.push(byte[0]);
            }
            Ok((split(&String::from_utf8_lossy(&line)), stream))
        })
    }
}

fn respond(listener: TcpListener, name: &str) {
    let name = name.to_owned();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let name = name.clone();
            std::thread::spawn(move || {
                let peer = stream.peer_addr()?.ip().to_canonical();
                writeln!(stream, "{name} {peer}")?;
                let mut reader = stream.try_clone()?;
                io::copy(&mut reader, &mut stream)
            });
        }
    });
}

/// Sends a UDP request from an existing socket.
pub fn ask_udp(socket: &UdpSocket, address: IpAddr, port: u16) -> io::Result<(String, String)> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send_to(b"?", (address, port))?;
    let mut buffer = [0; 64];
    let length = socket.recv(&mut buffer)?;
    Ok(split(&String::from_utf8_lossy(&buffer[..length])))
}

/// Whether an open connection still carries data both ways.
pub fn still_echoes(stream: &mut TcpStream) -> bool {
    let mut response = [0; 5];
    stream.write_all(b"hello").is_ok() && stream.read_exact(&mut response).is_ok() && &response == b"hello"
}

fn split(text: &str) -> (String, String) {
    let (name, peer) = text.split_once(' ').unwrap_or((text, ""));
    (name.to_owned(), peer.to_owned())
}

/// Runs a test on a thread in a host's namespace, which is linked to an outside machine.
pub fn on_a_host<F: Future<Output = ()>>(test: impl FnOnce(Machine, Machine) -> F + Send) {
    let host = Machine::new();
    let outside = Machine::new();
    std::thread::scope(|scope| {
        let runner = scope.spawn(|| {
            namespace::enter(&host.netns);
            // Relays must run while the test blocks, so the worker threads enter the host's namespace too.
            let inside = host.netns.try_clone().unwrap();
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .on_thread_start(move || namespace::enter(&inside))
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                link(&host, &outside).await;
                test(host, outside).await;
            });
        });
        if let Err(panic) = runner.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

/// The corresponding IPv6 addresses.
pub const HOST6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
pub const OUTSIDE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);

/// Assigns IPv6 addresses to both ends of the link to the outside machine.
pub async fn link6(host: &Machine, outside: &Machine) {
    for (machine, address) in [(host, HOST6), (outside, OUTSIDE6)] {
        let connection = Rtnetlink::open_in(&machine.netns).unwrap();
        let index = connection.index_of("up0").unwrap();
        connection.add_address(index, Ipv6Net::new_assert(address, 64)).unwrap();
    }
}

async fn link(host: &Machine, outside: &Machine) {
    for (machine, address, other) in [(host, HOST, Some(&outside.netns)), (outside, OUTSIDE, None)] {
        let connection = Rtnetlink::open_in(&machine.netns).unwrap();
        connection.set_up("lo").unwrap();
        if let Some(netns) = other {
            connection.make_link(&NewLink::veth("up0", "up0", netns)).unwrap();
        }
        let index = connection.index_of("up0").unwrap();
        connection.add_address(index, Ipv4Net::new_assert(address, 24)).unwrap();
        connection.set_up("up0").unwrap();
    }
}

/// Gives the outside machine a route to the containers via the host, which real machines lack.
pub async fn route_past_published_ports(outside: &Machine) {
    let connection = Rtnetlink::open_in(&outside.netns).unwrap();
    connection.add_route(&Route::to(Ipv4Net::new_assert(Ipv4Addr::new(172, 30, 0, 0), 16)).by(HOST)).unwrap();
}

/// A machine's link names, except loopback and the outside link.
pub async fn links(machine: &Machine) -> Vec<String> {
    let connection = Rtnetlink::open_in(&machine.netns).unwrap();
    let links = connection.links().unwrap().into_iter();
    links.map(|link| link.name).filter(|name| !matches!(name.as_str(), "lo" | "up0")).collect()
}

pub async fn networks(root: &Path) -> Networks {
    Networks::open(root, NetworkConfig::default()).await.unwrap()
}

pub fn port(host_port: u16, shared: bool) -> PortBinding {
    PortBinding { host_port, container_port: 80, shared, ..PortBinding::default() }
}

pub fn request(names: &[&str], ports: &[PortBinding]) -> NetworkRequest {
    NetworkRequest {
        networks: names
            .iter()
            .map(|name| NetworkEndpoint { name: (*name).to_owned(), aliases: Vec::new(), ..NetworkEndpoint::default() })
            .collect(),
        ports: ports.to_vec(),
        held_only: false,
        between: Vec::new(),
        hostname: String::new(),
        name: String::new(),
    }
}

/// A container that serves its name on port 80.
pub async fn container(networks: &Networks, id: &str, names: &[&str], ports: &[PortBinding]) -> (Machine, Attachment) {
    for name in names {
        networks.create_network(name).await.unwrap();
    }
    let machine = Machine::new();
    let attachment = networks.attach(id, &machine.netns, &request(names, ports)).await.unwrap();
    machine.serve(id, 80);
    (machine, attachment)
}

/// The address of the first interface.
pub fn address(attachment: &Attachment) -> IpAddr {
    attachment.endpoints[0].addresses().next().unwrap()
}

/// Runs `nft` on a machine with `input` on stdin.
pub fn nft(machine: &Machine, arguments: &[&str], input: &str) -> String {
    machine.run(|| {
        let mut child = stack_testenv::command("nft")
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{}\n{input}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    })
}

/// Sets whether bridged packets pass through iptables and nftables, as they do with Docker.
pub fn set_bridge_filtering(on: bool) {
    // Without br_netfilter, both variants of a test are identical.
    let path = "/proc/sys/net/bridge/bridge-nf-call-iptables";
    if std::path::Path::new(path).exists() {
        std::fs::write(path, if on { "1" } else { "0" }).unwrap();
    }
}
