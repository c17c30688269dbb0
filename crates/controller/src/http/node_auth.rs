//! Extractors for requests that contain the sender's node id. They check that id against the client certificate before
//! the handler runs.

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use serde::de::DeserializeOwned;
use stack_api::access::AccessRequest;
use stack_api::ingress::IngressRequest;
use stack_api::session::{
    AllNetworksQuery, AssignmentQuery, CopiesRequest, GuestsRequest, HeartbeatRequest, ImagesRequest, LeavingRequest,
    NetworksRequest, RegisterRequest, RegistryRequest, RoleRequest,
};
use stack_api::{ErrorCode, operation};
use stack_identity::Peer;
use stack_model::{HostState, NodeId, Report};
use stack_routing::Reads;

use super::extract::{Body, Query};
use crate::service::Failure;

/// A request that contains the sender's node id.
pub trait NamesSender {
    /// The node id that the sender claims.
    fn node(&self) -> NodeId;
}

macro_rules! named {
    ($($request:ty),+) => {
        $(impl NamesSender for $request {
            fn node(&self) -> NodeId {
                self.node
            }
        })+
    };
}

named!(
    stack_api::alerts::ResourceReport,
    stack_api::standby::RenewRequest,
    AccessRequest,
    AllNetworksQuery,
    AssignmentQuery,
    CopiesRequest,
    GuestsRequest,
    HeartbeatRequest,
    ImagesRequest,
    IngressRequest,
    LeavingRequest,
    NetworksRequest,
    RegisterRequest,
    RegistryRequest,
    Report,
    RoleRequest
);

impl NamesSender for HostState {
    fn node(&self) -> NodeId {
        self.assignment.node
    }
}

/// A JSON body whose sender was verified.
pub struct OwnBody<T>(pub T);

/// A query string whose sender was verified.
pub struct OwnQuery<T>(pub T);

impl<Q, T> Reads<Q, operation::Json<T>> for OwnBody<T> {}
impl<B, T> Reads<operation::Query<T>, B> for OwnQuery<T> {}

fn check(peer: Option<&Peer>, claimed: NodeId) -> Result<(), Failure> {
    let peer = peer.unwrap_or(&Peer::Anonymous);
    if matches!(peer, Peer::Node { id, .. } if *id == claimed) {
        return Ok(());
    }
    let message = format!("{peer} may not act on behalf of node {claimed}");
    Err(Failure::new(ErrorCode::Forbidden, message))
}

impl<S: Send + Sync, T: DeserializeOwned + NamesSender> FromRequest<S> for OwnBody<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let peer = request.extensions().get::<Peer>().cloned();
        let Body(body) = Body::<T>::from_request(request, state).await?;
        check(peer.as_ref(), body.node()).map(|()| Self(body))
    }
}

impl<S: Send + Sync, T: DeserializeOwned + NamesSender> FromRequestParts<S> for OwnQuery<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let Query(query) = Query::<T>::from_request_parts(parts, state).await?;
        check(parts.extensions.get::<Peer>(), query.node()).map(|()| Self(query))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_can_act_only_for_itself() {
        let node = |bits| NodeId::from_bits(bits);
        let asked = async |peer: Option<Peer>, claimed: NodeId| {
            let uri = format!("/v1/node/all-networks?node={claimed}");
            let mut parts = Request::builder().uri(uri).body(()).unwrap().into_parts().0;
            peer.map(|peer| parts.extensions.insert(peer));
            OwnQuery::<AllNetworksQuery>::from_request_parts(&mut parts, &()).await.map(|query| query.0.node)
        };
        let own = Peer::Node { id: node(1), role: stack_model::NodeRole::Worker };
        assert_eq!(asked(Some(own.clone()), node(1)).await.unwrap(), node(1));
        for (peer, claimed) in [(Some(own), node(2)), (Some(Peer::LocalSocket), node(1)), (None, node(1))] {
            assert_eq!(asked(peer, claimed).await.unwrap_err().0.code, ErrorCode::Forbidden);
        }
    }
}
