//! Faults from a seed, under services that log their acknowledged commits.

use std::collections::BTreeMap;
use std::time::Duration;

use nix::sys::signal::Signal;
use stack_testenv::namespaced::text;

use super::hosts::signal;
use super::ledger::{Window, uptime};
use super::{Database, ROUNDS, SYNC, Service, Site};

/// Only a lease fences a copy in rounds, and its shim needs a moment when the whole host wakes up.
const WAKING_SECONDS: f64 = 2.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Holder,
    Standby,
    Leader,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// The holder stays off until another host has acknowledged a commit.
    LostHolder,
    PowerCut(Role),
    PowerCutOfBoth,
    Partition(Role),
    /// The netfilter hook that drops everything.
    OneWay(Role, &'static str),
    /// Only between the two hosts of the volume.
    BrokenLink,
    Stop(Role, &'static [&'static str]),
    KillMirror(Role),
    Frozen(Role),
    ClockJump(Role),
    LostQuorum,
    FullStandby,
}

const FAULTS: &[Fault] = &[
    Fault::LostHolder,
    Fault::LostHolder,
    Fault::LostHolder,
    Fault::PowerCut(Role::Holder),
    Fault::PowerCut(Role::Standby),
    Fault::PowerCut(Role::Leader),
    Fault::PowerCutOfBoth,
    Fault::PowerCutOfBoth,
    Fault::Partition(Role::Holder),
    Fault::Partition(Role::Standby),
    Fault::OneWay(Role::Holder, "input"),
    Fault::OneWay(Role::Holder, "output"),
    Fault::OneWay(Role::Standby, "output"),
    Fault::BrokenLink,
    Fault::Stop(Role::Holder, &["stackd"]),
    Fault::Stop(Role::Standby, &["stackd"]),
    Fault::Stop(Role::Holder, &["stack-shim"]),
    Fault::Stop(Role::Holder, &["stack-mirror"]),
    Fault::Stop(Role::Standby, &["stack-mirror"]),
    Fault::Stop(Role::Holder, &["postgres", "python3", "sh"]),
    Fault::KillMirror(Role::Holder),
    Fault::Frozen(Role::Holder),
    Fault::ClockJump(Role::Holder),
    Fault::ClockJump(Role::Leader),
    Fault::LostQuorum,
    Fault::FullStandby,
];

struct Run {
    site: Site,
    services: Vec<Service>,
    random: u64,
    windows: BTreeMap<&'static str, Vec<Window>>,
    /// When frozen hosts were resumed.
    wakings: Vec<f64>,
    /// For each lost holder: the seconds until the start of the next writer, and until its first acknowledged commit.
    failovers: Vec<(Database, f64, f64)>,
}

impl Run {
    fn new(services: Vec<Service>, seed: u64) -> Self {
        let site = Site::up(3, &[]);
        site.fake_clocks();
        ["node1", "node2", "node3"].iter().for_each(|host| site.give_disk(host, 8));
        site.wait_until_ready();
        if services.iter().any(|service| service.database != Database::File) {
            site.cluster.stack_ok(&["image", "import", crate::databases::debian().to_str().unwrap(), "pg:1"]);
        }
        site.deploy(&services, |_| ());
        let run =
            Self { site, services, random: seed, windows: BTreeMap::new(), wakings: Vec::new(), failovers: Vec::new() };
        run.services.iter().for_each(|service| drop(run.site.wait_for_commit(service, |_| true)));
        run
    }

