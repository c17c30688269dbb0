//! Pure. The state of the ingress: which services have routes, on which network the proxies reach them, and the settings.

pub mod certificates;
pub mod earlier;
mod foreign_wildcards;
pub mod handover;
mod maintenance;
pub mod protection;
pub mod redirects;
pub(crate) mod restore;
mod retained;
pub mod secrets;
pub mod substitutes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};
use stack_model::ingress::{
    AcmeSettings, DnsProvider, DnsSettings, IngressRoute, IngressSettings, PORTS, PreviousPort, RestoredRoutes, Tls,
};
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::{Protocol, ServiceSpec};
use stack_model::{Availability, Content, ContentId, Node, NodeId, ServiceKey, StackName, Task, TaskId};

use self::certificates::{CertificateRecord, Issuer};
use self::earlier::EarlierRoutes;
use self::handover::{Handover, Predecessor};
use self::protection::{FormerRoute, Protection};
use self::substitutes::FormerTls;
use crate::networks;
use crate::rejected::Rejected;
use crate::rollout::is_current;
use crate::shared_map::sides;
use crate::state::{Service, State};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ingress {
    /// The revision that last changed the document of any host.
    pub generation: u64,
    /// Derived from the services after each entry.
    pub services: OrdMap<ServiceKey, RoutedService>,
    pub settings: Arc<IngressSettings>,
    pub account: Option<Arc<AcmeAccount>>,
    pub dns: Option<Arc<DnsSettings>>,
    /// The certificate and key of the CA for `tls: internal`, in PEM. Browsers trust it, so it is not the cluster's CA.
    pub internal_ca: Option<Arc<Content>>,
    /// Certificates by host name. They outlive their routes until they expire.
    pub acme: OrdMap<String, CertificateRecord>,
    pub internal: OrdMap<String, CertificateRecord>,
    /// HTML pages by host name.
    pub maintenance: OrdMap<String, Arc<str>>,
    /// By host name, while a route waits for its certificate.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub former_tls: OrdMap<String, FormerTls>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<Arc<RestoredRoutes>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcmeAccount {
    pub settings: AcmeSettings,
    /// The account's URL and key, in the JSON of `instant-acme`.
    pub credentials: Content,
}

/// A service with routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedService {
    pub routes: Vec<IngressRoute>,
    /// The networks that all hosts join to reach its tasks.
    pub networks: BTreeSet<String>,
    /// The secrets that its routes name, by their keys in the stack file.
    pub secrets: BTreeMap<String, ContentId>,
    pub has_canaries: bool,
    pub is_stopped: bool,
    /// The ports that a rollout is replacing, by the new port. It is what release 0.3 has instead of `earlier`.
    pub previous_ports: BTreeMap<u16, PreviousPort>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub handovers: Vec<Handover>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<EarlierRoutes>,
}

impl RoutedService {
    /// The contents that proxies get for it.
    pub(crate) fn contents(&self) -> impl Iterator<Item = &ContentId> {
        let earlier = self.earlier.iter().chain(self.predecessors().flat_map(|old| &old.earlier));
        self.secrets
            .values()
            .chain(earlier.flat_map(|earlier| earlier.roots.values()))
            .chain(self.predecessors().flat_map(|old| &old.users))
            .chain(self.former_routes().flat_map(|former| &former.users))
    }

    fn former_routes(&self) -> impl Iterator<Item = &FormerRoute> + Clone {
        self.protection.iter().flat_map(|protection| &protection.routes)
    }

    /// Whether it depends on the states of tasks.
    #[must_use]
    pub const fn is_in_transition(&self) -> bool {
        !self.handovers.is_empty() || self.protection.is_some() || !self.earlier.is_empty()
    }

    #[must_use]
    pub fn handover(&self, route: &IngressRoute) -> Option<&Handover> {
        self.handovers.iter().find(|handover| self.routes.get(handover.route) == Some(route))
    }

