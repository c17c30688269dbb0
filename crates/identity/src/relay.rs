//! Connections through a controller, to hosts that accept none. TLS stays end to end.
//!
//! A host behind NAT keeps a few idle HTTP/2 streams open at every controller ([`listen`]). A caller sends `CONNECT NODE:PORT` to
//! one of them, which joins the two. Without such a stream, the controller connects to the node's address.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stack_api::routes::CONTROLLER_SERVER_NAME;
use stack_faults::Backoff;
use stack_model::NodeId;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;

use crate::dialer::Dialer;
use crate::{Credentials, CredentialsError};

/// `GET` with a [`NodeQuery`]: a [`Listening`].
pub const LOOKUP: &str = "/internal/relay/lookup";
/// `POST`: the response body has the bytes of the next connection to the caller, and the request body its replies.
pub const LISTEN: &str = "/internal/relay/listen";
/// `GET` with an [`AddressQuery`]: whether the caller is behind NAT for this controller.
pub const DETECT_NAT: &str = "/internal/relay/nat";
/// The bytes that one read takes from a relayed connection.
pub const CHUNK: usize = 64 * 1024;

/// The idle streams at each controller. More concurrent connections wait for a round trip.
const IDLE_STREAMS: usize = 4;
/// It bounds the time in which a host is unreachable after its router has got a new address.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Two TLS handshakes and a `CONNECT`, on paths with loss.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before the next controller is asked, too.
const LOOKUP_STAGGER: Duration = Duration::from_millis(300);
/// After this time a direct connection is tried again.
const RELAY_LIFETIME: Duration = Duration::from_secs(300);
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
const CONTROLLERS_INTERVAL: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

#[derive(Debug, Serialize, Deserialize)]
pub struct NodeQuery {
    pub node: NodeId,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct AddressQuery {
    pub address: SocketAddr,
}

/// Where a node accepts connections, as a controller knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Listening {
    AtItsAddress,
    /// At this controller.
    Here,
    /// It is behind NAT, and has no stream at this controller.
    Elsewhere,
}

fn url(dialer: &Dialer, controller: SocketAddr, path: &str) -> String {
    format!("https://{CONTROLLER_SERVER_NAME}:{}{path}", dialer.dial(controller).port())
}

fn client(dialer: &Dialer, controller: SocketAddr, silence: Duration) -> reqwest::ClientBuilder {
    dialer.client(silence).connect_timeout(CONNECT_TIMEOUT).resolve(CONTROLLER_SERVER_NAME, dialer.dial(controller))
}

/// The caller's side: which controller relays to which node.
pub(crate) struct Relays {
    dialer: Arc<Dialer>,
    controllers: Mutex<HashMap<SocketAddr, reqwest::Client>>,
    in_use: Mutex<HashMap<NodeId, (SocketAddr, Instant)>>,
}

impl Relays {
    pub(crate) fn new(dialer: Arc<Dialer>) -> Self {
        Self { dialer, controllers: Mutex::default(), in_use: Mutex::default() }
    }

    pub(crate) fn last_used(&self, node: NodeId) -> Option<SocketAddr> {
        let in_use = self.in_use.lock();
        in_use.get(&node).filter(|(_, since)| since.elapsed() < RELAY_LIFETIME).map(|(controller, _)| *controller)
    }

    pub(crate) fn remember(&self, node: NodeId, controller: SocketAddr) {
        self.in_use.lock().insert(node, (controller, Instant::now()));
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.in_use.lock().remove(&node);
    }

    /// A client that connects through a controller.
    pub(crate) fn proxied(&self, controller: SocketAddr, silence: Duration) -> reqwest::Result<reqwest::ClientBuilder> {
        let proxy = reqwest::Proxy::all(url(&self.dialer, controller, ""))?;
        Ok(client(&self.dialer, controller, silence).proxy(proxy))
    }

    /// The first controller that can reach the node, beginning with this host's own. `None` if no controller has a relay.
    pub(crate) async fn look_up(&self, node: NodeId) -> Option<(SocketAddr, Listening)> {
        let own = self.dialer.identity();
        let mut controllers = own.controllers.clone();
        controllers.sort_by_key(|controller| Some(*controller) != own.address);
        let ask = async |(position, controller): (u32, SocketAddr)| {
            tokio::time::sleep(LOOKUP_STAGGER * position).await;
            (controller, self.ask(controller, node).await)
        };
        let (mut asked, mut found) = ((0..).zip(controllers).map(ask).collect::<FuturesUnordered<_>>(), None);
        while let Some((controller, response)) = asked.next().await {
            match response {
                Ok(Listening::Elsewhere) => found = Some((controller, Listening::Elsewhere)),
                Ok(listening) => return Some((controller, listening)),
                Err(error) => tracing::debug!(%controller, %node, %error, "found no relay"),
            }
        }
        found
    }

