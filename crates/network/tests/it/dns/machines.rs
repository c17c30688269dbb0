//! Network namespaces as hosts, with upstream DNS servers and clients.
#![expect(clippy::unwrap_used, clippy::expect_used, reason = "only tests call these; what fails here fails the test")]

use std::collections::HashMap;
use std::fs::File;
use std::future::Future;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use ipnet::Ipv4Net;
use stack_netlink::{NewLink, Rtnetlink};
use stack_network::dns::{Directory, NAME_SERVER, NameServers, NameServersConfig};

use crate::namespace;

/// Timeout for operations that should be instant.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// A network namespace. It is destroyed with its last socket and handle.
pub struct Machine {
    pub netns: File,
}

impl Machine {
    /// Creates a namespace with its loopback interface up.
    pub async fn new() -> Self {
        let machine = Self { netns: namespace::make() };
        machine.route().set_up("lo").unwrap();
        machine
    }

    fn route(&self) -> Rtnetlink {
        Rtnetlink::open_in(&self.netns).unwrap()
    }

    /// Runs `work` on a thread inside the namespace, without blocking the test's runtime.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let netns = self.netns.try_clone().unwrap();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            namespace::enter(&netns);
            let _ = sender.send(work());
        });
        receiver.await.expect("the thread in the namespace panicked")
    }

    /// Creates a link to another machine.
    pub async fn link(&self, own: Ipv4Addr, other: &Self, theirs: Ipv4Addr) {
        let connection = self.route();
        connection.make_link(&NewLink::veth("up0", "up0", &other.netns)).unwrap();
        for (machine, address) in [(self, own), (other, theirs)] {
            let connection = machine.route();
            let index = connection.index_of("up0").unwrap();
            connection.add_address(index, Ipv4Net::new_assert(address, 24)).unwrap();
            connection.set_up("up0").unwrap();
        }
    }

    /// Queries the DNS server over UDP.
    pub async fn ask(&self, name: &str, record_type: RecordType) -> Message {
        let query = query(name, record_type, None);
        self.run(move || exchange(&query)).await
    }

    /// The sorted addresses of a name.
    pub async fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let mut addresses: Vec<IpAddr> = Vec::new();
        for record_type in [RecordType::A, RecordType::AAAA] {
            addresses.extend(self.ask(name, record_type).await.answers.iter().filter_map(address));
        }
        addresses.sort();
        addresses
    }

    /// Runs busybox `nslookup` against the DNS server and returns its output.
    pub async fn nslookup(&self, arguments: &[&str]) -> String {
        let arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        self.run(move || {
            let output = stack_testenv::command("busybox")
                .arg("nslookup")
                .args(arguments)
                .arg(NAME_SERVER.to_string())
                .output()
                .expect("busybox is installed");
            String::from_utf8_lossy(&output.stdout).into_owned()
        })
        .await
    }
}

pub fn address(record: &Record) -> Option<IpAddr> {
    match &record.data {
        RData::A(address) => Some(IpAddr::V4((*address).into())),
        RData::AAAA(address) => Some(IpAddr::V6((*address).into())),
        _ => None,
    }
}

/// Builds a query, optionally with EDNS.
pub fn query(name: &str, record_type: RecordType, largest: Option<u16>) -> Message {
    let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.queries.push(Query::query(Name::from_ascii(name).unwrap(), record_type));
    if let Some(largest) = largest {
        let mut edns = Edns::new();
        edns.set_max_payload(largest);
        message.edns = Some(edns);
    }
    message
}