    /// A route whose path is what `strip_path` removes.
    fn for_tasks(&self, route: &IngressRoute) -> IngressRoute {
        let prefix = self.handover(route).and_then(|handover| handover.prefix.as_ref());
        IngressRoute { path: prefix.unwrap_or(&route.path).clone(), ..route.clone() }
    }

    /// The other service that still gets the requests of a route.
    #[must_use]
    pub fn predecessor(&self, route: &IngressRoute) -> Option<&Predecessor> {
        self.handover(route)?.predecessor.as_ref()
    }

    fn predecessors(&self) -> impl Iterator<Item = &Predecessor> {
        self.handovers.iter().filter_map(|handover| handover.predecessor.as_ref())
    }
}

/// An operator's change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum IngressChange {
    Settings(IngressSettings),
    Account(AcmeAccount),
    Dns(Option<DnsSettings>),
    /// `None` ends the maintenance.
    Maintenance {
        host: String,
        page: Option<String>,
    },
    /// Orders a certificate now, even during a backoff.
    Renew {
        host: String,
    },
    /// By the leader: what hosts have closed after a restore.
    Close(RestoredRoutes),
}

impl IngressChange {
    /// Whether release 0.3 can read it.
    #[must_use]
    pub const fn is_in_0_3(&self) -> bool {
        !matches!(self, Self::Close(_) | Self::Dns(Some(DnsSettings { provider: DnsProvider::Client { .. }, .. })))
    }
}

impl Ingress {
    pub(crate) const fn is_untouched(&self) -> bool {
        self.generation == 0
    }

    pub fn routes(&self) -> impl Iterator<Item = (&ServiceKey, &RoutedService, &IngressRoute)> + Clone {
        self.services.iter().flat_map(|(key, routed)| routed.routes.iter().map(move |route| (key, routed, route)))
    }

    /// The former routes of a stack whose rules stay for its old tasks.
    pub fn kept_routes<'a>(&'a self, stack: &StackName) -> impl Iterator<Item = &'a IngressRoute> + use<'a> {
        self.of_stack(stack).flat_map(|(_, routed)| {
            routed.predecessors().map(|old| &old.route).chain(routed.former_routes().map(|former| &former.route))
        })
    }

    /// The service that answers the `forward_auth` of a stack's route, and the index of its own route.
    #[must_use]
    pub fn authenticator(&self, stack: &StackName, route: &IngressRoute) -> Option<(&ServiceKey, usize)> {
        let auth = route.options.forward_auth.as_ref()?;
        let (key, routed) = self.services.get_key_value(&auth.key(stack)?)?;
        Some((key, routed.routes.iter().position(|other| other.can_authenticate(auth))?))
    }

    /// The port on which a service gets the requests of a route, as its owner or as a predecessor, and that of its older tasks.
    fn upstream(&self, key: &ServiceKey, route: &IngressRoute) -> Option<(u16, Option<&PreviousPort>)> {
        self.same_address(key, route).find_map(|(owner, routed, former)| {
            if owner == key {
                let port = former.port.filter(|_| handover::kind(former) == handover::kind(route));
                return port.map(|port| (port, routed.previous_ports.get(&port)));
            }
            routed.predecessor(former).filter(|old| old.service == *key).map(|old| (old.port, old.previous.as_ref()))
        })
    }

    /// The routes of a service's stack with the address of this one, its own first.
    fn same_address<'a>(
        &'a self,
        key: &ServiceKey,
        route: &IngressRoute,
    ) -> impl Iterator<Item = (&'a ServiceKey, &'a RoutedService, &'a IngressRoute)> {
        let services = self.services.get_key_value(key).into_iter().chain(self.of_stack(&key.stack));
        services.filter_map(|(owner, routed)| {
            Some((owner, routed, routed.routes.iter().find(|other| other.has_same_address(route))?))
        })
    }

    pub fn of_stack<'a>(
        &'a self,
        stack: &StackName,
    ) -> impl Iterator<Item = (&'a ServiceKey, &'a RoutedService)> + use<'a> {
        let (stack, first) = (stack.clone(), ServiceKey::lower_bound(stack.clone()));
        self.services.range(first..).take_while(move |(key, _)| key.stack == stack)
    }

    /// Whether a service still gets the requests of a route that `recipient` has taken from it, directly or by a redirect.
    pub(crate) fn stands_in(&self, giver: &ServiceKey, recipient: &ServiceKey) -> bool {
        let Some(own) = self.services.get(recipient) else { return false };
        let awaited = || own.handovers.iter().filter_map(|one| own.routes.get(one.route));
        let leads_there = |route: &IngressRoute| match handover::visited(self, giver, &route.host, &route.path) {
            Some((key, ..)) => route.port.is_none() && key == recipient,
            // The target may have only longer paths.
            None => redirects::redirect_target(route).is_some_and(|host| awaited().any(|one| one.host == host)),
        };
        let redirects = |routed: &RoutedService| {
            let given =
                routed.handovers.iter().filter(|one| one.predecessor.as_ref().is_some_and(|old| old.service == *giver));
            given.filter_map(|one| routed.routes.get(one.route)).any(leads_there)
        };
        own.predecessors().any(|old| old.service == *giver)
            || self.of_stack(&giver.stack).any(|(_, one)| redirects(one))
    }

    /// Whether all hosts must join a network for this service.
    pub(crate) fn needs_network(&self, service: &ServiceKey, network: &str) -> bool {
        let mut predecessors = self.of_stack(&service.stack).flat_map(|(_, routed)| routed.predecessors());
        self.services.get(service).is_some_and(|routed| routed.networks.contains(network))
            || predecessors.any(|old| old.service == *service && old.networks.contains(network))
    }
}

