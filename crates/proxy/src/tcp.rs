//! TCP routes: the bytes of a connection go to one task.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::admission::Admission;
use crate::connection::Client;
use crate::forward::Forward;
use crate::headers::Origin;
use crate::table::{Route, Table};
use crate::transport::Stream;
use crate::upstream::Affinity;
use crate::{now, options, tls};

/// How soon new access rules apply to an open connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The header of the PROXY protocol, or nothing.
pub fn proxy_header(is_enabled: bool, client: &TcpStream) -> io::Result<Vec<u8>> {
    if !is_enabled {
        return Ok(Vec::new());
    }
    let (source, destination) = (client.peer_addr()?, client.local_addr()?);
    let [from, to] = [source, destination].map(|address| address.ip().to_canonical());
    let family = if from.is_ipv4() { 4 } else { 6 };
    Ok(format!("PROXY TCP{family} {from} {to} {} {}\r\n", source.port(), destination.port()).into_bytes())
}

pub struct Relay {
    pub stream: Box<dyn Stream>,
    /// What the task gets first.
    pub prefix: Vec<u8>,
    pub route: Arc<Route>,
    /// That of the table with `route`.
    pub epoch: u64,
    /// The server name of the handshake.
    pub name: String,
}

impl Relay {
    /// For the metrics, the connection is one request that lasts until it is established.
    pub async fn run(self, client: Arc<Client>) {
        let (Self { mut stream, prefix, route, epoch, name }, table) = (self, &client.shared.table);
        let (started, origin) = (now(), Origin { client: client.address, is_https: true, is_relayed: false });
        let lookup = |table: &Table| tls::tcp_route(table, &name).cloned();
        let forward = Forward {
            admission: Some(Admission { shared: client.shared, epoch, route: &route, origin, lookup: &lookup }),
            upstream: &route.upstream,
            successor: &|| Some(Arc::clone(&route.successor(&table.load())?.upstream)),
            transport: &route.options.transport,
            adapt: None,
            worker: client.worker,
            affinity: Affinity::Local,
            hold: route.config.hold,
            timeout: None,
        };
        let connect = async {
            options::admit(&route, origin)?;
            route.options.delay(origin).map_or(Ok(()), |_| Err(options::TOO_MANY))?;
            forward.connect(started).await
        };
        let outcome = connect.await;
        let status = outcome.as_ref().map_or_else(|rejection| rejection.0, |_| StatusCode::OK);
        route.metrics.record(status.as_u16(), now() - started, 0);
        let Ok((mut task, lease)) = outcome else { return };
        let mut copy = pin!(async {
            task.write_all(&prefix).await?;
            tokio::io::copy_bidirectional(&mut stream, &mut task).await
        });
        while tokio::time::timeout(CHECK_INTERVAL, &mut copy).await.is_err()
            && is_admitted(&table.load(), &name, origin)
        {}
        drop(lease);
    }
}

/// The requests in a connection to another proxy would bypass the access rules of a name that has moved here.
fn is_admitted(table: &Table, name: &str, origin: Origin) -> bool {
    let is_open = |route: &Arc<Route>| options::admit(route, origin).is_ok() && !route.options.needs_login();
    tls::tcp_route(table, name).map_or_else(|| table.host(name).is_some_and(|host| host.routes().all(is_open)), is_open)
}