/// Queries 127.0.0.11 over UDP, from the calling thread's namespace.
pub fn exchange(query: &Message) -> Message {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    socket.connect((NAME_SERVER, 53)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send(&query.to_vec().unwrap()).unwrap();
    let mut buffer = [0; 65535];
    let length = socket.recv(&mut buffer).expect("an answer over UDP");
    let response = Message::from_vec(&buffer[..length]).unwrap();
    assert_eq!(response.metadata.id, query.metadata.id);
    response
}

/// Sends several queries to 127.0.0.11 over one TCP connection.
pub fn converse(queries: &[Message]) -> Vec<Message> {
    let mut stream = TcpStream::connect((NAME_SERVER, 53)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    for query in queries {
        write_frame(&mut stream, &query.to_vec().unwrap()).unwrap();
    }
    queries.iter().map(|_| Message::from_vec(&read_frame(&mut stream).expect("an answer over TCP")).unwrap()).collect()
}

pub fn write_frame(stream: &mut TcpStream, bytes: &[u8]) -> std::io::Result<()> {
    stream.write_all(&u16::try_from(bytes.len()).unwrap().to_be_bytes())?;
    stream.write_all(bytes)
}

pub fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut prefix = [0; 2];
    stream.read_exact(&mut prefix)?;
    let mut bytes = vec![0; usize::from(u16::from_be_bytes(prefix))];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// The behaviour of a mock upstream server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    /// Responds normally.
    Good,
    /// Responds with an error.
    Failing,
    /// Never responds.
    Silent,
    /// Does not support EDNS.
    Old,
    /// Sends a spoofed response with a wrong id before the real one.
    Noisy,
}

/// A mock upstream server. It resolves `www.example.org` (its own address), `big.example.org` (a long TXT record) and
/// `slow.example.org` (after `open_gate`). No other names exist.
pub struct World {
    asked: Arc<Mutex<HashMap<String, usize>>>,
    over_tcp: Arc<AtomicUsize>,
    gate: Arc<(Mutex<bool>, std::sync::Condvar)>,
}

impl World {
    pub async fn start(machine: &Machine, address: Ipv4Addr, manner: Behaviour) -> Self {
        let at = SocketAddr::from((address, 53));
        let world = Self {
            asked: Arc::default(),
            over_tcp: Arc::default(),
            gate: Arc::new((Mutex::new(false), std::sync::Condvar::new())),
        };
        let (udp, tcp) = machine.run(move || (UdpSocket::bind(at).unwrap(), TcpListener::bind(at).unwrap())).await;
        let (asked, gate) = (Arc::clone(&world.asked), Arc::clone(&world.gate));
        let udp = Arc::new(udp);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((length, peer)) = udp.recv_from(&mut buffer) {
                let query = Message::from_vec(&buffer[..length]).unwrap();
                *asked.lock().unwrap().entry(name_of(&query)).or_default() += 1;
                let (udp, gate) = (Arc::clone(&udp), Arc::clone(&gate));
                std::thread::spawn(move || {
                    if name_of(&query) == "slow.example.org." {
                        let open = gate.0.lock().unwrap();
                        let _ = gate.1.wait_timeout_while(open, TIMEOUT, |open| !*open).unwrap();
                    }
                    for bytes in answers(&query, manner, address, 512) {
                        let _ = udp.send_to(&bytes, peer);
                    }
                });
            }
        });
        let over_tcp = Arc::clone(&world.over_tcp);
        std::thread::spawn(move || {
            for stream in tcp.incoming() {
                let Ok(mut stream) = stream else { return };
                over_tcp.fetch_add(1, Ordering::SeqCst);
                while let Ok(bytes) = read_frame(&mut stream) {
                    let query = Message::from_vec(&bytes).unwrap();
                    for bytes in answers(&query, manner, address, 65535) {
                        let _ = write_frame(&mut stream, &bytes);
                    }
                }
            }
        });
        world
    }

    /// The number of UDP queries received for a name.
    pub fn asked_for(&self, name: &str) -> usize {
        self.asked.lock().unwrap().get(name).copied().unwrap_or(0)
    }

    /// The number of TCP connections received.
    pub fn over_tcp(&self) -> usize {
        self.over_tcp.load(Ordering::SeqCst)
    }

    /// Releases the responses to slow queries.
    pub fn open_gate(&self) {
        *self.gate.0.lock().unwrap() = true;
        self.gate.1.notify_all();
    }
}

fn name_of(query: &Message) -> String {
    query.queries[0].name.to_ascii().to_lowercase()
}

/// The SOA record that sets the negative caching TTL.
fn authority() -> Record {
    let zone = Name::from_ascii("example.org.").unwrap();
    let data = SOA::new(zone.clone(), zone.clone(), 1, 60, 60, 60, 60);
    Record::from_rdata(zone, 60, RData::SOA(data))
}

fn answers(query: &Message, manner: Behaviour, own: Ipv4Addr, limit: usize) -> Vec<Vec<u8>> {
    let mut response = Message::new(query.metadata.id, MessageType::Response, OpCode::Query);
    response.metadata.recursion_available = true;
    response.queries = query.queries.clone();
    let name = query.queries[0].name.clone();
    match (manner, name_of(query).as_str(), query.queries[0].query_type) {
        (Behaviour::Silent, ..) => return Vec::new(),
        (Behaviour::Failing, ..) => response.metadata.response_code = ResponseCode::ServFail,
        (Behaviour::Old, ..) if query.edns.is_some() => response.metadata.response_code = ResponseCode::FormErr,
        (_, "www.example.org." | "slow.example.org.", RecordType::A) => {
            response.answers.push(Record::from_rdata(name, 60, RData::A(A::from(own))));
        }
        (_, "www.example.org.", _) => response.authorities.push(authority()),
        (_, "big.example.org.", RecordType::TXT) => {
            for part in 0..20 {
                let text = TXT::try_new(std::iter::once(format!("{part} {}", "x".repeat(200)).into_bytes())).unwrap();
                response.answers.push(Record::from_rdata(name.clone(), 60, RData::TXT(text)));
            }
        }
        _ => {
            response.metadata.response_code = ResponseCode::NXDomain;
            response.authorities.push(authority());
        }
    }
    let mut bytes = response.to_vec().unwrap();
    if bytes.len() > limit {
        bytes = response.truncate().to_vec().unwrap();
    }
    let mut sent = vec![bytes];
    if manner == Behaviour::Noisy {
        let mut forged = response.clone();
        forged.metadata.id = !query.metadata.id;
        forged.answers =
            vec![Record::from_rdata(query.queries[0].name.clone(), 60, RData::A(A::from(Ipv4Addr::new(6, 6, 6, 6))))];
        sent.insert(0, forged.to_vec().unwrap());
    }
    sent
}

/// DNS servers for a host with this resolv.conf.
pub fn name_servers(directory: &tempfile::TempDir, resolver_file: &str) -> NameServers {
    let host_file = directory.path().join("resolv.conf");
    std::fs::write(&host_file, resolver_file).unwrap();
    let config = NameServersConfig { host_file, ..NameServersConfig::default() };
    NameServers::new(config, Arc::new(Directory::new()))
}

/// Runs a test in its own runtime, on a thread in a host's namespace.
pub fn on_a_host<F: Future<Output = ()>>(test: impl FnOnce(Machine) -> F + Send) {
    std::thread::scope(|scope| {
        let runner = scope.spawn(|| {
            let setup = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let host = setup.block_on(Machine::new());
            namespace::enter(&host.netns);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(test(host));
        });
        if let Err(panic) = runner.join() {
            std::panic::resume_unwind(panic);
        }
    });
}