/// The stack whose routes have a host name.
#[must_use]
pub fn owner<'a>(state: &'a State, host: &str) -> Option<&'a StackName> {
    state.ingress.routes().find(|(.., route)| route.host.eq_ignore_ascii_case(host)).map(|(key, ..)| &key.stack)
}

pub(crate) fn change(state: &mut State, change: IngressChange) -> Result<(), Rejected> {
    let keeps_orders = state.controllers_support(PROTOCOL_0_4);
    let (revision, now, ingress) = (state.revision, state.time, &mut state.ingress);
    let find = |ingress: &Ingress, host: &str| {
        let route = ingress.routes().find(|(_, _, route)| route.host == host);
        route.map(|(_, _, route)| route.tls.clone()).ok_or_else(|| Rejected::UnknownRoute { host: host.to_owned() })
    };
    match change {
        IngressChange::Settings(settings) => ingress.settings = Arc::new(settings),
        IngressChange::Account(account) => {
            // Orders belong to their account.
            let is_same =
                keeps_orders && ingress.account.as_ref().is_some_and(|old| old.credentials == account.credentials);
            ingress.account = Some(Arc::new(account));
            certificates::change_all(ingress, revision, |record| {
                (record.order, record.failure) = (record.order.take().filter(|_| is_same), None);
            });
        }
        IngressChange::Close(found) => ingress.close(&found),
        IngressChange::Dns(None) if ingress.routes().any(|(_, _, route)| route.needs_dns()) => {
            let reason = "certificates of routes are renewed with it; `stack ingress ls` lists them".to_owned();
            return Err(Rejected::NotPossible { action: "remove the DNS provider".to_owned(), reason });
        }
        IngressChange::Dns(dns) => {
            ingress.dns = dns.map(Arc::new);
            certificates::change_all(ingress, revision, |record| record.failure = None);
        }
        IngressChange::Maintenance { host, page } => {
            if page.is_some() || !ingress.maintenance.contains_key(&host) {
                find(ingress, &host)?;
            }
            match page {
                Some(page) => ingress.maintenance.insert(host, page.into()),
                None => ingress.maintenance.remove(&host),
            };
        }
        IngressChange::Renew { host } => {
            let tls = find(ingress, &host)?;
            let Some(issuer) = Issuer::of(&tls) else {
                let reason = format!("the cluster issues no certificate for `tls: {}`", tls.as_str());
                return Err(Rejected::NotPossible { action: format!("renew `{host}`"), reason });
            };
            if let Some(record) = ingress.records_mut(issuer).get_mut(&host) {
                (record.revision, record.failure) = (revision, None);
                record.issued.iter_mut().for_each(|issued| issued.renew_at = now);
            }
        }
    }
    Ok(())
}

