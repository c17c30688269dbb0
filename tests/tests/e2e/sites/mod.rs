//! Hosts behind 1:1 NAT and behind home routers, set up over ssh without a flag.

mod line;
mod topology;

use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use stack_testenv::namespaced::text;
use stack_testenv::root::busybox_tar_file;

use self::line::enter;
use self::topology::{CLOUD, FAR_HOME, HOSTS, NEAR_HOME, Sites, ip};
use crate::guestbook;

const SECRET: &str = "the-launch-code-is-0000";
const LARGE: usize = 200_000;

/// One service on each host, with the published port 80NN, a route, and a volume on the far one.
fn project(sites: &Sites) -> String {
    let dockerfile =
        format!("FROM busybox:test\nRUN echo {SECRET} >/www/index.html; yes {SECRET} | head -c {LARGE} >/www/large\n");
    sites.file("shop/Dockerfile", &dockerfile);
    let service = |host| {
        format!(
            r#"  on{host}:
    image: web:test
    command: [sh, -c, "echo started on {host}; exec httpd -f -p 80 -h /www"]
    stop_grace_period: 0s
    ports: ["80{host}:80"]
    x-stack-ingress: [{{host: on{host}.test, port: 80, tls: internal}}]
    deploy: {{placement: {{constraints: [node.hostname == host{host}]}}}}
"#
        )
    };
    sites.file("shop/app.yml", &format!("name: shop\nservices:\n{}", HOSTS.map(service).concat()))
}

fn deploy(sites: &Sites) {
    sites.form_cluster();
    // Only the far host has the base image, and only it is left to build on. The others fetch the result from it.
    sites.ok(&format!("image import --node host13 {} busybox:test", busybox_tar_file(&sites.lab.path("")).display()));
    let project = project(sites);
    let build = sites.file("shop/build.yml", "name: images\nservices: {web: {image: 'web:test', build: .}}");
    let others = ["host11", "host12", "host14"];
    others.iter().for_each(|host| drop(sites.ok(&format!("node drain {host}"))));
    sites.ok(&format!("build {build}"));
    others.iter().for_each(|host| drop(sites.ok(&format!("node activate {host}"))));
    sites.ok(&format!("deploy {project} --stable 0s"));
}

fn wait_for_all_paths(sites: &Sites, path: &str) {
    for (from, to) in HOSTS.into_iter().flat_map(|from| HOSTS.map(|to| (from, to))) {
        let body = sites.wait(&format!("the path from {from} to {to}"), || sites.get(from, &format!("80{to}/{path}")));
        assert!(body.starts_with(SECRET) && (path.is_empty() || body.len() == LARGE), "{} bytes", body.len());
    }
}

fn tasks(sites: &Sites) -> Vec<String> {
    let tasks: Vec<Value> = serde_json::from_str(&sites.ok("ps --format json")).unwrap();
    tasks.iter().map(|task| task["id"].as_str().unwrap().to_owned()).collect()
}

/// Broadcasts in VXLAN, to the ports of host 11: from the internet, from its private network, and last from within a tunnel.
fn check_that_only_members_reach_containers(sites: &Sites) {
    const COUNT: u32 = 500;
    let network: Value = serde_json::from_str(&sites.ok("network inspect shop_default")).unwrap();
    let vni = u32::try_from(network["vni"].as_u64().unwrap() << 8).unwrap().to_be_bytes();
    let frame = [&[8, 0, 0, 0][..], &vni, &[0xFF; 6], &[2, 0, 0, 0, 0, 1, 0x88, 0xB6], &[0; 50]].concat();
    let counter = "exec shop/on11 cat /sys/class/net/eth0/statistics/rx_packets";
    let arrivals = |namespace: String, to: IpAddr| {
        let before: u32 = sites.ok(counter).trim().parse().unwrap();
        let send = || {
            enter(&namespace);
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap();
            for port in (0..COUNT).flat_map(|_| 4792..=4795) {
                socket.send_to(&frame, (to, port)).unwrap();
                std::thread::sleep(Duration::from_micros(100));
            }
        };
        std::thread::scope(|scope| scope.spawn(send).join().unwrap());
        sites.ok(counter).trim().parse::<u32>().unwrap() - before
    };
    assert!(arrivals(sites.lab.name.clone(), [198, 18, 0, 11].into()) < COUNT / 10);
    assert!(arrivals(sites.lab.group(CLOUD), [10, 0, 0, 11].into()) < COUNT / 10);
    let tunnel = sites.run(11, &["ip", "-br", "address", "show", "stackw0"]).unwrap();
    let tunnel = tunnel.split_whitespace().find_map(|word| word.strip_suffix("/128")?.parse().ok()).unwrap();
    assert!(arrivals(sites.lab.group(12), tunnel) > COUNT / 10);
}

