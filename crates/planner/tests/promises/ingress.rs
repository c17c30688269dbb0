//! Routes: who owns a host name, how every host reaches the tasks, and which certificates are ordered.

use stack_impact::ingress::{document, document_for};
use stack_impact::substitutes;
use stack_model::ingress::{Challenge, ForwardAuth, IngressRoute, RouteProtocol, Tls};
use stack_model::release::RolloutAction;
use stack_model::{Availability, Content, ContentId, Phase, Readiness, SharedFile, StackSpec, Timestamp};
use stack_planner::ingress::IngressChange;
use stack_planner::ingress::certificates::{CertificateChange, CertificateRecord, Issued, Issuer, Work, schedule};
use stack_planner::{Command, Rejected};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack, stack_name};

use crate::releases::{control, deployed, end_newest};

fn routed(name: &str, version: &str, host: &str, port: u16) -> StackSpec {
    let web = service(&format!("web:{version}")).replicas(2).start_first();
    stack(name, [("web", web.with(|spec| spec.ingress.push(IngressRoute::new(host, port))))])
}

fn hosts_on_network(cluster: &Cluster) -> usize {
    cluster.state.networks["app_default"].hosts.len()
}

#[test]
fn every_host_joins_the_network_of_a_route_and_no_task_is_replaced_for_it() {
    let plain = stack("app", [("web", service("web:1").replicas(2).start_first())]);
    let mut cluster = deployed(4, plain.clone());
    let tasks = cluster.active("app/web");
    assert_eq!((hosts_on_network(&cluster), cluster.state.ingress.generation), (2, 0));
    cluster.deploy(routed("app", "1", "a.test", 80));
    cluster.join(5, 1000, 1 << 30);
    cluster.settle_over_time();
    assert_eq!(hosts_on_network(&cluster), 5);
    cluster.deploy(plain);
    cluster.settle_over_time();
    assert_eq!((hosts_on_network(&cluster), cluster.active("app/web")), (2, tasks));
    assert_eq!(document(&cluster.state).routes, []);
}

#[test]
fn a_host_name_belongs_to_one_stack() {
    let mut cluster = deployed(1, routed("app", "1", "a.test", 80));
    let rejected = cluster.refused(routed("other", "1", "a.test", 80)).to_string();
    assert!(rejected.contains("belongs to stack `app`"), "{rejected}");
    cluster.deploy(routed("other", "1", "*.a.test", 80));
    cluster.must(Command::RemoveStack { stack: stack_name("app") });
    cluster.deploy(routed("other", "1", "a.test", 80));
}

#[test]
fn routes_and_published_ports_do_not_share_80_and_443() {
    let own_proxy = |name: &str| stack(name, [("proxy", service("traefik").publish_on_host(443, 443))]);
    let mut cluster = deployed(1, own_proxy("app"));
    assert!(cluster.refused(routed("other", "1", "a.test", 80)).to_string().contains("`app/proxy` publishes port 443"));
    // One deploy can replace the proxy with routes.
    cluster.deploy(routed("app", "1", "a.test", 80));
    assert!(cluster.refused(own_proxy("other")).to_string().contains("the routes of `app/web`"));
}

#[test]
fn old_tasks_keep_their_port_while_a_release_changes_it() {
    let mut cluster = deployed(2, routed("app", "1", "a.test", 80));
    let old: Vec<_> = cluster.active("app/web").iter().map(|task| task.id).collect();
    let previous = |cluster: &Cluster| document(&cluster.state).routes.remove(0).previous;
    cluster.deploy(routed("app", "bad", "a.test", 81));
    end_newest(&mut cluster, "app/web", Phase::Failed);
    cluster.scale("app/web", 3);
    cluster.settle_over_time();
    let kept = previous(&cluster).unwrap();
    assert_eq!((kept.port, kept.tasks.len()), (80, 3));
    assert!(old.iter().all(|task| kept.tasks.contains(task)));
    cluster.deploy(routed("app", "2", "a.test", 81));
    cluster.settle_over_time();
    cluster.deploy(routed("app", "3", "a.test", 81));
    assert_eq!(previous(&cluster), None);
}

