//! Pure. A restored cluster has the routes of its backup. Its hosts know which paths were protected later, and close them.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{IngressDocument, ServedRoute, Tls, users};
use crate::name::StackName;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoredRoutes {
    /// The generation of the routes in the backup.
    pub backup: u64,
    /// The first generation after the restore. Those in between are lost.
    pub since: u64,
    /// The stacks that were not deployed since, each with its closed addresses as `HOST/PATH`.
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub closed: BTreeMap<StackName, BTreeSet<String>>,
    /// The stacks that were deployed or removed since. Hosts may know further ones than the backup.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub confirmed: BTreeSet<StackName>,
    /// A host has compared the backup with its later routes, or none can. Until then, all routes of those stacks are closed.
    pub is_compared: bool,
    /// The trusted proxies of the backup that were removed later.
    #[schema(value_type = Vec<String>)]
    pub distrusted: Vec<IpNet>,
    /// The `basic_auth` secrets of the backup with passwords that were revoked later, as `STACK/KEY`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked: BTreeSet<String>,
}

impl RestoredRoutes {
    fn close(&mut self, stack: &StackName, address: String) {
        if !self.confirmed.contains(stack) {
            self.closed.entry(stack.clone()).or_default().insert(address);
        }
    }

    /// Adds what a host has found.
    pub fn merge(&mut self, other: &Self) {
        for (stack, addresses) in &other.closed {
            addresses.iter().for_each(|address| self.close(stack, address.clone()));
        }
        self.is_compared |= other.is_compared && other.since == self.since;
        self.distrusted.extend(&other.distrusted);
        self.revoked.extend(other.revoked.iter().cloned());
    }
}

impl ServedRoute {
    fn target(&self) -> impl PartialEq {
        let (route, options) = (&self.route, &self.route.options);
        // Tasks trust these headers, and a rewrite or a redirect can hide a path.
        let request = (route.strip_path, &options.rewrites, &options.redirects, &options.request_headers);
        (&self.service, route.port, options.protocol, request)
    }

    /// Whether it lacks the encryption of `other`, or a certificate that clients or the proxy could verify.
    fn has_weaker_tls_than(&self, other: &Self) -> bool {
        let level = |served: &Self| (served.route.tls != Tls::None, served.route.tls != Tls::Internal);
        level(self) < level(other) || (self.backend_ca.is_none() && other.backend_ca.is_some())
    }

    fn has_more_passwords_than(&self, other: &Self) -> bool {
        let logins = |served: &Self| served.users.as_ref().and_then(|content| users(content).ok()).unwrap_or_default();
        let theirs = logins(other);
        other.route.basic_auth.is_some() && logins(self).iter().any(|(user, hash)| theirs.get(user) != Some(hash))
    }

    /// Whether it admits a client that `other` does not.
    fn admits_more_than(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.route, &other.route);
        own.lost_rule(theirs).is_some()
            || own.allows_more_than(theirs)
            || (own.options.cors.is_some() && own.options.cors != theirs.options.cors)
            || self.has_more_passwords_than(other)
            || (theirs.options.forward_auth.is_some() && own.options.forward_auth != theirs.options.forward_auth)
    }
}

impl IngressDocument {
    /// Closes what `previous`, the host's last document, has closed, or has protected better or sent elsewhere than the backup.
    pub fn keep_protection(&mut self, previous: &Self) {
        let Some(mut restored) = self.restored.take() else { return };
        previous.restored.iter().for_each(|earlier| restored.merge(earlier));
        if (restored.backup..restored.since).contains(&previous.generation) {
            restored.is_compared = true;
            for ServedRoute { route, service, .. } in self.routes.iter().chain(&previous.routes) {
                let address = format!("{}{}", route.host, route.path);
                let Some(new) = self.serving_as(&route.host, &route.path, route.is_tcp()) else {
                    // Nothing serves it, and an operator must learn of that.
                    restored.close(&service.stack, address);
                    continue;
                };
                let old = previous.serving_as(&route.host, &route.path, route.is_tcp());
                let was_in_maintenance =
                    previous.maintenance.contains_key(&route.host) && !self.maintenance.contains_key(&route.host);
                // The stack of a wildcard knows nothing of the rules of a name that had left it.
                let is_owner = restored.closed.contains_key(&service.stack) || new.route.host != route.host;
                let stack = if is_owner { &service.stack } else { &new.service.stack };
                let is_unfit = |old: &ServedRoute| {
                    new.target() != old.target() || new.admits_more_than(old) || new.has_weaker_tls_than(old)
                };
                let had_moved =
                    self.passed_names.contains(&route.host) && previous.certificates.contains_key(&route.host);
                if was_in_maintenance || had_moved || old.is_none_or(is_unfit) {
                    restored.close(stack, address);
                }
            }
            // Also under another address.
            let secret =
                |served: &ServedRoute| Some(format!("{}/{}", served.service.stack, served.route.basic_auth.as_ref()?));
            let later: BTreeMap<_, _> = previous.routes.iter().filter_map(|old| Some((secret(old)?, old))).collect();
            let revoked = self.routes.iter().filter_map(|new| {
                secret(new).filter(|secret| later.get(secret).is_some_and(|old| new.has_more_passwords_than(old)))
            });
            restored.revoked.extend(revoked);
            let is_removed =
                |network: &&IpNet| !previous.settings.trusted_proxies.iter().any(|later| later.contains(*network));
            restored.distrusted.extend(self.settings.trusted_proxies.iter().filter(is_removed));
        }
        // Once the cluster has removed one too, an operator may add it again.
        restored.distrusted =
            self.settings.trusted_proxies.extract_if(.., |network| restored.distrusted.contains(network)).collect();
        self.restored = Some(restored);
    }
}