fn publishes_proxy_port(service: &ServiceSpec) -> Option<u16> {
    let tcp = service.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    tcp.filter_map(|port| port.published).find(|port| PORTS.contains(port))
}

/// Whether any service publishes a port of the proxy.
#[must_use]
pub fn are_ports_published(state: &State) -> bool {
    state.services.values().any(|service| publishes_proxy_port(&service.spec).is_some())
}

/// Rejects the new services of a stack if they take a host name of another stack, or if routes and published ports would compete
/// for 80 or 443.
pub(crate) fn check(
    state: &State,
    stack: &StackName,
    services: &BTreeMap<ServiceKey, ServiceSpec>,
) -> Result<(), Rejected> {
    let own = || services.iter();
    if own().all(|(_, spec)| spec.ingress.is_empty() && publishes_proxy_port(spec).is_none()) {
        return Ok(());
    }
    // An unfinished update may still be rolled back automatically, which nothing checks.
    let others = state.services.iter().filter(|(key, service)| key.stack != *stack && !service.removing);
    let others = others.flat_map(|(key, service)| {
        let previous = service.previous.iter().filter(|_| service.rollout.is_unfinished());
        previous.map(|previous| &previous.spec).chain([&service.spec]).map(move |spec| (key, &**spec))
    });
    let hosts: BTreeMap<&str, &ServiceKey> =
        own().flat_map(|(key, spec)| spec.ingress.iter().map(move |route| (route.host.as_str(), key))).collect();
    let declared = others.clone().flat_map(|(key, spec)| spec.ingress.iter().map(move |route| (key, route)));
    let moving = state.ingress.routes().filter(|(key, routed, _)| key.stack != *stack && !routed.handovers.is_empty());
    for (other, route) in declared.chain(moving.map(|(key, _, route)| (key, route))) {
        if let Some(service) = hosts.get(route.host.as_str()) {
            let reason = format!("the host name belongs to stack `{}`; remove its routes there first", other.stack);
            return Err(Rejected::NotPossible { action: format!("route `{}` to `{service}`", route.host), reason });
        }
    }
    let routed = own().chain(others.clone()).find(|(_, spec)| !spec.ingress.is_empty());
    let published = own().chain(others).find_map(|(key, spec)| Some((key, publishes_proxy_port(spec)?)));
    let (Some((routed, _)), Some((publisher, port))) = (routed, published) else { return Ok(()) };
    Err(Rejected::NotPossible {
        action: format!("deploy stack `{stack}`"),
        reason: format!(
            "`{publisher}` publishes port {port}, which the ingress needs for the routes of `{routed}`; replace that port with an \
             `x-stack-ingress` route, or publish another one. A proxy of your own gets all other names with `host: '*'`"
        ),
    })
}

