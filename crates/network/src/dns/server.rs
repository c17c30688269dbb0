//! The DNS servers of this host's containers, listening in their network namespaces.
//!
//! Each container costs two sockets, two small tasks and one buffer. Local names are answered inline. Forwarded queries
//! run in a bounded number of tasks.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::DNSClass;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};

use super::client::{Client, Upstream};
use super::directory::Directory;
use super::exchange::QueryNamespace;
use super::forward::{self, Forwarder, Route};
use super::message::{self, ParsedQuery, Received, Reply, Transport};
use super::metrics::NameMetrics;
use super::sockets::{self, RedirectError, ServeError, Sockets};
use super::zone::LookupResult;

/// The maximum query size. Real queries are much smaller.
const MAX_QUERY_BYTES: usize = 4096;
/// Idle timeout for TCP connections.
const IDLE: Duration = Duration::from_secs(10);
/// After a daemon restart, how long to wait for the names of a running container's networks before answering queries
/// without them.
const PUBLISHED_BY: Duration = Duration::from_secs(10);
/// Delay after a socket error that no client caused.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Configuration of a host's DNS servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServersConfig {
    /// The host's resolv.conf. Reloaded when it changes.
    pub host_file: PathBuf,
    /// The TTL of local records, in seconds.
    pub time_to_live: u32,
    /// Maximum number of outstanding upstream queries per container.
    pub outstanding_per_container: usize,
    /// Maximum number of outstanding upstream queries across all containers.
    pub outstanding: usize,
    /// Maximum number of TCP connections per container.
    pub connections_per_container: usize,
    /// Maximum number of cached upstream responses.
    pub cache_entries: usize,
}

impl Default for NameServersConfig {
    fn default() -> Self {
        Self {
            host_file: PathBuf::from("/etc/resolv.conf"),
            time_to_live: 5,
            outstanding_per_container: 256,
            outstanding: 2048,
            connections_per_container: 64,
            cache_entries: 4096,
        }
    }
}

/// The DNS servers of this host's containers.
#[derive(Debug)]
pub struct NameServers {
    config: NameServersConfig,
    directory: Arc<Directory>,
    forwarder: Arc<Forwarder>,
    metrics: NameMetrics,
    served: Mutex<HashMap<String, Served>>,
}

/// A served container. Dropping it closes the sockets.
#[derive(Debug)]
struct Served {
    container: Arc<Container>,
    tasks: [AbortHandle; 2],
}

impl Drop for Served {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// State shared by a container's UDP and TCP tasks.
#[derive(Debug)]
struct Container {
    directory: Arc<Directory>,
    forwarder: Arc<Forwarder>,
    metrics: NameMetrics,
    time_to_live: u32,
    netns: Arc<File>,
    asker: RwLock<Arc<ClientRoute>>,
    turn: AtomicUsize,
    outstanding: Arc<Semaphore>,
}

/// A client and the route to its upstream servers.
#[derive(Debug)]
struct ClientRoute {
    client: Client,
    /// `None` if the client uses the host's current nameservers or has no upstream.
    route: Option<Route>,
}

impl ClientRoute {
    fn new(client: Client, netns: &Arc<File>) -> Arc<Self> {
        let route = match &client.upstream {
            Upstream::Servers(servers) => Some(Route {
                place: QueryNamespace::Namespace(Arc::clone(netns)),
                servers: forward::addresses(servers),
                scope: forward::new_scope(),
            }),
            Upstream::Host | Upstream::Disabled => None,
        };
        Arc::new(Self { client, route })
    }
}

/// How to handle a packet.
enum Decision {
    Nothing,
    Answer(Vec<u8>),
    Forward(Box<ParsedQuery>, Route, OwnedSemaphorePermit),
}

impl NameServers {
    /// Creates an instance without containers that resolves names from `directory`.
    #[must_use]
    pub fn new(config: NameServersConfig, directory: Arc<Directory>) -> Self {
        let metrics = NameMetrics::default();
        let forwarder =
            Forwarder::new(config.host_file.clone(), config.cache_entries, config.outstanding, metrics.clone());
        Self { config, directory, forwarder: Arc::new(forwarder), metrics, served: Mutex::default() }
    }

    #[must_use]
    pub fn metrics(&self) -> &NameMetrics {
        &self.metrics
    }

    #[must_use]
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Served>> {
        self.served.lock()
    }

