//! Detects NAT in front of a worker, and keeps it reachable through the controllers' relays.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use stack_agent::session::Session;
use stack_controller::http::listener;
use stack_identity::{Credentials, Hairpin, relay};
use stack_model::NodeDescription;
use stack_model::alert::BrokenPath;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::daemon::{Failure, chain};
use crate::description::is_own;

/// A change of the host's own routes or addresses, a lost connection or a broken path starts a detection at once.
const INTERVAL: Duration = Duration::from_secs(120);
/// While a controller does not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// How often the host looks whether it still has its advertised address.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Where this host reaches its own listener.
fn local(listen: SocketAddr) -> SocketAddr {
    match listen.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => (Ipv4Addr::LOCALHOST, listen.port()).into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => (Ipv6Addr::LOCALHOST, listen.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => listen,
    }
}

pub fn hairpin(advertised: SocketAddr, listen: SocketAddr) -> Option<Hairpin> {
    (!is_own(advertised.ip())).then(|| Hairpin { advertised, local: local(listen) })
}

/// Pure. One controller that cannot connect is enough, and a silent one may be the one that could not.
fn is_behind_nat(before: bool, responses: &[Option<bool>]) -> bool {
    responses.contains(&Some(true)) || (before && responses.contains(&None))
}

/// It has a listener of its own, because that of the daemon may be bound to an address that the host has lost.
async fn serve_relayed(credentials: &Credentials, router: Router) -> Result<Infallible, Failure> {
    let (socket, stop) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?, CancellationToken::new());
    let (address, _end) = (socket.local_addr()?, stop.clone().drop_guard());
    tokio::select! {
        error = relay::listen(credentials, address) => Err(error.into()),
        ended = listener::serve_tls(socket, credentials, router, stop) => {
            ended?;
            Err("its listener has ended".into())
        }
    }
}

/// Keeps [`NodeDescription::behind_nat`] current. Never returns.
pub async fn follow(
    credentials: Arc<Credentials>,
    directory: PathBuf,
    advertised: SocketAddr,
    router: Router,
    (session, mut broken_paths): (Arc<Session>, watch::Receiver<Option<BTreeSet<BrokenPath>>>),
    description: watch::Sender<NodeDescription>,
) {
    let detect = async {
        let mut changes = description.subscribe();
        loop {
            let before = changes.borrow_and_update().behind_nat;
            let was_own = is_own(advertised.ip());
            let responses = relay::detect_nat(&credentials, advertised).await.unwrap_or_else(|_| vec![None]);
            let behind_nat = is_behind_nat(before, &responses);
            if behind_nat != before {
                tracing::info!(behind_nat, "the controllers reach this host in another way");
                description.send_modify(|description| description.behind_nat = behind_nat);
                if let Err(error) = credentials.change(&directory, |identity| identity.behind_nat = behind_nat) {
                    tracing::warn!(error = %chain(&error), "could not save the result of the NAT detection");
                }
            }
            let interval = if responses.contains(&None) { RETRY_INTERVAL } else { INTERVAL };
            let moved = async {
                while is_own(advertised.ip()) == was_own {
                    tokio::time::sleep(ADDRESS_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = tokio::time::timeout(interval, changes.changed()) => {}
                () = session.reconnected() => {}
                () = moved => {}
                Ok(()) = broken_paths.changed() => {}
            }
        }
    };
    let accept = async {
        let mut changes = description.subscribe();
        while changes.wait_for(|description| description.behind_nat).await.is_ok() {
            let error = tokio::select! {
                Err(error) = serve_relayed(&credentials, router.clone()) => error,
                _ = async { changes.wait_for(|description| !description.behind_nat).await.is_ok() } => continue,
            };
            tracing::error!(error = %chain(error.as_ref()), "controllers cannot connect to this host");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    tokio::join!(detect, accept);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_controller_changes_nothing() {
        assert!(is_behind_nat(false, &[Some(false), Some(true), None]));
        assert!(is_behind_nat(true, &[Some(false), None]));
        assert!(!is_behind_nat(false, &[Some(false), None]));
        assert!(!is_behind_nat(true, &[Some(false), Some(false)]));
    }
}