/// Updates the derived fields after an entry. The cost is proportional to the change.
pub(crate) fn track(before: &State, state: &mut State) {
    let is_routed = |key: &ServiceKey| state.ingress.services.contains_key(key);
    let mut changed: BTreeSet<ServiceKey> = BTreeSet::new();
    let mut stacks = BTreeSet::new();
    for item in before.services.diff(&state.services) {
        let (DiffItem::Add(key, service)
        | DiffItem::Remove(key, service)
        | DiffItem::Update { new: (key, service), .. }) = item;
        changed.extend((!service.spec.ingress.is_empty() || is_routed(key)).then(|| key.clone()));
        stacks.insert(&key.stack);
    }
    if !state.ingress.services.is_empty() {
        for item in before.stacks.diff(&state.stacks) {
            let DiffItem::Update { new: (name, stack), .. } = item else { continue };
            let keys =
                stack.spec.services.keys().map(|service| ServiceKey { stack: name.clone(), service: service.clone() });
            changed.extend(keys.filter(is_routed));
        }
        for (old, new) in before.tasks.diff(&state.tasks).map(sides) {
            let Some((_, task)) = new.or(old) else { continue };
            let has_come_or_gone = old.is_none() || new.is_none();
            changed.extend((has_come_or_gone && is_routed(&task.service)).then(|| task.service.clone()));
            stacks.insert(&task.service.stack);
        }
        if before.secrets.diff(&state.secrets).next().is_some() || before.ingress.restored != state.ingress.restored {
            stacks.extend(state.stacks.keys());
        }
        let routed = stacks.into_iter().flat_map(|stack| state.ingress.of_stack(stack));
        changed.extend(routed.filter(|(_, routed)| routed.is_in_transition()).map(|(key, _)| key.clone()));
    }
    let (mut affected_networks, mut rerouted) = (BTreeSet::new(), BTreeSet::new());
    for key in changed {
        let old = state.ingress.services.get(&key);
        let new = state.services.get(&key).and_then(|service| routed(&before.ingress, state, &key, service));
        if old == new.as_ref() {
            continue;
        }
        if old.map(|old| &old.routes) != new.as_ref().map(|new| &new.routes) && state.controllers_support(PROTOCOL_0_4)
        {
            rerouted.insert(key.stack.clone());
        }
        for routed in old.into_iter().chain(&new) {
            affected_networks
                .extend(routed.predecessors().flat_map(|old| &old.networks).chain(&routed.networks).cloned());
        }
        match new {
            Some(new) => state.ingress.services.insert(key, new),
            None => state.ingress.services.remove(&key),
        };
    }
    rerouted.iter().for_each(|stack| protection::track(&before.ingress, state, stack));
    affected_networks.iter().for_each(|name| networks::settle_hosts(state, name));
    let is_drained = |node: Option<(&NodeId, &Node)>| node.is_some_and(|(_, node)| is_drained(node));
    let has_drain_changed = !state.ingress.services.is_empty()
        && before.nodes.diff(&state.nodes).map(sides).any(|(old, new)| is_drained(old) != is_drained(new))
        && state.controllers_support(PROTOCOL_0_4);
    if before.ingress != state.ingress || has_drain_changed {
        if state.controllers_support(PROTOCOL_0_4) {
            substitutes::track(before, state);
        }
        maintenance::track(before, state);
        state.ingress.generation = state.revision;
    }
}

/// One network of each version that has tasks. An internal network gets no hosts if the task has another one.
fn proxied_networks(state: &State, key: &ServiceKey, service: &Service) -> BTreeSet<String> {
    let is_internal = |name: &&String| state.networks.get(*name).is_some_and(|network| network.spec.internal);
    let specs = state.tasks_of(key).filter(|task| !task.addresses.is_empty()).map(|task| &task.spec);
    specs.chain([&service.task_spec]).filter_map(|spec| spec.networks.keys().min_by_key(is_internal).cloned()).collect()
}

