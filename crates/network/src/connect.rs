//! Connects running containers to networks and disconnects them.
//!
//! The record is saved before the kernel is changed. The default route and published ports derive from the records, so
//! they move to whichever network is primary after the change.

use std::fs::File;

use super::errors::{AttachError, Failure, Failures, all_or};
use super::kernel::{self, KernelError};
use super::networks::{Entry, Networks};
use super::records::RecordError;
use super::request::{Attachment, ContainerRecord, DefaultRoute, Endpoint, NetworkEndpoint};
use crate::overlay::OverlayEndpoint;
use stack_faults::crash_point;

impl Networks {
    /// Connects a running container to an additional network.
    ///
    /// # Errors
    /// On failure, the container's networks are unchanged.
    pub async fn connect(&self, id: &str, netns: &File, desired: &NetworkEndpoint) -> Result<Endpoint, AttachError> {
        let on = self.usable_network(&desired.name).await?;
        let record = self.decide_joining(id, desired)?;
        crash_point!("joining.recorded");
        self.publish();
        let index = record.attachment.endpoints.len().saturating_sub(1);
        let made = async {
            if let Some(mut plan) = self.link_plan(&record, index) {
                // Other networks may already have added a route. The default route is set below.
                plan.routes.clear();
                if plan.driver.is_bridge() {
                    kernel::make_link(netns, &plan, on)?;
                    crash_point!("joining.linked");
                    kernel::join_bridge(&plan.host, on, self.is_isolated(&desired.name))?;
                } else {
                    kernel::make_child(netns, &plan, on).await?;
                }
            }
            crash_point!("joining.bridged");
            self.follow(netns, &record).await
        };
        if let Err(source) = made.await {
            if let Err(failures) = self.disconnect(id, Some(netns), &desired.name).await {
                tracing::warn!(%failures, id, "could not clean up after a failed container connect");
            }
            return Err(AttachError::Kernel { id: id.to_owned(), source });
        }
        let made = record.attachment.endpoints.into_iter().nth(index);
        made.ok_or_else(|| AttachError::NotConnected { id: id.to_owned(), network: desired.name.clone() })
    }

    fn decide_joining(&self, id: &str, desired: &NetworkEndpoint) -> Result<ContainerRecord, AttachError> {
        let mut state = self.lock();
        let mut record = match state.containers.get(id) {
            Some(entry) => entry.record.clone(),
            None => return Err(AttachError::NotAttached { id: id.to_owned() }),
        };
        if record.attachment.endpoints.iter().any(|endpoint| endpoint.network == desired.name) {
            return Err(AttachError::Connected { id: id.to_owned(), network: desired.name.clone() });
        }
        let given: Vec<&str> = record.attachment.endpoints.iter().map(|endpoint| endpoint.interface.as_str()).collect();
        let endpoint = state.choose_endpoint(id, desired, desired.interface_beside(&given))?;
        // Records from older engines have no sysctls, and any record may lack aliases.
        record.sysctls.resize(record.attachment.endpoints.len(), Vec::new());
        record.aliases.resize(record.attachment.endpoints.len(), Vec::new());
        record.links.push(state.host_link(&self.config.prefix, &endpoint, &record.links)?);
        state.record_allocated(&endpoint);
        record.attachment.endpoints.push(endpoint);
        record.sysctls.push(desired.sysctls.clone());
        record.aliases.push(desired.aliases.clone());
        self.records.put_container(&record).map_err(|source| AttachError::Record { id: id.to_owned(), source })?;
        state.containers.insert(id.to_owned(), Entry { record: record.clone(), linked: true });
        Ok(record)
    }

    /// Disconnects a container from one network. Idempotent. `netns` is `None` if the container has stopped.
    ///
    /// # Errors
    /// Continues past failures and returns them all.
    pub async fn disconnect(&self, id: &str, netns: Option<&File>, network: &str) -> Result<(), Failures> {
        let mut failures: Vec<Failure> = Vec::new();
        let (before, interface, link) = {
            let state = self.lock();
            let Some(entry) = state.containers.get(id) else { return Ok(()) };
            let mut pairs = entry.record.attachment.endpoints.iter().zip(&entry.record.links);
            let Some((endpoint, link)) = pairs.find(|(endpoint, _)| endpoint.network == network) else { return Ok(()) };
            (entry.record.clone(), endpoint.interface.clone(), link.clone())
        };
        // Delete the link before its record, so that a crash in between only repeats the deletion.
        let deleted = match netns {
            // The link is destroyed with the container's namespace.
            None if link.is_empty() => Ok(()),
            Some(netns) if link.is_empty() => kernel::delete_child(netns, &interface),
            _ => kernel::delete_link(&link),
        };
        failures.extend(deleted.err().map(Failure::from));
        crash_point!("leaving.unlinked");
        let after = {
            let mut state = self.lock();
            let Some(entry) = state.containers.get_mut(id) else { return Ok(()) };
            let after = without(&entry.record, network);
            failures.extend(self.records.put_container(&after).err().map(Failure::from));
            entry.record = after.clone();
            after
        };
        crash_point!("leaving.recorded");
        self.publish();
        let followed = match netns {
            Some(netns) => self.follow(netns, &after).await,
            None => self.apply().await,
        };
        failures.extend(followed.err().map(Failure::from));
        let stays: Vec<_> = after.serving().map(|(_, address)| address).collect();
        for (_, address) in before.serving().filter(|(_, address)| !stays.contains(address)) {
            failures.extend(kernel::flush_flows_to(address).err().map(Failure::from));
        }
        all_or(|| format!("could not disconnect container {id} from the network {network}"), failures)
    }