    /// Serves a container at 127.0.0.11:53 in its network namespace, whose loopback interface must be up. Replaces any
    /// existing server, e.g. that of a previous `stackd`.
    ///
    /// # Errors
    /// On a kernel error, the existing server stays in place.
    pub async fn serve(&self, id: &str, netns: &File, client: Client) -> Result<(), ServeError> {
        let open = |source| ServeError::Open { id: id.to_owned(), source };
        let sockets = Sockets::open(netns).map_err(open)?;
        self.serve_on(id, netns, client, sockets).await
    }

    /// Serves a container on sockets that are already open.
    pub async fn serve_on(&self, id: &str, netns: &File, client: Client, sockets: Sockets) -> Result<(), ServeError> {
        self.begin(id, netns, client, sockets, Duration::ZERO)
    }

    /// Resumes serving a container after a `stackd` restart, on sockets that another process kept open. Queries wait in
    /// the socket buffers until the names of the container's networks are published again, so that clients do not get
    /// NXDOMAIN while `stackd` starts.
    pub async fn resume(&self, id: &str, netns: &File, client: Client, sockets: Sockets) -> Result<(), ServeError> {
        self.begin(id, netns, client, sockets, PUBLISHED_BY)
    }

    fn begin(
        &self,
        id: &str,
        netns: &File,
        client: Client,
        sockets: Sockets,
        timeout: Duration,
    ) -> Result<(), ServeError> {
        let asking = Arc::new(client.clone());
        let register = |source| ServeError::Register { id: id.to_owned(), source };
        let netns = Arc::new(netns.try_clone().map_err(register)?);
        sockets::redirect(&netns, &sockets)
            .map_err(|source: RedirectError| ServeError::Rules { id: id.to_owned(), source })?;
        let (udp, tcp) = sockets.into_parts();
        let udp = UdpSocket::from_std(udp).map_err(register)?;
        let tcp = TcpListener::from_std(tcp).map_err(register)?;
        let container = Arc::new(Container {
            directory: Arc::clone(&self.directory),
            forwarder: Arc::clone(&self.forwarder),
            metrics: self.metrics.clone(),
            time_to_live: self.config.time_to_live,
            asker: RwLock::new(ClientRoute::new(client, &netns)),
            netns,
            turn: AtomicUsize::new(usize::from(rand::random::<u16>())),
            outstanding: Arc::new(Semaphore::new(self.config.outstanding_per_container)),
        });
        let max = self.config.connections_per_container;
        let [by_udp, by_tcp] = [Arc::clone(&container), Arc::clone(&container)];
        let [first, second] = [Arc::clone(&asking), asking];
        let tasks = [
            stack_spawn::spawn(async move {
                by_udp.wait_for_names(&first, timeout).await;
                serve_udp(by_udp, Arc::new(udp)).await;
            })
            .abort_handle(),
            stack_spawn::spawn(async move {
                by_tcp.wait_for_names(&second, timeout).await;
                serve_tcp(by_tcp, tcp, max).await;
            })
            .abort_handle(),
        ];
        let mut served = self.lock();
        served.insert(id.to_owned(), Served { container, tasks });
        self.metrics.containers.set(i64::try_from(served.len()).unwrap_or(i64::MAX));
        Ok(())
    }

    /// Updates a container's client settings, e.g. when it joins a network. Returns whether the container is served.
    pub fn update(&self, id: &str, client: Client) -> bool {
        let served = self.lock();
        let Some(served) = served.get(id) else { return false };
        let asker = ClientRoute::new(client, &served.container.netns);
        *served.container.asker.write() = asker;
        true
    }

    /// Stops serving a container and closes its sockets, which would keep its network namespace alive. Idempotent.
    pub fn stop(&self, id: &str) {
        let mut served = self.lock();
        served.remove(id);
        self.metrics.containers.set(i64::try_from(served.len()).unwrap_or(i64::MAX));
    }

    /// The served containers, in no particular order.
    #[must_use]
    pub fn served(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }
}

impl Container {
    async fn wait_for_names(&self, client: &Client, timeout: Duration) {
        if !timeout.is_zero() {
            // On timeout, assume that the names are gone.
            let _ = tokio::time::timeout(timeout, self.directory.wait_until_known(client)).await;
        }
    }