#[test]
fn only_routed_names_are_renewed_and_a_certificate_outlives_its_route() {
    let mut cluster = deployed(1, routed("app", "1", "a.test", 80));
    let next = |cluster: &Cluster| schedule(&cluster.state.ingress)[&(Issuer::Acme, "a.test")];
    let obtain = Work::Obtain(Challenge::Http);
    assert_eq!(next(&cluster), (obtain, Timestamp(0)));
    let issued = Issued::new(Content(b"pem".to_vec()), (Timestamp(0), Timestamp(9 << 50)), None);
    let record = Box::new(CertificateRecord { issued: Some(issued), ..CertificateRecord::default() });
    let put = Command::ChangeCertificate {
        change: CertificateChange::Put { issuer: Issuer::Acme, host: "a.test".to_owned(), record },
    };
    cluster.must(put.clone());
    assert!(matches!(cluster.apply(put), Err(Rejected::OutOfSequence { .. })), "a deposed leader overwrites nothing");

    cluster.deploy(routed("app", "1", "b.test", 80));
    assert_eq!((next(&cluster), document(&cluster.state).certificates.len()), ((Work::Forget, Timestamp(9 << 50)), 0));
    cluster.deploy(routed("app", "1", "a.test", 80));
    assert_eq!((next(&cluster), document(&cluster.state).certificates.len()), ((obtain, Timestamp(6 << 50)), 1));
    cluster.must(Command::ChangeIngress { change: IngressChange::Renew { host: "a.test".to_owned() } });
    assert_eq!(next(&cluster), (obtain, cluster.state.time));
}

#[test]
fn old_tasks_serve_http_until_a_new_one_is_ready_for_tcp() {
    let (protocol, tls) = (RouteProtocol::Tcp, Tls::Passthrough);
    let encrypted = |version| {
        let mut spec = routed("app", version, "a.test", 443);
        spec.services
            .values_mut()
            .for_each(|web| (web.ingress[0].options.protocol, web.ingress[0].tls) = (protocol, tls.clone()));
        spec
    };
    let served = |cluster: &Cluster| {
        let served = document(&cluster.state).routes.remove(0);
        let backends = cluster
            .active("app/web")
            .into_iter()
            .filter(|task| task.status.ready && !served.excluded.contains(&task.id));
        (served.route.options.protocol, served.route.port, backends.count())
    };
    let (plain, mut cluster) = ((RouteProtocol::Http, Some(80), 2), deployed(2, routed("app", "1", "a.test", 80)));
    cluster.deploy(encrypted("bad"));
    end_newest(&mut cluster, "app/web", Phase::Failed);
    assert_eq!(served(&cluster), plain);
    cluster.deploy(routed("app", "1", "a.test", 80));
    assert_eq!(served(&cluster), plain);
    cluster.deploy(encrypted("2"));
    assert_eq!(served(&cluster), plain);
    cluster.settle_over_time();
    assert_eq!(served(&cluster), (protocol, Some(443), 2));
}

fn with_routes(routes: &[IngressRoute]) -> StackSpec {
    stack("app", [("web", service("web:1").with(|spec| spec.ingress = routes.to_vec()))])
}

pub fn issue(cluster: &mut Cluster, host: &str) {
    let issued = Issued::new(Content(host.into()), (Timestamp(0), Timestamp(9 << 50)), None);
    let record = Box::new(CertificateRecord { issued: Some(issued), ..CertificateRecord::default() });
    cluster.must(Command::ChangeCertificate {
        change: CertificateChange::Put { issuer: Issuer::Acme, host: host.to_owned(), record },
    });
}