    /// SplitMix64.
    fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    fn play(&mut self, fault: Fault, target: usize) {
        // Around the timeouts of a mirror, of a host and of a lease.
        let (duration, is_reversed) = (Duration::from_millis(500 + self.below(9000) as u64), self.below(2) == 0);
        let (site, service) = (&self.site, &self.services[target]);
        self.services.iter().for_each(|service| drop(site.wait_until_armed(service)));
        let ([holder, standby], leader) = (site.wait_until_armed(service), site.wait_until_ready());
        let host = |role| match role {
            Role::Holder => &*holder,
            Role::Standby => &*standby,
            Role::Leader => &*leader,
        };
        eprintln!(
            "{:.2}: {fault:?} for {duration:?}: {} is on {holder} and {standby}, {leader} leads",
            uptime(),
            service.name
        );
        // The length of a fault is an input, not a wait for a result.
        let last = || std::thread::sleep(duration);
        match fault {
            Fault::LostHolder => {
                let cut = uptime();
                site.cut_power(&[&holder]);
                site.wait_for_commit(service, |host| host != holder);
                let ledger = site.ledger(service);
                let first = ledger.first_after(cut, |host| host != holder).unwrap();
                self.failovers.push((service.database, first.started - cut, first.ended - cut));
                site.restore_power(&holder);
            }
            Fault::PowerCut(role) => {
                site.cut_power(&[host(role)]);
                last();
                site.restore_power(host(role));
            }
            Fault::PowerCutOfBoth => {
                let [first, second] = if is_reversed { [&*standby, &*holder] } else { [&*holder, &*standby] };
                site.cut_power(&[first, second]);
                site.restore_power(first);
                last();
                site.restore_power(second);
            }
            Fault::Partition(role) | Fault::Frozen(role) => {
                let [begin, end] =
                    if fault == Fault::Frozen(role) { ["pause", "resume"] } else { ["partition", "heal"] };
                site.cluster.dev(&[begin, host(role)]);
                last();
                self.wakings.extend((begin == "pause").then(uptime));
                site.cluster.dev(&[end, host(role)]);
            }
            Fault::OneWay(role, hook) => {
                site.filter(host(role), Some((hook, if hook == "input" { "iifname != lo" } else { "oifname != lo" })));
                last();
                site.filter(host(role), None);
            }
            Fault::BrokenLink => {
                site.filter(&holder, Some(("input", &format!("ip saddr {}", site.cluster.host(&standby).address))));
                last();
                site.filter(&holder, None);
            }
            Fault::Stop(role, names) => {
                let processes = site.processes(host(role), names);
                signal(&processes, Signal::SIGSTOP);
                last();
                signal(&processes, Signal::SIGCONT);
            }
            Fault::KillMirror(role) => signal(&site.processes(host(role), &["stack-mirror"]), Signal::SIGKILL),
            Fault::ClockJump(role) => {
                site.set_clock(host(role), if is_reversed { -120 } else { 3600 });
                last();
                site.set_clock(host(role), 0);
            }
            Fault::LostQuorum => {
                let others: Vec<String> =
                    site.cluster.hosts().into_iter().map(|one| one.name).filter(|name| *name != holder).collect();
                others.iter().for_each(|other| drop(site.cluster.dev(&["kill", other, "--daemon"])));
                last();
                others.iter().for_each(|other| drop(site.cluster.dev(&["restart", other, "--daemon"])));
            }
            Fault::FullStandby => {
                let _filler = site.fill_disk(&standby);
                last();
            }
        }
        self.audit();
    }

    fn audit(&mut self) {
        let site = &self.site;
        site.wait_until_ready();
        for service in &self.services {
            let [holder, _] = site.wait_until_armed(service);
            site.wait_for_commit(service, |host| host == holder);
            let windows = self.windows.entry(service.name).or_default();
            let reported = site
                .cluster
                .wait("the volume", || Some(site.volume(service)).filter(|volume| !volume.is_null()).ok_or(()));
            let window = Window::of(&reported["standby"]["last_failover"]);
            assert!(
                window.as_ref().is_none_or(|one| service.standby == ROUNDS && one.promoted - one.since <= 60.0),
                "{window:?}"
            );
            windows.extend(window.filter(|new| windows.last().is_none_or(|last| new.promoted > last.promoted + 1.0)));
            site.audit(service, windows).unwrap_or_else(|violation| panic!("{violation}\n{}", site.cluster.logs()));
            let (ledger, wakings) =
                (site.ledger(service), if service.standby == ROUNDS { &self.wakings[..] } else { &[] });
            let is_waking =
                |begun: f64| wakings.iter().any(|waking| (waking - 0.02..waking + WAKING_SECONDS).contains(&begun));
            let late = ledger.late_acks().into_iter().find(|ack| !is_waking(ack.begun));
            assert!(late.is_none(), "{}: two primaries: {late:?}\n{}", service.name, site.cluster.logs());
        }
        // Each failover leaves a superseded image.
        let _ = site.cluster.stack(&["volume", "prune", "--yes"]);
    }

    fn finish(mut self) {
        self.failovers.sort_by(|one, other| one.1.total_cmp(&other.1));
        for (database, started, committed) in &self.failovers {
            eprintln!("failover of {database:?}: started after {started:.2} s, first commit after {committed:.2} s");
        }
        self.site.cluster.down();
    }
}

impl Site {
    /// Returns the leader.
    pub fn wait_until_ready(&self) -> String {
        self.cluster.wait("all hosts", || {
            let listed = self.cluster.stack(&["node", "ls", "--format", "json"]);
            let nodes: Vec<serde_json::Value> = serde_json::from_slice(&listed.stdout).unwrap_or_default();
            let leader = nodes.iter().find(|node| node["leader"] == true).and_then(|node| node["name"].as_str());
            leader
                .filter(|_| nodes.iter().all(|node| node["readiness"] == "ready"))
                .map(str::to_owned)
                .ok_or(nodes.clone())
        })
    }
}

