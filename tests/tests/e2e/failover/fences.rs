//! A writer that is cut off stops, and one that is not goes on.

use nix::sys::signal::Signal;
use serde_json::json;
use stack_testenv::namespaced::text;

use super::hosts::signal;
use super::ledger::{Window, uptime};
use super::{ROUNDS, SYNC, Service, Site};

const LEASE_SECONDS: f64 = 5.0;

/// Cuts the holder off until its successor has written for a while. Returns what is wrong afterwards.
fn partition(site: &Site, service: &Service, meanwhile: impl FnOnce(&str)) -> Result<(), String> {
    site.deploy(std::slice::from_ref(service), |_| ());
    let [holder, standby] = site.wait_until_armed(service);
    site.wait_for_commit(service, |host| host == holder);
    site.cluster.dev(&["partition", &holder]);
    meanwhile(&holder);
    (0..20).for_each(|_| drop(site.wait_for_commit(service, |host| host == standby)));
    let window =
        site.cluster.wait("the report", || Some(site.volume(service)).filter(|volume| !volume.is_null()).ok_or(()));
    let window = Window::of(&window["standby"]["last_failover"]);
    site.cluster.dev(&["heal", &holder]);
    let ledger = site.ledger(service);
    if let Some(late) = ledger.late_acks().first() {
        return Err(format!("two primaries: {late:?}"));
    }
    site.audit(service, window.as_slice())
}

#[test]
fn a_partitioned_writer_is_fenced_and_returns_as_the_standby() {
    let (site, service, mut former) = (Site::up(3, &[]), Service::file("rows", ROUNDS), String::new());
    let result = partition(&site, &service, |holder| {
        // Neither its daemon nor a user thaws it.
        let docker = |words: &[&str]| {
            let mut docker = stack_testenv::command("docker");
            String::from_utf8(
                docker.env("DOCKER_HOST", site.cluster.host(holder).docker_host).args(words).output().unwrap().stdout,
            )
            .unwrap()
        };
        let id = site
            .cluster
            .wait("the fence", || Some(docker(&["ps", "-qf", "status=paused"])).filter(|id| !id.is_empty()).ok_or(()));
        let _ = (docker(&["pause", id.trim()]), docker(&["unpause", id.trim()]));
        site.cluster.dev(&["restart", holder, "--daemon"]);
        former = holder.to_owned();
    });
    assert_eq!(result, Ok(()));
    let [_, standby] = site.wait_until_armed(&service);
    if standby != former {
        site.cluster.stack_ok(&["node", "drain", &standby]);
    }
    site.cluster.wait("the new standby", || {
        Some(site.wait_until_armed(&service)).filter(|[_, standby]| *standby == former).ok_or(())
    });
    assert!(site.ledger(&service).late_acks().is_empty(), "it is killed, not resumed");
    assert!(site.cluster.stack_ok(&["volume", "ls"]).contains("shop_rows.superseded-"));
    site.wait_for_status(&format!("volume shop_rows failed over from {former} to"));
    let events = text(&site.cluster.stack(&["events", "--since", "10m"]));
    assert!(events.contains("volume shop_rows failed over") && events.contains("may be lost"), "{events}");
    site.cluster.down();
}

#[test]
fn the_shim_fences_without_its_daemon_and_the_daemon_without_the_shim() {
    for process in ["stackd", "stack-shim"] {
        let site = Site::up(3, &[]);
        let stop = |holder: &str| signal(&site.processes(holder, &[process]), Signal::SIGSTOP);
        assert_eq!(partition(&site, &Service::file("rows", ROUNDS), stop), Ok(()), "{process}");
        site.cluster.down();
    }
}

#[test]
fn without_the_lease_two_writers_acknowledge() {
    let site = Site::up(3, &[]);
    site.switch_off("lease");
    let violation = partition(&site, &Service::file("rows", ROUNDS), |_| ()).unwrap_err();
    assert!(violation.contains("two primaries"), "{violation}");
    site.cluster.down();
}

#[test]
fn a_mirror_is_fenced_by_its_epoch_alone() {
    let (site, service) = (Site::up(3, &[]), Service::file("orders", SYNC));
    site.switch_off("lease");
    assert_eq!(partition(&site, &service, |_| ()), Ok(()));
    site.wait_for_status("no fsynced write is lost");
    site.cluster.wait("the superseded data", || {
        let volumes = site.cluster.json(&["volume", "ls"]);
        let mut names = volumes.as_array().unwrap().iter().map(|volume| volume["name"].as_str().unwrap());
        let name = names.find(|name| name.contains(".superseded-")).ok_or("not listed".to_owned())?;
        let archive = text(&site.cluster.stack(&["volume", "backup", name, "-"]));
        archive.contains(" 1\n").then_some(()).ok_or(archive)
    });
    assert_eq!(site.audit(&service, &[]), Ok(()), "the flush that was waiting does not succeed either");
    site.cluster.down();
}

