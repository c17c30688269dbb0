//! TLS connections of clients. The server name selects a certificate, a TCP route or an ACME challenge.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::ring::Ticketer;
use rustls::server::{Accepted, Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::server::{StartHandshake, TlsStream};

use crate::Shared;
use crate::sending::Sending;
use crate::table::{Route, Table};
use crate::tcp::{Relay, proxy_header};

/// The ALPN protocol of TLS-ALPN-01 (RFC 8737).
const ACME: &[u8] = b"acme-tls/1";
/// rustls takes this much at once.
const READ_BYTES: usize = 4096;

/// A name without a certificate fails the handshake. It never causes an order.
struct Resolver(&'static Shared);

impl std::fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.table.load().host(hello.server_name()?)?.certificate.as_ref().map(|loaded| Arc::clone(&loaded.key))
    }
}

pub fn server_config(shared: &'static Shared) -> Result<Arc<ServerConfig>, rustls::Error> {
    let builder = ServerConfig::builder_with_provider(stack_tls::provider()).with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(Resolver(shared)));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    config.ticketer = Ticketer::new()?;
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

pub enum Session {
    Http(Box<TlsStream<Sending>>),
    Tcp(Relay),
}

/// `None` if the connection is over.
pub async fn accept(mut stream: TcpStream, shared: &Shared, http: &Arc<ServerConfig>) -> Option<Session> {
    let (accepted, received) = read_hello(&mut stream).await?;
    let (table, hello) = (shared.table.load_full(), accepted.client_hello());
    let (name, offered) = (hello.server_name().unwrap_or_default(), || hello.alpn().into_iter().flatten());
    let with_protocol = |protocol: Option<&[u8]>| {
        let mut config = ServerConfig::clone(http);
        config.alpn_protocols = protocol.map(<[u8]>::to_vec).into_iter().collect();
        config
    };
    if let Some(challenge) = table.alpn_challenges.get(name).filter(|_| offered().eq([ACME])) {
        let mut config = with_protocol(Some(ACME));
        config.cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&challenge.key)));
        let mut stream = StartHandshake::from_parts(accepted, stream).into_stream(Arc::new(config)).await.ok()?;
        return stream.shutdown().await.ok().and(None);
    }
    let epoch = table.epoch;
    let route = tcp_route(&table, name).map(|route| (Arc::clone(route), name.to_owned()));
    let config = match route {
        Some(_) if table.host(name).is_some_and(|host| host.maintenance.is_some()) => return None,
        Some((route, name)) if route.config.options.passthrough => {
            let prefix = [proxy_header(route.config.options.proxy_protocol, &stream).ok()?, received].concat();
            return Some(Session::Tcp(Relay { stream: Box::new(stream), prefix, route, epoch, name }));
        }
        // Clients such as PostgreSQL's insist on their protocol. A task that speaks HTTP may not know HTTP/2.
        Some(_) => Arc::new(with_protocol(offered().min_by_key(|protocol| *protocol == b"h2"))),
        None => Arc::clone(http),
    };
    drop((table, received));
    let stream = Box::new(StartHandshake::from_parts(accepted, Sending(stream)).into_stream(config).await.ok()?);
    Some(match route {
        Some((route, name)) => Session::Tcp(Relay {
            prefix: proxy_header(route.config.options.proxy_protocol, &stream.get_ref().0.0).ok()?,
            stream,
            route,
            epoch,
            name,
        }),
        None => Session::Http(stream),
    })
}

/// A name that moves here from another proxy stays there until it has a certificate.
pub fn tcp_route<'a>(table: &'a Table, name: &str) -> Option<&'a Arc<Route>> {
    let host = table.host(name)?;
    host.tcp.as_ref().or_else(|| host.is_pending.then(|| table.passthrough(name))?)
}

/// rustls limits the size of the message.
async fn read_hello(stream: &mut TcpStream) -> Option<(Accepted, Vec<u8>)> {
    let (mut acceptor, mut received) = (Acceptor::default(), Vec::new());
    loop {
        let start = received.len();
        received.reserve(READ_BYTES);
        stream.take(READ_BYTES as u64).read_buf(&mut received).await.ok().filter(|count| *count > 0)?;
        let mut rest = &received[start..];
        while !rest.is_empty() {
            acceptor.read_tls(&mut rest).ok().filter(|count| *count > 0)?;
        }
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(accepted)) => return Some((accepted, received)),
            Err((_, mut alert)) => {
                let mut bytes = Vec::new();
                alert.write_all(&mut bytes).ok()?;
                return stream.write_all(&bytes).await.ok().and(None);
            }
        }
    }
}

#[derive(Clone)]
pub struct Certificate {
    /// The SHA-256 of its PEM text, so that a new table need not parse it again.
    digest: Vec<u8>,
    key: Arc<CertifiedKey>,
}

impl Certificate {
    /// [`Self::load`] would reject its critical extension.
    pub fn for_challenge(pem: &str) -> Result<Self, crate::Error> {
        let key =
            stack_tls::provider().key_provider.load_private_key(PrivateKeyDer::from_pem_slice(pem.as_bytes())?)?;
        let chain = vec![CertificateDer::from_pem_slice(pem.as_bytes())?];
        Ok(Self { digest: Vec::new(), key: Arc::new(CertifiedKey::new(chain, key)) })
    }

    pub fn load(pem: &str, previous: Option<&Self>) -> Result<Self, String> {
        let digest = ring::digest::digest(&ring::digest::SHA256, pem.as_bytes()).as_ref().to_vec();
        if let Some(previous) = previous.filter(|previous| previous.digest == digest) {
            return Ok(previous.clone());
        }
        let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>();
        let chain = chain.map_err(|_| "the certificate is not valid PEM")?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| "the private key is missing")?;
        let key = CertifiedKey::from_der(chain, key, &stack_tls::provider()).map_err(|error| error.to_string())?;
        Ok(Self { digest, key: Arc::new(key) })
    }
}