#[test]
fn power_cuts_lose_unsynced_writes_and_no_acknowledged_row() {
    let mut run = Run::new(vec![Service::file("orders", SYNC), Service::file("rows", ROUNDS)], 1);
    let unsynced =
        run.site.cluster.host_directory(&run.site.wait_until_armed(&run.services[0])[0]).join("state/unsynced");
    std::fs::File::create(&unsynced).unwrap().sync_all().unwrap();
    // Another `fsync` on the disk may write it by chance, but not each time.
    let site = &run.site;
    let is_lost = (0..5).any(|_| {
        let host = unsynced.ancestors().nth(2).unwrap().file_name().unwrap().to_str().unwrap();
        site.cluster.dev(&["pause", host]);
        std::fs::write(&unsynced, "only in the page cache").unwrap();
        site.cut_power(&[host]);
        site.restore_power(host);
        std::fs::read(&unsynced).unwrap() != b"only in the page cache"
    });
    assert!(is_lost, "a power cut that keeps unsynced writes shows nothing");
    run.audit();
    for (fault, target) in [(Fault::LostHolder, 0), (Fault::PowerCutOfBoth, 0), (Fault::LostHolder, 1)] {
        run.play(fault, target);
    }
    run.finish();
}

#[test]
fn a_file_that_was_never_synced_reaches_the_copy_within_seconds() {
    let service = Service::file("uploads", SYNC);
    let site = Run::new(vec![service.clone()], 1).site;
    site.deploy(std::slice::from_ref(&service), |file| {
        file["services"]["uploads"]["command"] = serde_json::json!(["sleep", "1000"]);
    });
    let [holder, standby] = site.wait_until_armed(&service);
    let shell = |script: &str| site.cluster.stack(&["exec", &service.key(), "sh", "-c", script]);
    assert!(shell("echo picture >/data/upload; sleep 10").status.success());
    site.cut_power(&[&holder]);
    site.cluster.wait("the failover", || {
        let volume = site.volume(&service);
        (volume["nodes"][0] == *standby).then_some(()).ok_or(volume)
    });
    let content = site.cluster.wait("the task", || {
        let output = shell("cat /data/upload; true");
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    });
    assert!(content.contains("picture"), "{content}");
    site.cluster.down();
}

#[test]
fn a_file_survives_a_power_cut_once_cp_has_returned() {
    let service = Service::file("plain", "null");
    let site = Run::new(vec![service.clone()], 1).site;
    // The `fsync` of a writer could save the file by chance.
    site.deploy(std::slice::from_ref(&service), |file| {
        file["services"]["plain"]["command"] = serde_json::json!(["sleep", "1000"]);
    });
    let host = site.volume(&service)["nodes"][0].as_str().unwrap().to_owned();
    site.cluster.stack_ok(&["cp", &site.cluster.file("upload", "picture"), "shop/plain:/data/upload"]);
    site.cut_power(&[&host]);
    site.restore_power(&host);
    let content = site.cluster.wait("the task", || {
        let output = site.cluster.stack(&["exec", &service.key(), "sh", "-c", "cat /data/upload; true"]);
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    });
    assert!(content.contains("picture"), "{content}");
    site.cluster.down();
}

#[test]
fn databases_survive_with_the_default_journal_of_sqlite() {
    let mut run = Run::new(vec![Service { name: "lite", database: Database::DefaultSqlite, standby: SYNC }], 1);
    (0..4).for_each(|_| run.play(Fault::LostHolder, 0));
    run.finish();
}

/// Each pass plays every fault once, in the order of the seed.
fn databases_survive(seed: u64) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let service = |name, database, standby| Service { name, database, standby };
    let services = vec![
        service("pg-sync", Database::Postgres, SYNC),
        service("lite-sync", Database::Sqlite, SYNC),
        service("pg-rounds", Database::Postgres, ROUNDS),
        service("lite-rounds", Database::Sqlite, ROUNDS),
    ];
    let (mut run, mut left) = (Run::new(services, seed + number("FAILOVER_SEED", 0)), Vec::new());
    for _ in 0..number("FAILOVER_FAULTS", 104) {
        if left.is_empty() {
            let kind = std::env::var("FAILOVER_KIND").unwrap_or_default();
            left.extend(FAULTS.iter().filter(|fault| format!("{fault:?}").starts_with(&kind)));
        }
        let (index, target) = (run.below(left.len()), [0, 0, 1, 2, 3][run.below(5)]);
        run.play(left.swap_remove(index), target);
    }
    run.finish();
}

#[test]
fn databases_survive_the_faults_of_one_seed() {
    databases_survive(1);
}

#[test]
fn databases_survive_the_faults_of_another_seed() {
    databases_survive(1000);
}