#[test]
fn without_the_epoch_a_mirror_loses_acknowledged_rows() {
    let (site, service) = (Site::up(3, &[]), Service::file("orders", SYNC));
    site.switch_off("lease");
    assert!(partition(&site, &service, |_| site.switch_off("epoch")).is_err() && site.audit(&service, &[]).is_err());
    site.cluster.down();
}

/// Waits until the services have committed for longer than a lease, each by the process that it had.
fn outlast_a_lease(site: &Site, services: &[Service], since: f64) {
    let until = uptime() + LEASE_SECONDS + 1.0;
    for service in services {
        site.cluster
            .wait("later commits", || site.ledger(service).first_after(until, |_| true).map(drop).ok_or(service.name));
        assert_eq!(site.ledger(service).writers_after(since), 1, "{}", service.name);
    }
}

#[test]
fn neither_a_lost_quorum_nor_a_stopped_daemon_stops_a_database() {
    let (site, services) = (Site::calm(5), [Service::file("orders", SYNC), Service::file("rows", ROUNDS)]);
    site.deploy(&services, |file| {
        for service in &services {
            file["services"][service.name]["deploy"]["placement"] = json!({"constraints": ["node.role == worker"]});
        }
    });
    services.iter().for_each(|service| drop((site.wait_until_armed(service), site.wait_for_commit(service, |_| true))));
    let since = uptime();

    // As for an upgrade, or for `systemctl stop`.
    let daemons = ["node4", "node5"].map(|host| site.processes(host, &["stackd"])).concat();
    signal(&daemons, Signal::SIGTERM);
    outlast_a_lease(&site, &services, since);
    ["node4", "node5"].iter().for_each(|host| drop(site.cluster.dev(&["restart", host, "--daemon"])));
    services.iter().for_each(|service| drop(site.wait_until_armed(service)));

    ["node1", "node2", "node3"].iter().for_each(|host| drop(site.cluster.dev(&["kill", host])));
    outlast_a_lease(&site, &services, since);
    site.cluster.down();
}

#[test]
fn an_old_copy_waits_for_a_user_and_a_lost_standby_is_recorded() {
    let strict = r#"{"failover": "auto", "max_loss": "11s", "every": "1s"}"#;
    let (site, services) = (Site::up(5, &[]), [Service::file("orders", SYNC), Service::file("rows", strict)]);
    site.cluster.stack_ok(&["node", "pause", "node5"]);
    let file = site.stack_file(&services, |file| {
        for service in &services {
            file["services"][service.name]["deploy"]["placement"] = json!({"constraints": ["node.role == worker"]});
        }
    });
    site.cluster.stack_ok(&["deploy", &file]);
    site.cluster.stack_ok(&["node", "activate", "node5"]);
    services.iter().for_each(|service| assert_eq!(site.wait_until_armed(service), ["node4", "node5"]));

    site.cluster.dev(&["kill", "node5"]);
    site.wait_for_status("volume shop_orders is unprotected");
    // Together longer than `max_loss`.
    (0..2).for_each(|_| outlast_a_lease(&site, &services, uptime()));

    // The standby host lacks those rows.
    site.cluster.dev(&["kill", "node4"]);
    site.wait_for_status("volume shop_orders does not fail over");
    site.cluster.dev(&["restart", "node5"]);
    crate::storage::wait_for_readiness(&site.cluster, "node5", "ready");
    for service in &services {
        site.wait_for_status(&format!("volume {} does not fail over", service.volume()));
        assert!(crate::standby::promote(&site.cluster, &service.volume()).contains("may be lost"));
        site.wait_for_commit(service, |host| host == "node5");
    }
    site.cluster.down();
}

#[test]
fn a_write_that_waits_for_a_lost_standby_fails_without_a_daemon() {
    let (site, service) = (Site::up(3, &[]), Service::file("orders", SYNC));
    site.deploy(std::slice::from_ref(&service), |_| ());
    let [holder, standby] = site.wait_until_armed(&service);
    site.wait_for_commit(&service, |host| host == holder);
    site.cluster.dev(&["partition", &holder]);
    site.cluster.dev(&["kill", &holder, "--daemon"]);
    site.cluster.wait("the end of the mirror", || {
        let left = site.processes(&holder, &["stack-mirror"]);
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
    site.wait_for_commit(&service, |host| host == standby);
    site.cluster.dev(&["heal", &holder]);
    site.cluster.dev(&["restart", &holder, "--daemon"]);
    site.cluster.wait("the superseded data", || {
        let listed = text(&site.cluster.stack(&["volume", "ls"]));
        listed.contains("shop_orders.superseded-").then_some(()).ok_or(listed)
    });
    assert!(site.ledger(&service).late_acks().is_empty());
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}
