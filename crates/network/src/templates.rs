//! Docker's configuration networks: stored settings for other networks.

use super::create::check;
use super::errors::NetworkError;
use super::events::{ChangedNetwork, NetworkChange};
use super::ipam::check_network_name;
use super::networks::{Networks, now};
use super::request::{NetworkSettings, NetworkTemplate};

/// The driver name that Docker reports for a configuration network.
const DRIVER: &str = "null";

impl Networks {
    /// Creates a configuration network.
    ///
    /// # Errors
    /// Fails if the name is taken, the settings are invalid, or the record cannot be saved.
    pub async fn make_template(&self, name: &str, settings: &NetworkSettings) -> Result<NetworkTemplate, NetworkError> {
        check_network_name(name)?;
        check(settings).map_err(|problem| NetworkError::Settings { problem })?;
        let _shaping = self.topology_lock.lock().await;
        if self.is_name_taken(name) {
            return Err(NetworkError::Exists { name: name.to_owned() });
        }
        let template = NetworkTemplate {
            id: hex::encode(rand::random::<[u8; 32]>()),
            created_at: now(),
            name: name.to_owned(),
            settings: settings.clone(),
        };
        let failed = |source| NetworkError::Record { name: name.to_owned(), source };
        self.records.put_template(&template).map_err(failed)?;
        self.lock().templates.insert(name.to_owned(), template.clone());
        self.emit_template_event(&template, NetworkChange::Created);
        Ok(template)
    }

    /// Removes a configuration network. Succeeds if it does not exist.
    ///
    /// # Errors
    /// Fails if networks were created from it, or the record cannot be removed.
    pub async fn remove_template(&self, name: &str) -> Result<(), NetworkError> {
        let _shaping = self.topology_lock.lock().await;
        let template = {
            let state = self.lock();
            if state.networks.values().any(|network| network.settings.made_from.as_deref() == Some(name)) {
                return Err(NetworkError::TemplateInUse { name: name.to_owned() });
            }
            match state.templates.get(name) {
                Some(template) => template.clone(),
                None => return Ok(()),
            }
        };
        let failed = |source| NetworkError::Record { name: name.to_owned(), source };
        self.records.remove_template(&template).map_err(failed)?;
        self.lock().templates.remove(name);
        self.emit_template_event(&template, NetworkChange::Removed);
        Ok(())
    }

    /// All configuration networks, sorted by name.
    #[must_use]
    pub fn templates(&self) -> Vec<NetworkTemplate> {
        self.lock().templates.values().cloned().collect()
    }

    /// Whether a network or configuration network has this name.
    pub(super) fn is_name_taken(&self, name: &str) -> bool {
        let state = self.lock();
        state.networks.contains_key(name) || state.templates.contains_key(name)
    }

    fn emit_template_event(&self, template: &NetworkTemplate, change: NetworkChange) {
        let (id, name) = (template.id.clone(), template.name.clone());
        self.emitter.emit(|| ChangedNetwork { id, name, driver: DRIVER, change });
    }
}
