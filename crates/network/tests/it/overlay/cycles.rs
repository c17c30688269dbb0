//! Seeded random deploys, scaling and removals. After each step, every host's kernel has exactly the desired state, and
//! names, VIPs and published ports reach exactly the running tasks.
#![expect(clippy::unwrap_used, reason = "what fails here fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use stack_network::overlay::Reconciled;
use stack_oci::Protocol;

use crate::overlay::cluster::{Cluster, DesiredNetwork};
use crate::overlay::machines::Machine;
use crate::overlay::names::Names;

const HOSTS: u8 = 3;
const NETWORKS: [&str; 3] = ["app", "shop", "mail"];
/// Maximum number of concurrent tasks. Each has a machine, which serves on any network it joins.
const TASKS: u8 = 12;
const SERVICES: [u8; 2] = [100, 101];
/// Cycles for each of the two parallel tests. `STACK_TEST_CYCLES` and `STACK_TEST_SEED` override the count and the
/// seed.
const CYCLES: u64 = 150;
/// Enough random requests to hit each of up to twelve tasks: 12 · (11/12)^300 < 10^-10.
const TURNS: u32 = 300;

struct World {
    cluster: Cluster,
    outside: Machine,
    /// By task number.
    machines: BTreeMap<u8, Machine>,
    names: Names,
    random: StdRng,
}

/// The port that a service publishes.
fn port(network: &DesiredNetwork, service: u8) -> u16 {
    9_000 + u16::from(network.number) * 10 + u16::from(service - SERVICES[0])
}

impl World {
    fn new(seed: u64) -> Self {
        let cluster = Cluster::new(HOSTS);
        let outside = cluster.outside();
        let machines = (1..=TASKS).map(|task| {
            let machine = Machine::new();
            machine.serve(&format!("task{task}"), 80);
            (task, machine)
        });
        let machines = machines.collect();
        Self { cluster, outside, machines, names: Names::new(HOSTS), random: StdRng::seed_from_u64(seed) }
    }

    fn free_task(&mut self) -> Option<u8> {
        let busy: BTreeSet<u8> =
            self.cluster.networks.values().flat_map(|network| network.tasks.keys().copied()).collect();
        (1..=TASKS).filter(|task| !busy.contains(task)).choose(&mut self.random)
    }

    /// Starts a task on a random host and adds it to a service.
    fn start(&mut self, network: &str, service: u8) {
        let Some(task) = self.free_task() else { return };
        let at = self.random.random_range(1..=HOSTS);
        self.cluster.place(network, task, Some(at));
        self.cluster.tell();
        let endpoint = self.cluster.endpoint(network, task, "eth0");
        let (host, machine) = (self.cluster.host(at), &self.machines[&task]);
        let id = format!("task{task}");
        host.machine.wait(|| host.overlay.attach(&id, &machine.netns, &endpoint)).unwrap();
        self.names.serve(at, &id, machine, network);
        let decided = self.cluster.networks.get_mut(network).unwrap();
        decided.services.get_mut(&service).unwrap().insert(task);
        self.cluster.tell();
    }

    /// Removes a task from its service, then stops it.
    fn stop(&mut self, network: &str, task: u8) {
        let decided = self.cluster.networks.get_mut(network).unwrap();
        for tasks in decided.services.values_mut() {
            tasks.remove(&task);
        }
        let at = decided.tasks[&task];
        self.cluster.tell();
        let host = self.cluster.host(at);
        let id = format!("task{task}");
        self.names.stop(at, &id);
        host.machine.wait(|| host.overlay.detach_all(&id)).unwrap();
        self.cluster.place(network, task, None);
        self.cluster.tell();
    }

    fn deploy(&mut self, network: &str) {
        let number = u8::try_from(NETWORKS.iter().position(|name| *name == network).unwrap()).unwrap() + 1;
        let (ipv6, published) = (self.random.random_bool(0.5), self.random.random_bool(0.7));
        let decided = self.cluster.network(network, number, ipv6);
        for service in SERVICES {
            decided.services.insert(service, BTreeSet::new());
            if published {
                let port = port(decided, service);
                decided.published.insert((Protocol::Tcp, port), service);
            }
        }
        for service in SERVICES {
            for _ in 0..self.random.random_range(0..=1) {
                self.start(network, service);
            }
        }
        self.cluster.tell();
    }

    fn scale(&mut self, network: &str) {
        let service = SERVICES.into_iter().choose(&mut self.random).unwrap();
        let present = self.cluster.networks[network].services[&service].clone();
        let expected = self.random.random_range(present.len().saturating_sub(1)..=(present.len() + 1).min(4));
        for task in present.iter().skip(expected) {
            self.stop(network, *task);
        }
        for _ in present.len()..expected {
            self.start(network, service);
        }
    }

