//! A change of the encryption of networks that is undone if hosts lose each other. A firewall may admit only one kind of traffic.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A conversion that nobody has confirmed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Conversion {
    /// The revision at which it began or was last repeated.
    pub revision: u64,
    pub encrypted: bool,
    pub previous_default: bool,
    pub networks: BTreeSet<String>,
}

impl Conversion {
    /// For a network outside of stack files that takes the default meanwhile. Its own record does not say so.
    pub fn include(&mut self, network: &str) {
        if self.previous_default != self.encrypted {
            self.networks.insert(network.to_owned());
        }
    }

    /// A repeated command continues an interrupted one, and can undo both.
    #[must_use]
    pub fn after(mut self, pending: Option<Self>) -> Self {
        if let Some(pending) = pending.filter(|pending| pending.encrypted == self.encrypted) {
            self.previous_default = pending.previous_default;
            self.networks.extend(pending.networks);
        }
        self
    }
}
