//! Pure. `x-stack-ingress`.

mod bypasses;
mod options;

use std::net::IpAddr;

use ipnet::IpNet;
use stack_model::ingress::{IngressRoute, Tls};
use stack_model::{StackSpec, validation};

use super::read::{self, Fields};
use super::service::not_allowed;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};
use crate::tree::{Node, shortened};

const KEY: &str = "x-stack-ingress";

pub(super) fn routes(service: &Fields<'_>, journal: &mut Journal) -> Vec<IngressRoute> {
    let list = service.path.key(KEY);
    let items = service.items(KEY).iter().enumerate();
    items.filter_map(|(index, node)| route(&Fields::new(node, list.index(index)), journal)).collect()
}

fn route(fields: &Fields<'_>, journal: &mut Journal) -> Option<IngressRoute> {
    let without_slash =
        |text: String| text.strip_suffix('/').filter(|rest| !rest.is_empty()).unwrap_or(&text).to_owned();
    let tls = tls(fields, journal);
    Some(IngressRoute {
        path: fields.text("path", journal).map_or_else(|| "/".to_owned(), without_slash),
        port: fields.integer("port", 1, u16::MAX.into(), journal).and_then(|port| port.try_into().ok()),
        redirect: fields.text("redirect", journal).map(without_slash),
        options: Box::new(options::read(fields, &tls, journal)),
        tls,
        strip_path: fields.boolean("strip_path", journal).unwrap_or(false),
        sticky: fields.boolean("sticky", journal).unwrap_or(false),
        allow: allow(fields, journal),
        basic_auth: fields.text("basic_auth", journal),
        hold: fields.duration("hold", journal),
        timeout: fields.duration("timeout", journal),
        host: fields.text("host", journal)?.to_ascii_lowercase(),
    })
}

fn tls(route: &Fields<'_>, journal: &mut Journal) -> Tls {
    let Some(node) = route.node("tls") else { return Tls::Acme };
    if node.as_mapping().is_some() {
        let fields = route.fields("tls");
        let certificate = fields.text("certificate", journal).unwrap_or_default();
        return Tls::Secret { certificate, key: fields.text("key", journal) };
    }
    let choices = [Tls::Acme, Tls::AcmeDns, Tls::AcmeTls, Tls::Internal, Tls::Passthrough, Tls::None];
    let names = choices.each_ref().map(Tls::as_str);
    choices.into_iter().find(|tls| node.as_text() == Some(tls.as_str())).unwrap_or_else(|| {
        not_allowed(node, &route.path.key("tls"), &names, journal);
        Tls::Acme
    })
}

fn allow(route: &Fields<'_>, journal: &mut Journal) -> Vec<IpNet> {
    let (list, items) = (route.path.key("allow"), route.items("allow"));
    if route.node("allow").is_some() && items.is_empty() {
        let problem = Problem::new(Code::BadValue, route.key_place("allow"), &list, "`allow` is empty".to_owned());
        journal.push(problem.hint("list the permitted networks, or remove the key to permit all"));
    }
    let network = |(index, node): (usize, &Node)| {
        let path = list.index(index);
        let text = read::text(node, &path, journal)?;
        let network = text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        if network.is_none() {
            let problem =
                Problem::new(Code::BadValue, node.place, &path, format!("{} is not a network", node.quoted()));
            journal.push(problem.hint("use an address or a network, such as `192.0.2.7` or `10.0.0.0/8`"));
        }
        network
    };
    items.iter().enumerate().filter_map(network).collect()
}

/// The keys of the secrets that routes name.
pub(super) fn secrets<'a>(top: &Fields<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    let services = top.node("services").and_then(Node::as_mapping).into_iter().flatten();
    let routes =
        services.flat_map(|(_, service)| service.node.get(KEY).and_then(Node::as_sequence).unwrap_or_default());
    let named = |route: &'a Node| {
        let of_tls = |key: &str| route.get("tls")?.get(key);
        [route.get("basic_auth"), route.get("backend_ca"), of_tls("certificate"), of_tls("key")]
    };
    routes.flat_map(named).flatten().filter_map(Node::as_text)
}

/// Reports the routes that the shared validation rejects, at the position of the value.
pub(super) fn check(spec: &StackSpec, top: &Fields<'_>, journal: &mut Journal) {
    let services = top.fields("services");
    for invalid in validation::invalid_routes(spec) {
        let service = services.fields(invalid.service.as_str());
        let list = service.path.key(KEY);
        let Some(node) = service.items(KEY).get(invalid.index) else { continue };
        let route = Fields::new(node, list.index(invalid.index));
        let place = route.node(invalid.key).unwrap_or(node).place;
        let text = format!("`{}` {}", shortened(&invalid.value), invalid.rule.problem);
        journal.push(Problem::new(Code::BadValue, place, &route.path.key(invalid.key), text).hint(invalid.rule.hint));
    }
    for bypass in bypasses::find(spec) {
        let service = services.fields(bypass.service.as_str());
        let Some(node) = service.items(KEY).get(bypass.index) else { continue };
        let bypasses::Bypass { address, protected, rule, .. } = &bypass;
        let text = format!("{address} reaches the path that {} protects, without its `{rule}`", protected.url());
        let problem = Problem::new(Code::BypassedRule, node.place, &service.path.key(KEY).index(bypass.index), text);
        journal.push(problem.hint(format!("add a route with `{rule}` for {address}, or use another port")));
    }
}
