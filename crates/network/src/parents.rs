//! Parent interfaces of macvlan and ipvlan networks.

use super::driver::{self, GeneratedParent};
use super::errors::NetworkError;
use super::kernel;
use super::networks::Networks;
use super::request::{NetworkRecord, NetworkSettings};
use stack_faults::crash_point;

impl Networks {
    /// Selects the parent of a new network, and whether it must be created. The caller holds `topology_lock`.
    pub(super) fn choose_parent(
        &self,
        name: &str,
        id: &str,
        settings: &NetworkSettings,
    ) -> Result<(String, bool), NetworkError> {
        let rejected = |source| NetworkError::Kernel { name: name.to_owned(), source };
        let kind = settings.driver.as_str();
        if !kernel::has_kind(kind).map_err(rejected)? {
            return Err(NetworkError::NoSuchLinks { name: name.to_owned(), kind });
        }
        // An internal network gets a dummy parent.
        let Some(parent) = settings.driver.parent().filter(|_| !settings.internal) else {
            if !kernel::has_kind("dummy").map_err(rejected)? {
                return Err(NetworkError::NoSuchLinks { name: name.to_owned(), kind: "dummy" });
            }
            return Ok((driver::dummy_name(id), true));
        };
        let made_before = {
            let state = self.lock();
            driver::check_shared(&settings.driver, parent, state.networks.values())
                .map_err(|problem| NetworkError::ParentTaken { problem })?;
            state.networks.values().any(|other| other.made_parent && other.link == parent)
        };
        if made_before {
            return Ok((parent.to_owned(), true));
        }
        if kernel::link_index(parent).map_err(rejected)?.is_some() {
            return Ok((parent.to_owned(), false));
        }
        let missing = |hint| NetworkError::NoParent { name: name.to_owned(), parent: parent.to_owned(), hint };
        let GeneratedParent::Vlan { of, .. } = driver::vlan_of(parent).map_err(missing)? else {
            return Ok((parent.to_owned(), true));
        };
        if kernel::link_index(&of).map_err(rejected)?.is_none() {
            return Err(missing(format!("its VLANs can be created once the interface {of} exists")));
        }
        if !kernel::has_kind("vlan").map_err(rejected)? {
            return Err(NetworkError::NoSuchLinks { name: name.to_owned(), kind: "vlan" });
        }
        Ok((parent.to_owned(), true))
    }

    /// The index of a network's parent. Recreates it if we created it and it is gone.
    pub(super) fn ensure_parent(&self, network: &NetworkRecord) -> Result<u32, NetworkError> {
        let name = &network.name;
        let rejected = |source| NetworkError::Kernel { name: name.clone(), source };
        let missing = |hint| NetworkError::NoParent { name: name.clone(), parent: network.link.clone(), hint };
        if let Some(index) = kernel::link_index(&network.link).map_err(rejected)? {
            return Ok(index);
        }
        if !network.made_parent {
            return Err(missing("restore it, or recreate the network with another parent".to_owned()));
        }
        let plan = if network.link == driver::dummy_name(&network.id) {
            GeneratedParent::Dummy
        } else {
            driver::vlan_of(&network.link).map_err(missing)?
        };
        let index = kernel::make_parent(&network.link, &plan).map_err(rejected)?;
        Ok(index)
    }

    /// Creates the parent of a new network.
    pub(super) fn make_parent(&self, network: &NetworkRecord) -> Result<u32, NetworkError> {
        let index = self.ensure_parent(network)?;
        crash_point!("network.parent");
        Ok(index)
    }

    /// Removes the parent of a deleted network, if we created it and no other network uses it.
    pub(super) fn release_parent(&self, network: &NetworkRecord) -> Result<(), NetworkError> {
        let is_had = self.lock().networks.values().any(|other| other.made_parent && other.link == network.link);
        if !network.made_parent || is_had {
            return Ok(());
        }
        kernel::delete_link(&network.link).map_err(|source| NetworkError::Kernel { name: network.name.clone(), source })
    }
}