#[test]
fn a_name_is_served_as_before_until_it_has_its_certificate() {
    let route = |host| IngressRoute::new(host, 80);
    let mut cluster =
        deployed(1, with_routes(&[route("*.a.test"), IngressRoute { tls: Tls::None, ..route("*.plain.test") }]));
    issue(&mut cluster, "*.a.test");
    cluster.deploy(with_routes(&["b.a.test", "a.plain.test", "new.test"].map(route)));
    let served = |cluster: &Cluster| {
        let mut document = document(&cluster.state);
        substitutes::fill(&cluster.state, &mut document, cluster.state.time, |_| None);
        let pem = |host| document.certificates.get(host).map_or("-".into(), |pem| String::from_utf8_lossy(&pem.0));
        Vec::from_iter(document.routes.iter().map(|one| format!("{} {}", one.route.tls.as_str(), pem(&one.route.host))))
    };
    assert_eq!(served(&cluster), ["acme *.a.test", "none -", "acme -"]);
    let is_due = |now| substitutes::has_expired_certificate(&cluster.state, now, |_| None);
    assert_eq!([cluster.state.time, Timestamp(u64::MAX)].map(is_due), [false, true], "the substitute expires");
    ["b.a.test", "a.plain.test"].into_iter().for_each(|host| issue(&mut cluster, host));
    assert_eq!(served(&cluster), ["acme b.a.test", "acme a.plain.test", "acme -"]);
    assert!(cluster.state.ingress.former_tls.is_empty());
    cluster.deploy(with_routes(&[route("*.plain.test")]));
    assert_eq!(served(&cluster), ["acme -", "acme a.plain.test"]);
    issue(&mut cluster, "*.plain.test");
    assert_eq!(served(&cluster), ["acme *.plain.test"]);
}

#[test]
fn only_the_drained_host_learns_that_it_is_drained() {
    let mut cluster = deployed(2, routed("app", "1", "a.test", 80));
    let before = cluster.state.ingress.generation;
    cluster.set_availability(2, Availability::Drain);
    assert_eq!([1, 2].map(|number| document_for(&cluster.state, node(number)).is_drained), [false, true]);
    assert!(cluster.state.ingress.generation > before);
}

#[test]
fn only_the_named_service_authenticates() {
    let mut protected = IngressRoute::new("a.test", 80);
    protected.options.forward_auth = Some(ForwardAuth { service: "sso/web".to_owned(), ..ForwardAuth::default() });
    let mut cluster = deployed(1, routed("sso", "1", "login.test", 80));
    cluster.deploy(with_routes(&[protected]));
    assert_eq!(document(&cluster.state).routes[0].authenticator, Some(1));
    cluster.must(Command::RemoveStack { stack: stack_name("sso") });
    cluster.deploy(routed("thief", "1", "login.test", 80));
    assert_eq!(document(&cluster.state).routes[0].authenticator, None);
}

#[test]
fn a_restore_closes_what_was_protected_after_the_backup_until_the_next_deploy() {
    let open = IngressRoute::new("a.test", 80);
    let admin =
        IngressRoute { path: "/admin".to_owned(), allow: vec!["192.0.2.0/24".parse().unwrap()], ..open.clone() };
    let (protected, open) = (with_routes(&[open.clone(), admin]), with_routes(&[open]));
    let mut cluster = deployed(1, protected.clone());
    let older = document(&cluster.state);
    cluster.deploy(open.clone());
    let mut backup = cluster.state.clone();
    cluster.deploy(protected);
    let newer = document(&cluster.state);
    stack_planner::apply::recovery::recover_without_controllers(&mut backup, Timestamp(1 << 41), Some((node(1), 9)));
    let closed = |previous| {
        let mut restored = document_for(&backup, node(1));
        restored.keep_protection(previous);
        Vec::from_iter(restored.restored.unwrap().closed.into_values().flatten())
    };
    assert_eq!((closed(&older), closed(&newer)), (Vec::new(), vec!["a.test/admin".to_owned()]));
    cluster.state = backup;
    cluster.deploy(open);
    assert_eq!(cluster.state.ingress.restored, None);
}