    /// Renames an attached container.
    ///
    /// # Errors
    /// Fails if the record cannot be saved; the new name is still published.
    pub fn rename(&self, id: &str, name: &str) -> Result<(), RecordError> {
        let record = {
            let mut state = self.lock();
            let Some(entry) = state.containers.get_mut(id) else { return Ok(()) };
            entry.record.name = name.to_owned();
            entry.record.clone()
        };
        self.publish();
        self.records.put_container(&record)
    }

    /// Updates the stored overlay endpoints of a container.
    ///
    /// # Errors
    /// Fails if the record cannot be saved; the in-memory state is still updated.
    pub fn update_overlay_endpoints(
        &self,
        id: &str,
        change: impl FnOnce(&mut Vec<OverlayEndpoint>),
    ) -> Result<(), RecordError> {
        let record = {
            let mut state = self.lock();
            let Some(entry) = state.containers.get_mut(id) else { return Ok(()) };
            change(&mut entry.record.attachment.between);
            entry.record.clone()
        };
        self.records.put_container(&record)
    }

    /// The networks in a container's record whose links are missing.
    pub fn without_links(&self, id: &str, netns: &File) -> Result<Vec<String>, KernelError> {
        let recorded: Vec<(Endpoint, String)> = {
            let state = self.lock();
            let record = state.containers.get(id).map(|entry| &entry.record);
            let pairs = record.into_iter().flat_map(|record| record.attachment.endpoints.iter().zip(&record.links));
            pairs.map(|(endpoint, link)| (endpoint.clone(), link.clone())).collect()
        };
        let mut missing = Vec::new();
        for (endpoint, link) in recorded {
            let is_there = match link.as_str() {
                "" => kernel::has_child(netns, &endpoint.interface)?,
                link => kernel::link_index(link)?.is_some(),
            };
            if !is_there {
                missing.push(endpoint.network);
            }
        }
        Ok(missing)
    }

    /// Sets a container's default route from its record.
    pub async fn restore_default_route(&self, id: &str, netns: &File) -> Result<(), KernelError> {
        let record = self.lock().containers.get(id).map(|entry| entry.record.clone());
        match record {
            Some(record) => self.follow(netns, &record).await,
            None => Ok(()),
        }
    }

    /// Moves the default route and the published ports to the current primary network.
    async fn follow(&self, netns: &File, record: &ContainerRecord) -> Result<(), KernelError> {
        // If no local network has external connectivity, an overlay network may provide it.
        let by_between = |is_ipv6: bool| {
            let mut ways =
                record.attachment.between.iter().flat_map(|endpoint| {
                    endpoint.gateways.iter().map(|gateway| (endpoint.interface.as_str(), *gateway))
                });
            let way = ways.find(|(_, gateway)| gateway.is_ipv6() == is_ipv6);
            way.map(|(interface, gateway)| (interface, DefaultRoute::By(gateway)))
        };
        let ipv4 = record.attachment.primary4();
        let ipv4 = ipv4.map(|(leading, part)| (leading.interface.as_str(), leading.default_route(part.gateway.into())));
        let ipv6 = record.attachment.primary6();
        let ipv6 = ipv6.map(|(leading, part)| (leading.interface.as_str(), leading.default_route(part.gateway.into())));
        let (ipv4, ipv6) = (ipv4.or_else(|| by_between(false)), ipv6.or_else(|| by_between(true)));
        kernel::set_default_routes(netns, ipv4, ipv6)?;
        self.apply().await
    }
}

/// Returns a copy of the record without this network.
fn without(record: &ContainerRecord, network: &str) -> ContainerRecord {
    let mut left = ContainerRecord {
        attachment: Attachment { endpoints: Vec::new(), ..record.attachment.clone() },
        links: Vec::new(),
        aliases: Vec::new(),
        sysctls: Vec::new(),
        ..record.clone()
    };
    for (index, endpoint) in record.attachment.endpoints.iter().enumerate() {
        if endpoint.network == network {
            continue;
        }
        left.attachment.endpoints.push(endpoint.clone());
        left.links.extend(record.links.get(index).cloned());
        left.aliases.push(record.aliases.get(index).cloned().unwrap_or_default());
        left.sysctls.push(record.sysctls.get(index).cloned().unwrap_or_default());
    }
    left
}
