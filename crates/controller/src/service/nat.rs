//! NAT detection for a host that is about to join.

use std::net::SocketAddr;

use futures::future::join_all;
use stack_api::bodies::{JoinProbeRequest, JoinProbeResponse};
use stack_identity::nat::sends_nonce;

use super::{Context, Failure, cluster, views};

pub async fn probe(context: &Context, body: JoinProbeRequest) -> Result<JoinProbeResponse, Failure> {
    let state = context.read().await?;
    let role = cluster::role_of_token(context, &state, &body.token)?;
    let remote = context.remote.as_ref().map_or(body.address, |remote| remote.address);
    let source = SocketAddr::new(remote.ip().to_canonical(), body.address.port());
    let mut reachable = Vec::new();
    if source != body.address {
        let probe = async |address| sends_nonce(address, body.nonce).await.then_some(address);
        reachable.extend(join_all([body.address, source].map(probe)).await.into_iter().flatten());
    }
    Ok(JoinProbeResponse { role, source, reachable, controllers: views::controller_addresses(&state) })
}
