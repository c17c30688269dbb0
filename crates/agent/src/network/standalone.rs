//! This host's standalone containers on overlay networks.
//!
//! The host declares all of them to the leader at once, on every change and periodically. The response has each
//! container's addresses, or the reason why it was rejected. Nothing is persisted: after a restart, the engine reports
//! the running containers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use ipnet::IpNet;
use parking_lot::Mutex;
use stack_model::{AttachmentRequests, AttachmentResponse, Wish};
use stack_network::{GrantError, NetworkEndpoint, OverlayAccess, OverlayGrant};
use tokio::sync::watch;

use crate::reconcile::networks::Networks;

/// The timeout of a container's start, covering the leader's response and then the host joining the network.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);

/// The desired standalone containers of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// Incremented by every change.
    pub sequence: u64,
    /// The attachment requests, by network and container.
    pub standalone: AttachmentRequests,
    /// The engine has reported its containers. Nothing is sent to the leader before then.
    pub is_known: bool,
}

/// The leader's last response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Granted {
    sequence: u64,
    standalone: BTreeMap<String, BTreeMap<String, AttachmentResponse>>,
}

/// Shared by the engine, which requests addresses, and the session, which gets them from the leader.
#[derive(Debug, Clone)]
pub struct StandaloneContainers {
    wanted: watch::Sender<Wanted>,
    answered: watch::Sender<Granted>,
    /// The error of the last request to the leader, if it failed.
    problem: Arc<Mutex<Option<String>>>,
    networks: Networks,
    timeout: Duration,
}

impl StandaloneContainers {
    #[must_use]
    pub fn new(networks: Networks) -> Self {
        Self {
            wanted: watch::Sender::new(Wanted::default()),
            answered: watch::Sender::new(Granted::default()),
            problem: Arc::default(),
            networks,
            timeout: ATTACH_TIMEOUT,
        }
    }