#[test]
fn no_other_service_gets_an_address_that_an_absent_host_knows() {
    let file = |web: u32, private: u32| {
        let web =
            service(&format!("web:{web}")).replicas(6).with(|spec| spec.ingress.push(IngressRoute::new("a.test", 80)));
        let mut spec = stack("app", [("web", web), ("private", service(&format!("private:{private}")))]);
        spec.networks.entry("default".to_owned()).or_default().subnets.push("10.9.0.0/28".parse().unwrap());
        spec
    };
    let addresses = |cluster: &Cluster, key| {
        Vec::from_iter(cluster.active(key).iter().map(|task| task.addresses["app_default"][0]))
    };
    let mut cluster = deployed(2, file(0, 0));
    let known = addresses(&cluster, "app/web");
    cluster.set_readiness(2, Readiness::Down);
    for version in 1..20 {
        cluster.deploy(file(version / 3, version));
        cluster.settle_over_time();
        assert!(cluster.all_run_image("app/private", &format!("private:{version}")) && cluster.ready("app/web") == 6);
        assert!(!known.contains(&addresses(&cluster, "app/private")[0]));
    }
    let stored: stack_planner::State = serde_json::from_str(&serde_json::to_string(&cluster.state).unwrap()).unwrap();
    assert_eq!(stored.networks["app_default"], cluster.state.networks["app_default"]);
    cluster.set_readiness(2, Readiness::Ready);
    cluster.settle_over_time();
    assert_eq!((cluster.state.networks["app_default"].free(), cluster.state.stale_hosts.len()), (3, 0));
}

#[test]
fn addresses_stay_reserved_after_a_restore_until_every_host_has_new_tables() {
    let mut cluster = deployed(2, routed("app", "1", "a.test", 80));
    let (lost, free) = (cluster.state.clone(), |cluster: &Cluster| cluster.state.networks["app_default"].free());
    let before = free(&cluster);
    stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, cluster.now, None);
    cluster.must(Command::RemoveNode { id: node(1), force: true });
    assert_eq!(free(&cluster), before + 1, "the address of the host is free, and that of its task is not");
    cluster.must(crate::recovery::first_report(&lost, node(2)));
    cluster.settle_over_time();
    assert_eq!((free(&cluster), cluster.state.stale_hosts.len()), (before + 1, 0));
}

#[test]
fn a_name_is_passed_through_until_it_has_its_certificate() {
    let (terminated, mut passed) = (IngressRoute::new("a.test", 80), IngressRoute::new("a.test", 443));
    (passed.tls, passed.options.protocol) = (Tls::Passthrough, RouteProtocol::Tcp);
    let restricted = IngressRoute { allow: vec!["192.0.2.0/24".parse().unwrap()], ..terminated.clone() };
    let mut cluster = deployed(1, with_routes(std::slice::from_ref(&passed)));
    let is_passed = |cluster: &mut Cluster, route: &IngressRoute| {
        cluster.deploy(with_routes(std::slice::from_ref(route)));
        cluster.settle_over_time();
        let mut document = document(&cluster.state);
        substitutes::fill(&cluster.state, &mut document, cluster.state.time, |_| None);
        document.routes.iter().any(|served| served.route == passed)
    };
    assert!(is_passed(&mut cluster, &terminated));
    assert!(!is_passed(&mut cluster, &restricted));
    let mut wildcard = deployed(1, with_routes(&[IngressRoute { host: "*.test".to_owned(), ..passed.clone() }]));
    assert!(is_passed(&mut wildcard, &terminated));
    let mut exact = deployed(1, with_routes(std::slice::from_ref(&passed)));
    assert!(is_passed(&mut exact, &IngressRoute::new("*.test", 80)));
    issue(&mut cluster, "a.test");
    assert!(!is_passed(&mut cluster, &terminated));
}

#[test]
fn an_abort_does_not_bring_an_expired_certificate_back() {
    let mut cluster = Cluster::of_nodes(1);
    // The content of a certificate is its expiry.
    for (expiry, works) in [(9, true), (3, true), (6, false)] {
        let (mut spec, id) = (routed("app", &expiry.to_string(), "a.test", 80), ContentId::of_bytes([expiry; 32]));
        let tls = Tls::Secret { certificate: "pem".to_owned(), key: None };
        spec.services.values_mut().for_each(|web| web.ingress[0].tls = tls.clone());
        spec.secrets.insert("pem".to_owned(), SharedFile { content: Some(id.clone()), ..SharedFile::default() });
        let (spec, contents) = (Box::new(spec), [(id, Content(vec![expiry]))].into());
        cluster.must(Command::PutStack { spec, expected_revision: None, contents });
        if !works {
            control(&mut cluster, RolloutAction::Abort).unwrap();
        }
        cluster.settle_over_time();
    }
    let served = |now| {
        let (mut document, inspect) =
            (document(&cluster.state), |pem: &Content| Some((vec![], Timestamp(pem.0[0].into()))));
        substitutes::fill(&cluster.state, &mut document, Timestamp(now), inspect);
        document.certificates["a.test"].0[0]
    };
    assert_eq!([2, 4, 7].map(served), [3, 6, 3]);
}

