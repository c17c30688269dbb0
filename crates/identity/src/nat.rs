//! Finds the address that a joining host advertises: its own, or the public one of a 1:1 NAT or port forwarding.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::select_ok;
use stack_api::bodies::{JoinProbeRequest, JoinProbeResponse};
use stack_api::{ErrorCode, routes};
use stack_model::NodeRole;
use stack_model::node::is_private;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::join::{JoinError, JoinTarget, call};
use crate::token::JoinToken;

/// It covers a lost SYN, which is sent again after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);

/// How other hosts reach this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reachability {
    pub address: SocketAddr,
    pub behind_nat: bool,
}

/// Lets a controller connect to `listener`. Only a default address, not one that the operator has chosen, may be replaced.
///
/// # Errors
/// Fails if the host would be a member that cannot work.
pub async fn discover(
    target: &JoinTarget,
    listener: &TcpListener,
    is_default: bool,
) -> Result<Reachability, JoinError> {
    let token: JoinToken = target.token.parse()?;
    let request = JoinProbeRequest { token: token.reveal(), address: target.address, nonce: rand::random() };
    let probed = tokio::select! {
        probed = call(&token, &target.controllers, (routes::JOIN_PROBE, &request), None) => probed,
        never = send_nonce(listener, request.nonce) => match never {},
    };
    let (controller, probed): (_, JoinProbeResponse) = match probed {
        // An earlier release.
        Err(JoinError::Refused { source, .. }) if source.code == ErrorCode::NotFound => {
            return Ok(Reachability { address: target.address, behind_nat: false });
        }
        probed => probed?,
    };
    if let Some(&advertised) = probed.controllers.first().filter(|_| !probed.controllers.contains(&controller)) {
        let attempts = select_ok(probed.controllers.iter().map(|address| Box::pin(TcpStream::connect(address))));
        if !matches!(tokio::time::timeout(CONNECT_TIMEOUT, attempts).await, Ok(Ok(_))) {
            return Err(JoinError::PrivateControllers { controller, advertised });
        }
    }
    choose(target.address, is_default, &probed)
}

async fn send_nonce(listener: &TcpListener, nonce: u64) -> std::convert::Infallible {
    loop {
        match listener.accept().await {
            // The controller notices a nonce that is lost.
            Ok((mut stream, _)) => drop(stream.write_u64(nonce).await),
            Err(_) => std::future::pending().await,
        }
    }
}

/// The controller's side: whether the joining host, and no other, listens at an address.
pub async fn sends_nonce(address: SocketAddr, nonce: u64) -> bool {
    let read = async { TcpStream::connect(address).await?.read_u64().await };
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, read).await, Ok(Ok(read)) if read == nonce)
}

/// Pure. A public address wins over a private one that this controller reaches, because the next host may be at another site.
fn choose(address: SocketAddr, is_default: bool, probed: &JoinProbeResponse) -> Result<Reachability, JoinError> {
    let (source, reaches) = (probed.source, |address| probed.reachable.contains(&address));
    let is_public_instead = is_private(address.ip()) && !is_private(source.ip());
    if is_default && reaches(source) && (is_public_instead || !reaches(address)) {
        return Ok(Reachability { address: source, behind_nat: false });
    }
    let behind_nat = source != address && !reaches(address);
    if behind_nat && probed.role == NodeRole::Controller {
        return Err(JoinError::BehindNat { address, public: source });
    }
    Ok(Reachability { address, behind_nat })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIVATE: &str = "10.0.0.5:4600";
    const PUBLIC: &str = "203.0.113.5:4600";

    fn chosen(role: NodeRole, (own, is_default): (&str, bool), source: &str, reachable: &[&str]) -> String {
        let reachable = reachable.iter().map(|address| address.parse().unwrap()).collect();
        let probed = JoinProbeResponse { role, source: source.parse().unwrap(), reachable, controllers: Vec::new() };
        match choose(own.parse().unwrap(), is_default, &probed) {
            Ok(Reachability { address, behind_nat: false }) => address.to_string(),
            Ok(Reachability { address, behind_nat: true }) => format!("{address} behind NAT"),
            Err(_) => "refused".to_owned(),
        }
    }

    #[test]
    fn only_a_default_address_gives_way_to_a_public_one_that_leads_to_this_host() {
        for role in [NodeRole::Worker, NodeRole::Controller] {
            assert_eq!(chosen(role, (PRIVATE, true), PRIVATE, &[]), PRIVATE);
            assert_eq!(chosen(role, (PRIVATE, true), PUBLIC, &[PUBLIC]), PUBLIC);
            assert_eq!(chosen(role, (PRIVATE, true), PUBLIC, &[PRIVATE, PUBLIC]), PUBLIC);
            assert_eq!(chosen(role, (PRIVATE, false), PUBLIC, &[PRIVATE, PUBLIC]), PRIVATE);
            assert_eq!(chosen(role, (PUBLIC, true), PRIVATE, &[PRIVATE, PUBLIC]), PUBLIC);
        }
    }

    #[test]
    fn only_workers_join_without_accepting_connections() {
        assert_eq!(chosen(NodeRole::Worker, (PRIVATE, true), PUBLIC, &[]), "10.0.0.5:4600 behind NAT");
        assert_eq!(chosen(NodeRole::Worker, (PRIVATE, false), PUBLIC, &[PUBLIC]), "10.0.0.5:4600 behind NAT");
        assert_eq!(chosen(NodeRole::Controller, (PRIVATE, true), PUBLIC, &[]), "refused");
    }
}