    /// Replaces a task with a new one, as in a rolling update.
    fn replace(&mut self, network: &str) {
        let services = self.cluster.networks[network].services.clone();
        let all = services.iter().flat_map(|(service, tasks)| tasks.iter().map(move |task| (*service, *task)));
        let Some((service, task)) = all.choose(&mut self.random) else { return };
        self.start(network, service);
        self.stop(network, task);
    }

    fn remove(&mut self, network: &str) {
        let tasks: Vec<u8> = self.cluster.networks[network].tasks.keys().copied().collect();
        for task in tasks {
            self.stop(network, task);
        }
        self.cluster.networks.remove(network);
        self.cluster.tell();
    }

    /// Performs a random action. Returns the network and the action.
    fn turn(&mut self) -> (&'static str, &'static str) {
        let network = NETWORKS.into_iter().choose(&mut self.random).unwrap();
        if !self.cluster.networks.contains_key(network) {
            self.deploy(network);
            return (network, "deploy");
        }
        let done = match self.random.random_range(0..10) {
            0 => {
                self.remove(network);
                "remove"
            }
            1..=4 => {
                self.replace(network);
                "replace a task"
            }
            _ => {
                self.scale(network);
                "scale"
            }
        };
        (network, done)
    }

    /// Asserts that exactly these tasks respond at the address.
    fn answers(&self, who: &Machine, address: IpAddr, port: u16, tasks: &BTreeSet<u8>, what: &str) {
        let expected: BTreeSet<String> = tasks.iter().map(|task| format!("task{task}")).collect();
        let mut met = BTreeSet::new();
        for _ in 0..TURNS {
            match who.ask(address, port) {
                Ok((name, _)) => {
                    assert!(expected.contains(&name), "{what}: {name} answers, and there is only {expected:?}");
                    met.insert(name);
                }
                Err(error) => {
                    assert_eq!((error.kind(), expected.len()), (ErrorKind::ConnectionRefused, 0), "{what}: {error}");
                    return;
                }
            }
            if met == expected {
                return;
            }
        }
        panic!("{what}: only {met:?} of {expected:?} answer");
    }

    /// Checks every host's kernel state, and which tasks respond on the changed network.
    fn check(&mut self, changed: &str, what: &str) {
        std::thread::scope(|scope| {
            for number in 1..=HOSTS {
                let cluster = &self.cluster;
                scope.spawn(move || {
                    // Reconciliation reads the kernel, so any change that it makes is a mismatch.
                    assert_eq!(cluster.reconcile(number), Reconciled::default(), "{what}: host {number}");
                });
            }
        });
        self.names.tell(&self.cluster);
        if let Some(decided) = self.cluster.networks.get(changed) {
            let others: Vec<&str> = NETWORKS.into_iter().filter(|network| *network != changed).collect();
            self.names.check(changed, decided, &self.machines, &others, what);
        }
        let at = self.random.random_range(1..=HOSTS);
        let outside = self.cluster.host_addresses(at)[0];
        for (name, network) in self.cluster.networks.iter().filter(|(name, _)| *name == changed) {
            let client = network.tasks.keys().choose(&mut self.random);
            for (service, tasks) in &network.services {
                if let Some(client) = client {
                    for address in network.addresses(*service) {
                        let what = format!("{what}: {address} of {name} from task{client}");
                        self.answers(&self.machines[client], address, 80, tasks, &what);
                    }
                }
                let port = port(network, *service);
                let is_published = network.published.contains_key(&(Protocol::Tcp, port));
                // Local tasks take precedence.
                let here = tasks.iter().copied().filter(|task| network.tasks[task] == at).collect::<BTreeSet<u8>>();
                let tasks = match (is_published, here.is_empty()) {
                    (false, _) => BTreeSet::new(),
                    (true, false) => here,
                    (true, true) => tasks.clone(),
                };
                self.answers(&self.outside, outside, port, &tasks, &format!("{what}: port {port} of host {at}"));
            }
        }
    }
}

fn given(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

fn cycles(seed: u64) {
    let seed = given("STACK_TEST_SEED", seed);
    let mut world = World::new(seed);
    for cycle in 1..=given("STACK_TEST_CYCLES", CYCLES) {
        let (network, done) = world.turn();
        world.check(network, &format!("seed {seed}, cycle {cycle}, {done} {network}"));
    }
    for network in NETWORKS {
        if world.cluster.networks.contains_key(network) {
            world.remove(network);
        }
    }
    world.cluster.remove();
}

#[test]
fn hosts_match_the_desired_state_after_each_change() {
    cycles(1);
}

#[test]
fn hosts_match_the_desired_state_with_another_seed() {
    cycles(2);
}