    /// Registers the containers that are already running, each with its names and networks.
    pub fn begin_with(&self, containers: impl IntoIterator<Item = (String, Vec<String>, Vec<NetworkEndpoint>)>) {
        self.wanted.send_modify(|desired| {
            for (container, names, endpoints) in containers {
                insert(&mut desired.standalone, &container, &names, &endpoints);
            }
            desired.sequence += 1;
            desired.is_known = true;
        });
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Wanted> {
        self.wanted.subscribe()
    }

    /// Records the leader's response to the request with this sequence number.
    pub(crate) fn hear(&self, sequence: u64, standalone: BTreeMap<String, BTreeMap<String, AttachmentResponse>>) {
        *self.problem.lock() = None;
        self.answered.send_replace(Granted { sequence, standalone });
    }

    /// Records a failed request to the leader.
    pub(crate) fn fail(&self, reason: String) {
        *self.problem.lock() = Some(reason);
    }

    fn change(&self, change: impl FnOnce(&mut AttachmentRequests)) -> u64 {
        let mut sequence = 0;
        self.wanted.send_if_modified(|desired| {
            let before = desired.standalone.clone();
            change(&mut desired.standalone);
            desired.standalone.retain(|_, containers| !containers.is_empty());
            let is_changed = desired.standalone != before;
            if is_changed {
                desired.sequence += 1;
            }
            sequence = desired.sequence;
            is_changed
        });
        sequence
    }

    fn take_off(&self, container: &str, network: Option<&str>) {
        self.change(|standalone| {
            for (name, containers) in standalone.iter_mut() {
                if network.is_none_or(|network| network == name) {
                    containers.remove(container);
                }
            }
        });
    }

    async fn places(
        &self,
        container: &str,
        names: &[String],
        endpoints: &[NetworkEndpoint],
    ) -> Result<Vec<OverlayGrant>, GrantError> {
        let sequence = self.change(|standalone| insert(standalone, container, names, endpoints));
        let mut answered = self.answered.subscribe();
        let received =
            tokio::time::timeout(self.timeout, answered.wait_for(|answered| answered.sequence >= sequence)).await;
        let Ok(Ok(answered)) = received.map(|received| received.map(|answered| answered.clone())) else {
            let problem = self.problem.lock().clone();
            let why = problem.unwrap_or_else(|| "no controller has responded yet".to_owned());
            return Err(GrantError::new(format!("could not get an address from the cluster: {why}")));
        };
        let mut addresses = Vec::new();
        for endpoint in endpoints {
            match answered.standalone.get(&endpoint.name).and_then(|containers| containers.get(container)) {
                Some(AttachmentResponse::Addresses(found)) => addresses.push(found.clone()),
                Some(AttachmentResponse::Refused(reason)) => return Err(GrantError::new(reason.clone())),
                None => {
                    return Err(GrantError::new(format!("the container has since left network {}", endpoint.name)));
                }
            }
        }
        let there =
            self.networks.wait_for(endpoints.iter().map(|endpoint| &endpoint.name).zip(&addresses), self.timeout).await;
        there.map_err(|failure| GrantError::new(failure.message))?;
        let desired = self.networks.wanted();
        let place = |(endpoint, addresses): (&NetworkEndpoint, Vec<IpAddr>)| {
            let network = desired.assigned.get(&endpoint.name)?;
            Some(OverlayGrant {
                network: endpoint.name.clone(),
                addresses: addresses.iter().filter_map(|address| network.with_prefix_length(*address)).collect(),
                gateways: network.addresses.iter().map(IpNet::addr).collect(),
                internal: network.internal,
            })
        };
        Ok(endpoints.iter().zip(addresses).filter_map(place).collect())
    }
}

/// Adds a container's declaration for each of these networks.
fn insert(standalone: &mut AttachmentRequests, container: &str, names: &[String], endpoints: &[NetworkEndpoint]) {
    for endpoint in endpoints {
        let mut all: Vec<String> = Vec::new();
        for name in names.iter().chain(&endpoint.aliases) {
            if !name.is_empty() && !all.contains(name) {
                all.push(name.clone());
            }
        }
        let request = Wish { names: all, address: endpoint.address, address6: endpoint.address6 };
        standalone.entry(endpoint.name.clone()).or_default().insert(container.to_owned(), request);
    }
}

impl OverlayAccess for StandaloneContainers {
    fn join<'a>(
        &'a self,
        container: &'a str,
        names: &'a [String],
        endpoints: &'a [NetworkEndpoint],
    ) -> BoxFuture<'a, Result<Vec<OverlayGrant>, GrantError>> {
        async move {
            let places = self.places(container, names, endpoints).await;
            if places.is_err() {
                for endpoint in endpoints {
                    self.take_off(container, Some(&endpoint.name));
                }
            }
            places
        }
        .boxed()
    }

    fn leave(&self, container: &str, network: Option<&str>) {
        self.take_off(container, network);
    }

    fn rename(&self, container: &str, names: &[String], endpoints: &[NetworkEndpoint]) {
        self.change(|standalone| insert(standalone, container, names, endpoints));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::networks::HostNetworks;

    fn endpoint(name: &str) -> NetworkEndpoint {
        NetworkEndpoint { name: name.to_owned(), aliases: vec!["alias".to_owned()], ..NetworkEndpoint::default() }
    }

    #[tokio::test]
    async fn rejection_and_timeout_leave_no_pending_request() {
        let mut standalone = StandaloneContainers::new(Networks::new(HostNetworks::default()));
        standalone.timeout = Duration::from_millis(200);
        let mut desired = standalone.watch();
        assert!(!desired.borrow().is_known);
        standalone.begin_with([("running".to_owned(), vec!["old".to_owned()], vec![endpoint("shared")])]);
        let seen = desired.borrow_and_update().clone();
        assert!(seen.is_known && seen.standalone["shared"]["running"].names == ["old", "alias"]);

        let asking = standalone.clone();
        let asked = stack_spawn::spawn(async move {
            asking.join("new", &["new".to_owned(), "new".to_owned()], &[endpoint("shared")]).await
        });
        desired.changed().await.unwrap();
        let seen = desired.borrow_and_update().clone();
        assert_eq!(seen.standalone["shared"]["new"].names, ["new", "alias"]);
        let rejected = AttachmentResponse::Refused("network shared not manually attachable".to_owned());
        let response = BTreeMap::from([("shared".to_owned(), BTreeMap::from([("new".to_owned(), rejected)]))]);
        standalone.hear(seen.sequence, response);
        let rejection = asked.await.unwrap().unwrap_err();
        assert_eq!(rejection.to_string(), "network shared not manually attachable");
        assert!(!standalone.watch().borrow().standalone["shared"].contains_key("new"));

        standalone.fail("the leader is gone".to_owned());
        let rejection = standalone.join("late", &[], &[endpoint("shared")]).await.unwrap_err();
        assert!(rejection.to_string().contains("the leader is gone"), "{rejection}");
        assert_eq!(standalone.watch().borrow().standalone["shared"].len(), 1);
        standalone.leave("running", None);
        assert!(standalone.watch().borrow().standalone.is_empty());
    }
}