#[test]
fn traffic_passes_encrypted_between_all_sites_and_returns_after_a_new_address() {
    let sites = Sites::new();
    deploy(&sites);
    let nodes: Vec<Value> = serde_json::from_str(&sites.ok("node ls --format json")).unwrap();
    let addresses: Vec<_> = nodes.iter().map(|node| node["address"].as_str().unwrap()).collect();
    assert_eq!(addresses, ["198.18.0.11:4600", "198.18.0.12:4600", "192.168.1.13:4600", "192.168.1.13:4600"]);
    wait_for_all_paths(&sites, "large");
    for (from, to) in [(11, 13), (13, 14), (14, 12)] {
        let (name, resolve) = (format!("https://on{to}.test/"), format!("on{to}.test:443:127.0.0.1"));
        let body =
            sites.wait("the route", || sites.run(from, &["curl", "-sSfk", "-m10", "--resolve", &resolve, &name]));
        assert_eq!(body.trim(), SECRET);
    }
    sites.wait("doctor", || {
        let report = sites.try_stack(&["doctor", "--format", "json"])?;
        let is_described = ["198.18.0.12 over the private network at 10.0.0.12", "192.168.1.13 through a controller"];
        is_described.iter().all(|part| report.contains(part)).then_some(()).ok_or(report)
    });
    sites.wait("the MTU of the line", || {
        let mtu = sites.try_stack(&["exec", "shop/on14", "cat", "/sys/class/net/eth0/mtu"])?;
        (mtu.trim() == "1270").then_some(()).ok_or(mtu)
    });

    // The hosts of the cloud need no tunnel through their gateway.
    let nft = stack_testenv::command("nft").get_program().to_str().unwrap().to_owned();
    sites
        .run(
            CLOUD,
            &[&nft, "add rule ip cloud forward ip saddr 10.0.0.0/24 ip daddr 10.0.0.0/24 udp dport 4794-4795 drop"],
        )
        .unwrap();
    sites.wait("the private path", || sites.get(11, "8012/large"));

    check_that_only_members_reach_containers(&sites);

    let before = tasks(&sites);
    let router = sites.lab.group(FAR_HOME);
    ip(
        &router,
        &["address flush dev wan", "address add 198.19.0.3/24 dev wan", "route replace default via 198.19.0.1"],
    );
    let changed = Instant::now();
    for from in [11, 12, 14] {
        sites.wait("the path to the new address", || sites.get(from, "8013/"));
        eprintln!("host{from} reaches the new address after {:.1?}", changed.elapsed());
    }
    wait_for_all_paths(&sites, "");
    sites.wait("exec at the new address", || sites.try_stack(&["exec", "shop/on13", "true"]));
    assert_eq!(tasks(&sites), before, "{}", sites.logs());

    // As after a reboot, this host has lost its sessions, and with them the addresses of the homes.
    ip(&sites.lab.group(12), &["link delete stackw0"]);
    wait_for_all_paths(&sites, "");
    sites.wait("no problems", || sites.try_stack(&["status", "--exit-code"]));

    // The homes still receive from this host, and so hear no silence.
    let wall =
        "table inet wall { chain in { type filter hook input priority 0; iifname != lo udp dport 4794-4795 drop; }; }";
    sites.run(12, &[&nft, wall]).unwrap();
    wait_for_all_paths(&sites, "");

    assert!(!sites.line.has_carried(SECRET) && !sites.line.has_carried("GET /"));
    let _ = sites.run(FAR_HOME, &["curl", "-m5", &format!("http://198.18.0.11:8011/{SECRET}")]);
    assert!(sites.line.has_carried(SECRET), "the recording shows a request from outside of the cluster");
}

