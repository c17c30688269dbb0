//! Pure. A rollback also restores the passwords, networks and certificates of routes, which may have been replaced for a reason.

use std::collections::BTreeSet;

use stack_certificates::x509;
use stack_impact::substitutes::certificate_in;
use stack_model::ingress::{IngressRoute, serving_route_as, users};
use stack_model::{Content, StackSpec, Timestamp};
use stack_planner::State;

use super::ingress_checks::routes_of;

fn content<'a>(state: &'a State, spec: &StackSpec, key: &str) -> Option<&'a Content> {
    state.contents.get(spec.secrets.get(key)?.content.as_ref()?)
}

/// Replaces the expired certificates of `restored` with those that their names have now.
pub(super) fn keep_valid_certificates(state: &State, present: &StackSpec, restored: &mut StackSpec, now: Timestamp) {
    let has_expired = |pem: Content| x509::validity(&pem).is_ok_and(|(_, end)| end < now);
    let expired = routes_of(restored).filter(|route| certificate_in(state, restored, route).is_some_and(has_expired));
    let expired: BTreeSet<String> = expired.map(|route| route.host.clone()).collect();
    for route in restored.services.values_mut().flat_map(|service| &mut service.ingress) {
        let mut current = routes_of(present).filter(|other| other.host == route.host && other.tls.is_terminated());
        let Some(current) = current.next().filter(|_| expired.contains(&route.host)) else { continue };
        route.tls = current.tls.clone();
        let secrets = route.tls.secrets().filter_map(|key| Some((key.clone(), present.secrets.get(key)?.clone())));
        restored.secrets.extend(secrets);
    }
}

pub(super) fn warnings(state: &State, restored: &StackSpec) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    let Some(present) = state.stacks.get(&restored.name).map(|stack| &*stack.spec) else { return warnings };
    let logins = |spec, route: &IngressRoute| users(content(state, spec, route.basic_auth.as_ref()?)?).ok();
    for address in routes_of(present).chain(routes_of(restored)) {
        let routes = [present, restored]
            .map(|spec| serving_route_as(routes_of(spec), &address.host, &address.path, address.is_tcp()));
        let ([Some(now), Some(then)], url) = (routes, address.url()) else { continue };
        if let Some((now, then)) = logins(present, now).zip(logins(restored, then))
            && then.iter().any(|(user, hash)| now.get(user) != Some(hash))
        {
            warnings.insert(format!("{url} accepts passwords again that were changed or removed since"));
        }
        if !then.allow.is_empty() && then.allows_more_than(now) {
            warnings.insert(format!("{url} admits networks again that were removed from its `allow`"));
        }
        if certificate_in(state, restored, then).is_some_and(|pem| Some(pem) != certificate_in(state, present, now)) {
            warnings.insert(format!("{} gets its earlier certificate back", address.host));
        }
    }
    warnings
}

/// Also those that `stack` finds by itself.
pub(super) fn warnings_for_docker(state: &State, restored: &StackSpec) -> BTreeSet<String> {
    let present = state.stacks.get(&restored.name).into_iter().flat_map(|stack| routes_of(&stack.spec));
    let lost =
        present.filter_map(|now| match serving_route_as(routes_of(restored), &now.host, &now.path, now.is_tcp()) {
            Some(then) => Some(format!("{} no longer has `{}`", now.url(), then.lost_rule(now)?)),
            None => Some(format!("{} no longer has a route", now.url())),
        });
    lost.chain(warnings(state, restored)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use stack_model::ContentId;

    use super::*;

    #[test]
    fn only_an_expired_certificate_is_not_restored() {
        let day = |number: u8| Timestamp(1_790_000_000_000 + u64::from(number) * 86_400_000);
        let (mut state, ca) = (State::default(), x509::new_ca("test", day(0)).unwrap());
        let [earlier, renewed, renamed] = [(0, "site"), (60, "site"), (61, "other")].map(|(issued, key)| {
            let id = ContentId::of_bytes([issued; 32]);
            state.contents.insert(id.clone(), x509::issue(&ca, "a.test", day(issued)).unwrap());
            let route = json!({"host": "a.test", "path": "/", "port": 80, "tls": {"secret": {"certificate": key}}});
            let web = json!({"container": {"image": {"reference": "web"}}, "mode": "global", "ingress": [route]});
            let spec = json!({"name": "app", "services": {"web": web}, "secrets": {key: {"content": id}}});
            serde_json::from_value::<StackSpec>(spec).unwrap()
        });
        let served = |spec: &StackSpec| certificate_in(&state, spec, routes_of(spec).next().unwrap()).unwrap();
        for (present, now, expected) in [(&renewed, 80, &earlier), (&renewed, 100, &renewed), (&renamed, 100, &renamed)]
        {
            let mut restored = earlier.clone();
            keep_valid_certificates(&state, present, &mut restored, day(now));
            assert!(served(&restored) == served(expected), "day {now}");
        }
    }
}