fn routed(before: &Ingress, state: &State, key: &ServiceKey, service: &Service) -> Option<RoutedService> {
    if service.spec.ingress.is_empty() || service.removing {
        return None;
    }
    let (old, (routes, handovers)) = (state.ingress.services.get(key), handover::all(before, state, key, service));
    // After an automatic rollback, the stack may no longer have the secret.
    let content = |name: &String| {
        let current = || state.stacks.get(&key.stack)?.spec.secrets.get(name)?.content.clone();
        let earlier = || {
            let mut versions = state.stacks.get(&key.stack)?.versions.iter().rev();
            versions.find_map(|version| version.spec.as_ref()?.secrets.get(name)?.content.clone())
        };
        Some((name.clone(), current().or_else(|| old?.secrets.get(name).cloned()).or_else(earlier)?))
    };
    let has_ports = routes.iter().any(|route| route.port.is_some());
    let former = handovers.iter().filter_map(|handover| Some(&handover.predecessor.as_ref()?.route));
    let kept = former.clone().flat_map(|route| route.tls.secrets().chain(&route.basic_auth));
    let updated = kept.filter_map(|name| Some((name.clone(), secrets::newest(state, &key.stack, name)?)));
    let declared = routes.iter().flat_map(IngressRoute::secrets).filter_map(content);
    let routed = RoutedService {
        routes: routes.clone(),
        networks: if has_ports { proxied_networks(state, key, service) } else { BTreeSet::new() },
        secrets: former.flat_map(IngressRoute::secrets).filter_map(content).chain(updated).chain(declared).collect(),
        has_canaries: service.rollout.has_canaries(),
        is_stopped: service.stopped || service.spec.mode.slots() == Some(0),
        previous_ports: routes
            .iter()
            .filter_map(|route| Some((route.port?, previous_port(before, state, (key, service), route)?)))
            .collect(),
        handovers,
        protection: None,
        earlier: Vec::new(),
    };
    let protection = old.and_then(|old| old.protection.clone()?.renewed(state, key, &routed));
    let earlier = state.controllers_support(PROTOCOL_0_4).then(|| earlier::all(before, state, (key, service), &routed));
    Some(RoutedService { protection, earlier: earlier.unwrap_or_default(), ..routed })
}

/// The port that tasks of other versions still listen on. It is that of the route before the change, and in a rollback that of the
/// failed version.
fn previous_port(
    ingress: &Ingress,
    state: &State,
    (key, service): (&ServiceKey, &Service),
    route: &IngressRoute,
) -> Option<PreviousPort> {
    let (before, previous) = ingress.upstream(key, route)?;
    let (port, until) = match previous {
        _ if route.port != Some(before) => (before, state.revision),
        Some(previous) => (previous.port, previous.until),
        None => return None,
    };
    let is_outdated =
        |task: &&Task| task.spec_version < until && !is_current(service, task) && !task.status.phase.is_terminal();
    let tasks: BTreeSet<TaskId> = state.tasks_of(key).filter(is_outdated).map(|task| task.id).collect();
    let may_heal = service.rollout.stable().is_some_and(|stable| stable.version < until);
    (!tasks.is_empty() || may_heal).then_some(PreviousPort { port, until, tasks })
}

/// The chain and key of a route's host, in PEM.
#[must_use]
pub fn certificate(state: &State, routed: &RoutedService, route: &IngressRoute) -> Option<Content> {
    if let Tls::Secret { .. } = route.tls {
        let parts = route.tls.secrets().map(|name| Some(state.contents.get(routed.secrets.get(name)?)?.0.as_slice()));
        return Some(join_pem(parts.collect::<Option<Vec<_>>>()?));
    }
    Some(state.ingress.records(Issuer::of(&route.tls)?).get(&route.host)?.issued.as_ref()?.pem.clone())
}

/// Joins PEM files, which may lack a final newline or start with a byte order mark.
#[must_use]
pub fn join_pem(files: Vec<&[u8]>) -> Content {
    let files: Vec<_> =
        files.into_iter().map(|file| file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file)).collect();
    Content(files.join(&b'\n'))
}

#[must_use]
pub fn is_drained(node: &Node) -> bool {
    node.availability == Availability::Drain && node.description.protocol >= PROTOCOL_0_4
}