    fn decide(&self, bytes: &[u8], transport: Transport) -> Decision {
        let asked = match message::read(bytes) {
            Received::Query(asked) => asked,
            Received::Rejected(response) => {
                self.metrics.malformed.inc();
                return Decision::Answer(response);
            }
            Received::Silence => {
                self.metrics.malformed.inc();
                return Decision::Nothing;
            }
        };
        self.metrics.queries.inc();
        let asker = Arc::clone(&self.asker.read());
        let reply = match self.find(&asker.client, &asked) {
            LookupResult::Records(data) => Reply::found(&asked, data, self.time_to_live),
            LookupResult::NoSuchName => Reply::absent(),
            LookupResult::Elsewhere => {
                let route = match (&asker.route, &asker.client.upstream) {
                    (Some(route), _) => route.clone(),
                    (None, Upstream::Disabled) => {
                        self.metrics.answers.inc();
                        return Decision::Answer(self.write(&asked, &Reply::absent(), transport));
                    }
                    (None, Upstream::Host | Upstream::Servers(_)) => self.forwarder.host_route(),
                };
                if let Some(reply) = self.forwarder.cached(&route, &asked) {
                    return Decision::Answer(self.write(&asked, &reply, transport));
                }
                let Ok(permit) = Arc::clone(&self.outstanding).try_acquire_owned() else {
                    self.metrics.refused.inc();
                    let rejection = Reply::empty(ResponseCode::ServFail);
                    return Decision::Answer(self.write(&asked, &rejection, transport));
                };
                return Decision::Forward(asked, route, permit);
            }
        };
        self.metrics.answers.inc();
        Decision::Answer(self.write(&asked, &reply, transport))
    }

    fn find(&self, client: &Client, asked: &ParsedQuery) -> LookupResult {
        match (&asked.key, asked.class) {
            (Some(key), DNSClass::IN | DNSClass::ANY) => {
                let turn = self.turn.fetch_add(1, Ordering::Relaxed);
                self.directory.snapshot().find(client, key, asked.kind(), turn)
            }
            _ => LookupResult::Elsewhere,
        }
    }

    fn write(&self, asked: &ParsedQuery, reply: &Reply, transport: Transport) -> Vec<u8> {
        let written = message::write(asked, reply, transport);
        if written.truncated {
            self.metrics.truncated.inc();
        }
        written.bytes
    }

    async fn forward(&self, asked: &ParsedQuery, route: &Route, transport: Transport) -> Vec<u8> {
        let reply = self.forwarder.forward(route, asked).await;
        self.write(asked, &reply, transport)
    }
}

async fn serve_udp(container: Arc<Container>, socket: Arc<UdpSocket>) {
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    let mut waiting = JoinSet::new();
    loop {
        let (length, peer) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "DNS server socket failed");
                tokio::time::sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        while waiting.try_join_next().is_some() {}
        match container.decide(buffer.get(..length).unwrap_or_default(), Transport::Udp) {
            Decision::Nothing => {}
            Decision::Answer(bytes) => {
                // If the response is lost, the client retries.
                let _ = socket.send_to(&bytes, peer).await;
            }
            Decision::Forward(asked, route, permit) => {
                let (container, socket) = (Arc::clone(&container), Arc::clone(&socket));
                waiting.spawn(async move {
                    let bytes = container.forward(&asked, &route, Transport::Udp).await;
                    drop(permit);
                    let _ = socket.send_to(&bytes, peer).await;
                });
            }
        }
    }
}

async fn serve_tcp(container: Arc<Container>, listener: TcpListener, max: usize) {
    let permits = Arc::new(Semaphore::new(max));
    let mut connections = JoinSet::new();
    loop {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "DNS server could not accept a connection");
                tokio::time::sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let container = Arc::clone(&container);
        connections.spawn(async move {
            if let Err(error) = serve_connection(&container, stream).await {
                tracing::trace!(%error, "DNS connection ended");
            }
            drop(permit);
        });
    }
}

/// Answers queries in order until the client closes the connection.
async fn serve_connection(container: &Container, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    loop {
        let question = tokio::time::timeout(IDLE, receive(&mut stream)).await.map_err(timed_out)??;
        let Some(question) = question else { return Ok(()) };
        let response = match container.decide(&question, Transport::Tcp) {
            Decision::Nothing => return Ok(()),
            Decision::Answer(bytes) => bytes,
            Decision::Forward(asked, route, _permit) => container.forward(&asked, &route, Transport::Tcp).await,
        };
        // The response was already limited to the maximum TCP size.
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        let mut frame = Vec::with_capacity(2 + response.len());
        frame.extend(length.to_be_bytes());
        frame.extend(response);
        tokio::time::timeout(IDLE, stream.write_all(&frame)).await.map_err(timed_out)??;
    }
}

/// Reads one query. Returns `None` at EOF.
async fn receive(stream: &mut TcpStream) -> io::Result<Option<Vec<u8>>> {
    let length = match stream.read_u16().await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        length => usize::from(length?),
    };
    if length > MAX_QUERY_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the query is too long"));
    }
    let mut question = vec![0; length];
    stream.read_exact(&mut question).await?;
    Ok(Some(question))
}