#[test]
fn hosts_behind_nat_serve_logs_exec_moves_and_standby_copies_but_become_no_controllers() {
    let sites = Sites::new();
    deploy(&sites);
    for host in [13, 14] {
        assert!(sites.ok(&format!("logs shop/on{host}")).contains(&format!("started on {host}")));
        assert_eq!(sites.ok(&format!("exec shop/on{host} cat /www/large")).len(), LARGE);
    }
    let project = |constraint: &str| {
        let service = format!(
            "{{image: 'web:test', command: [sleep, '9999'], stop_grace_period: 0s, volumes: ['rows:/data'], deploy: {{placement: {{constraints: [{constraint}]}}}}}}"
        );
        let path = sites.file(
            "db.yml",
            &format!("name: db\nservices: {{db: {service}}}\nvolumes: {{rows: {{x-stack-standby: {{every: 1s}}}}}}"),
        );
        sites.ok(&format!("deploy {path} --stable 0s"));
    };
    project("node.role == worker");
    sites.ok("exec db/db cp /www/large /data/rows");
    let written = crate::standby::now();
    let volume = sites.wait("a standby copy at the other home", || {
        let volume = serde_json::from_str::<Value>(&sites.ok("volume ls --format json")).unwrap()[0].clone();
        (volume["standby"]["taken_at"].as_u64() > Some(written.0)).then_some(volume.clone()).ok_or(volume)
    });
    let standby = volume["standby"]["node"].as_str().unwrap();
    assert!(["host13", "host14"].contains(&standby), "{volume}");
    sites.ok(&format!("volume move db_rows --to {standby}"));
    assert_eq!(sites.wait("the moved task", || sites.try_stack(&["exec", "db/db", "cat", "/data/rows"])).len(), LARGE);

    let refused = sites.try_stack(&["cluster", "encrypt-networks", "--off"]).unwrap_err();
    assert!(refused.contains("behind NAT: host13, host14"), "{refused}");
    sites.ok("cluster encrypt-networks --off --no-verify");
    sites.ok("cluster encrypt-networks");
    wait_for_all_paths(&sites, "");

    let refused = sites.try_stack(&["node", "promote", "host14"]).unwrap_err();
    assert!(refused.contains("is behind NAT"), "{refused}");
    let mut sites = sites;
    sites.lab.start_host_at(15, &sites.lab.group(NEAR_HOME), [192, 168, 1, 15].into());
    let refused = sites.stack_at(NEAR_HOME, "node add ssh://root@192.168.1.15 --role controller");
    assert!(refused.status.code() == Some(1) && text(&refused).contains("join it as a worker"), "{}", text(&refused));
    assert!(!sites.ok("node ls").contains("host15"));
}

#[test]
fn the_guestbook_runs_across_the_sites() {
    let (archive, sites) = (crate::databases::debian(), Sites::new());
    sites.form_cluster();
    sites.ok(&format!("image import {} debian:test", archive.display()));
    sites.ok(&format!("build {}", guestbook::IMAGES));
    assert!(Command::new("cp").args(["-r", guestbook::EXAMPLE]).arg(sites.lab.path("")).status().unwrap().success());
    sites.file("guestbook/.env", "DATABASE_PASSWORD=secret\n");
    sites.ok(&format!("deploy --timeout 15m {}", sites.lab.path("guestbook/compose.yaml").display()));
    let mut rows = "Welcome!\n".to_owned();
    for host in HOSTS {
        assert_eq!(sites.wait("the entries", || sites.get(host, "8080/entries")), rows);
        let message = format!("message={SECRET}-{host}");
        sites.run(host, &["curl", "-sSf", "-m60", "-d", &message, "http://127.0.0.1:8080/entries"]).unwrap();
        rows.push_str(&format!("{SECRET}-{host}\n"));
    }
    assert!(!sites.line.has_carried(SECRET));
}