#[test]
fn a_tcp_name_that_falls_to_a_wildcard_keeps_its_tasks_and_its_certificate() {
    let file = |name, version: &str, host, port| {
        let mut route = IngressRoute::new(host, port);
        route.options.protocol = RouteProtocol::Tcp;
        let web = service(&format!("{name}:{version}")).start_first();
        stack("app", [(name, web.with(|spec| spec.ingress.push(route)))])
    };
    for name in ["web", "site"] {
        let mut cluster = deployed(1, file("web", "1", "a.test", 80));
        issue(&mut cluster, "a.test");
        let served = |cluster: &Cluster| {
            let mut document = document(&cluster.state);
            substitutes::fill(&cluster.state, &mut document, cluster.state.time, |_| None);
            assert_eq!(document.certificates["a.test"].0, b"a.test");
            document.serving("a.test", "/").unwrap().service.to_string()
        };
        cluster.deploy(file(name, "bad", "*.test", 81));
        end_newest(&mut cluster, &format!("app/{name}"), Phase::Failed);
        assert_eq!(served(&cluster), "app/web");
        assert!(cluster.active("app/web").iter().any(|task| task.status.ready), "{name}");
        cluster.deploy(file(name, "2", "*.test", 81));
        cluster.settle_over_time();
        assert_eq!(served(&cluster), format!("app/{name}"));
    }
}

#[test]
fn a_restore_closes_a_name_that_would_lose_tls_or_its_public_certificate() {
    let file = |tls| with_routes(&[IngressRoute { tls, ..IngressRoute::new("a.test", 80) }]);
    for (old, new, count) in
        [(Tls::None, Tls::Internal, 1), (Tls::Internal, Tls::Acme, 1), (Tls::Acme, Tls::AcmeTls, 0)]
    {
        let mut cluster = deployed(1, file(old));
        let mut backup = cluster.state.clone();
        cluster.deploy(file(new));
        stack_planner::apply::recovery::recover_without_controllers(
            &mut backup,
            Timestamp(1 << 41),
            Some((node(1), 9)),
        );
        let mut restored = document_for(&backup, node(1));
        restored.keep_protection(&document(&cluster.state));
        assert_eq!(restored.restored.unwrap().closed.into_values().flatten().count(), count);
    }
}

#[test]
fn a_name_redirects_only_once_its_target_has_a_certificate() {
    let redirect = |host| IngressRoute {
        port: None,
        redirect: Some("https://new.test".to_owned()),
        ..IngressRoute::new(host, 80)
    };
    let mut root = IngressRoute::new("new.test", 80);
    root.options.response_headers.insert("strict-transport-security".to_owned(), "max-age=9".to_owned());
    let admin = IngressRoute {
        path: "/admin".to_owned(),
        allow: vec!["192.0.2.0/24".parse().unwrap()],
        ..IngressRoute::new("new.test", 81)
    };
    let mut cluster = deployed(1, with_routes(&[IngressRoute::new("old.test", 80)]));
    issue(&mut cluster, "old.test");
    cluster.deploy(with_routes(&[redirect("old.test"), redirect("unused.test"), root, admin]));
    cluster.settle_over_time();
    let served = |cluster: &Cluster| {
        let mut document = document(&cluster.state);
        substitutes::fill(&cluster.state, &mut document, cluster.state.time, |_| None);
        [("old.test", "/"), ("old.test", "/admin/x"), ("unused.test", "/")].map(|(host, path)| {
            let route = &document.serving(host, path).unwrap().route;
            assert!(route.options.response_headers.is_empty());
            (route.port, route.allow.len())
        })
    };
    assert_eq!(served(&cluster), [(Some(80), 0), (Some(81), 1), (None, 0)]);
    issue(&mut cluster, "new.test");
    assert_eq!(served(&cluster), [(None, 0); 3]);
}