    async fn ask(&self, controller: SocketAddr, node: NodeId) -> reqwest::Result<Listening> {
        let known = self.controllers.lock().get(&controller).cloned();
        let client = known.map_or_else(|| client(&self.dialer, controller, KEEPALIVE_TIMEOUT).build(), Ok)?;
        self.controllers.lock().insert(controller, client.clone());
        let request = client.get(url(&self.dialer, controller, LOOKUP)).query(&NodeQuery { node });
        request.timeout(LOOKUP_TIMEOUT).send().await?.error_for_status()?.json().await
    }
}

/// Asks each controller whether this host is behind NAT. `None` stands for one that has not responded.
pub async fn detect_nat(credentials: &Credentials, address: SocketAddr) -> Result<Vec<Option<bool>>, CredentialsError> {
    let dialer = credentials.dialer()?;
    let ask = async |controller: &SocketAddr| {
        let client = client(&dialer, *controller, KEEPALIVE_TIMEOUT).build().ok()?;
        let request = client.get(url(&dialer, *controller, DETECT_NAT)).query(&AddressQuery { address });
        request.timeout(DETECTION_TIMEOUT).send().await.ok()?.error_for_status().ok()?.json().await.ok()
    };
    Ok(join_all(dialer.identity().controllers.iter().map(ask)).await)
}

/// Accepts connections at every controller, and passes them to this host's listener at `local`. Returns only with an error.
pub async fn listen(credentials: &Credentials, local: SocketAddr) -> CredentialsError {
    let dialer = match credentials.dialer() {
        Ok(dialer) => dialer,
        Err(error) => return error,
    };
    let mut listeners: HashMap<SocketAddr, AbortOnDropHandle<()>> = HashMap::new();
    loop {
        let controllers: BTreeSet<SocketAddr> = dialer.identity().controllers.iter().copied().collect();
        listeners.retain(|controller, _| controllers.contains(controller));
        for controller in controllers {
            if !listeners.contains_key(&controller)
                && let Ok(client) = client(&dialer, controller, KEEPALIVE_TIMEOUT).build()
            {
                let url = url(&dialer, controller, LISTEN);
                let streams =
                    async move { drop(join_all((0..IDLE_STREAMS).map(|_| keep_idle(&client, &url, local))).await) };
                listeners.insert(controller, AbortOnDropHandle::new(stack_spawn::spawn(streams)));
            }
        }
        tokio::time::sleep(CONTROLLERS_INTERVAL).await;
    }
}

async fn keep_idle(client: &reqwest::Client, url: &str, local: SocketAddr) {
    let mut backoff = BACKOFF;
    loop {
        match accept(client, url, local).await {
            Ok(()) => backoff.reset(),
            Err(error) => {
                tracing::debug!(url, error = stack_faults::full_text(&error), "cannot listen at a relay");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Waits for one connection, and serves it in the background.
async fn accept(client: &reqwest::Client, url: &str, local: SocketAddr) -> io::Result<()> {
    let (connected, replies) = oneshot::channel();
    let replies = futures::stream::once(replies).filter_map(async |replies| replies.ok()).flatten();
    let response = client.post(url).body(reqwest::Body::wrap_stream(replies)).send().await;
    let response = response.and_then(reqwest::Response::error_for_status).map_err(io::Error::other)?;
    let mut incoming = response.bytes_stream().map_err(io::Error::other);
    // The client speaks first in TLS.
    let hello = incoming.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
    let stream = TcpStream::connect(local).await?;
    stream.set_nodelay(true)?;
    let (reader, writer) = stream.into_split();
    connected.send(ReaderStream::with_capacity(reader, CHUNK)).map_err(|_| io::ErrorKind::BrokenPipe)?;
    stack_spawn::spawn(write_all(futures::stream::iter([Ok(hello)]).chain(incoming), writer));
    Ok(())
}

/// Copies one direction of a relayed connection.
pub async fn write_all(
    mut from: impl Stream<Item = io::Result<Bytes>> + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    while let Some(chunk) = from.next().await {
        to.write_all(&chunk?).await?;
        to.flush().await?;
    }
    to.shutdown().await
}
