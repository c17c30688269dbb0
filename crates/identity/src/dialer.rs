//! What all outgoing connections to other hosts have in common.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use stack_api::client::{CONNECTION_WINDOW, STREAM_WINDOW};

use crate::NodeIdentity;

/// The way of a host behind 1:1 NAT to itself. Many gateways send no packet back to where it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hairpin {
    pub advertised: SocketAddr,
    pub local: SocketAddr,
}

impl Hairpin {
    pub(crate) fn resolve(hairpin: Option<Self>, address: SocketAddr) -> SocketAddr {
        hairpin.filter(|hairpin| hairpin.advertised == address).map_or(address, |hairpin| hairpin.local)
    }
}

/// It follows the renewals of this host's certificate, and the addresses of the controllers.
pub(crate) struct Dialer {
    pub(crate) tls: rustls::ClientConfig,
    pub(crate) identity: Arc<RwLock<Arc<NodeIdentity>>>,
    pub(crate) hairpin: Option<Hairpin>,
}

impl Dialer {
    pub(crate) fn identity(&self) -> Arc<NodeIdentity> {
        Arc::clone(&self.identity.read())
    }

    pub(crate) fn dial(&self, advertised: SocketAddr) -> SocketAddr {
        Hairpin::resolve(self.hairpin, advertised)
    }

    /// A client whose connections end when the other side has been silent for `silence`.
    pub(crate) fn client(&self, silence: Duration) -> reqwest::ClientBuilder {
        reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .http2_prior_knowledge()
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(Duration::from_secs(1))
            .http2_keep_alive_timeout(silence)
            .http2_keep_alive_while_idle(true)
            .tcp_nodelay(true)
            .tcp_user_timeout(2 * silence)
            .connect_timeout(Duration::from_millis(1500))
    }
}