#[test]
fn a_host_that_was_down_at_the_backup_opens_no_restored_route() {
    let mut cluster = deployed(2, with_routes(&[IngressRoute::new("a.test", 80)]));
    cluster.set_readiness(2, Readiness::Down);
    cluster.settle_over_time();
    let previous = document(&cluster.state);
    stack_planner::apply::recovery::recover_without_controllers(
        &mut cluster.state,
        Timestamp(1 << 41),
        Some((node(1), 9)),
    );
    let opens = |number| {
        let mut restored = document_for(&cluster.state, node(number));
        restored.keep_protection(&previous);
        restored.restored.unwrap().is_compared
    };
    assert_eq!([1, 2].map(opens), [true, false]);
}

#[test]
fn a_redirect_that_cannot_wait_for_its_certificate_is_found() {
    let is_premature = |to: &str, allow: &[&str], issued: &[&str]| {
        let mut cluster =
            deployed(1, with_routes(&[IngressRoute::new("old.test", 80), IngressRoute::new("new.test", 80)]));
        issued.iter().for_each(|name| issue(&mut cluster, name));
        let before = cluster.state.clone();
        let redirect = IngressRoute {
            port: None,
            redirect: Some(to.to_owned()),
            allow: allow.iter().map(|network| network.parse().unwrap()).collect(),
            ..IngressRoute::new("old.test", 80)
        };
        let spec = with_routes(&[redirect, IngressRoute::new("new.test", 80)]);
        let name = spec.name.clone();
        cluster.deploy(spec);
        stack_impact::early_redirects::premature((&before, &cluster.state), &name, before.time, |_| None).is_some()
    };
    assert!(is_premature("https://new.test/app", &[], &["old.test"]));
    assert!(is_premature("https://new.test:8443", &[], &["old.test"]));
    assert!(is_premature("https://new.test", &["192.0.2.0/24"], &["old.test"]));
    assert!(!is_premature("https://new.test", &[], &["old.test"]), "it waits");
    assert!(!is_premature("https://new.test/app", &[], &["old.test", "new.test"]));
    assert!(!is_premature("https://new.test/app", &[], &[]), "the old name has never worked");
    assert!(!is_premature("https://elsewhere.test/app", &[], &["old.test"]));
}

#[test]
fn a_removed_network_passes_no_address_on_while_a_host_may_know_it() {
    for (is_explicit, is_detected) in [(false, true), (false, false), (true, true), (true, false)] {
        let app = |name: &str| {
            let mut spec = routed(name, "1", &format!("{name}.test"), 80);
            let web = spec.services.values_mut().next().unwrap();
            web.placement.constraints.push("node.hostname != node-2".parse().unwrap());
            let subnets = Vec::from_iter(is_explicit.then(|| "192.0.2.0/24".parse().unwrap()));
            spec.networks.entry("default".to_owned()).or_default().subnets = subnets;
            spec
        };
        let addresses = |cluster: &Cluster, key| -> Vec<_> {
            cluster.active(key).iter().flat_map(|task| task.addresses.values().flatten().copied()).collect()
        };
        let mut cluster = deployed(2, app("app"));
        let (known, subnets) = (addresses(&cluster, "app/web"), cluster.state.networks["app_default"].subnets.clone());
        if is_detected {
            cluster.set_readiness(2, Readiness::Down);
        }
        cluster.must(Command::RemoveStack { stack: stack_name("app") });
        // No host acknowledges the drain.
        cluster.decide();
        cluster.pass(60_000);
        cluster.decide();
        cluster.settle_over_time();
        assert!(cluster.state.networks.is_empty());
        cluster.set_readiness(2, Readiness::Down);
        cluster.pass(3_600_000);
        cluster.deploy(app("other"));
        cluster.settle_over_time();
        let new = addresses(&cluster, "other/web");
        assert!(new.len() == 2 && new.iter().all(|one| !known.contains(one)), "{is_explicit} {is_detected} {new:?}");
        assert_eq!(cluster.state.networks["other_default"].subnets == subnets, is_explicit);
    }
}
