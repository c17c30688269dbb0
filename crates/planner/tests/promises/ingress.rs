//! Routes: who owns a host name, how every host reaches the tasks, and which certificates are ordered.

use stack_model::ingress::IngressRoute;
use stack_model::{Content, Phase, StackSpec, Timestamp};
use stack_planner::ingress::certificates::{CertificateChange, CertificateRecord, Issued, Issuer, Work, schedule};
use stack_planner::ingress::{IngressChange, document};
use stack_planner::{Command, Rejected};
use stack_testkit::cluster::Cluster;
use stack_testkit::specs::{service, stack, stack_name};

use crate::releases::{deployed, end_newest};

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
    let obtain = Work::Obtain { needs_dns: false };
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
