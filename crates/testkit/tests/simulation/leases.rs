//! Leases among hosts whose clocks drift, with late and lost messages, partitions, restarts, reboots, drains and new leaders.
//!
//! The state, the leader's [`Arbiter`] and each host's [`Leases`] are the real ones. A container is the deadline that its shim has.
#![expect(clippy::expect_used, reason = "part of the tests")]

use std::collections::{BTreeMap, BTreeSet};

use stack_agent::failover::leases::Leases;
use stack_impact::assignment;
use stack_leader::failover::{Arbiter, extend};
use stack_leader::standby::{FullDisks, targets};
use stack_leader::{Decision, Now};
use stack_model::failover::{EXTENDED_LEASE, LEASE, Pairing, PairingStatus, Pairings};
use stack_model::inventory::{Inventory, StandbyCopy, VolumeIdentity};
use stack_model::spec::{Mount, MountSource, StandbySpec, VolumeSpec};
use stack_model::{Availability, Milliseconds, NodeId, Readiness, Report, Timestamp};
use stack_planner::Command;
use stack_planner::state::ControllerMember;
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::pairing;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::dice::Dice;
use stack_testkit::specs;

const VOLUME: &str = "shop_rows";
const HOSTS: u64 = 4;
const TICK: u64 = 100;
/// In thousandths. The fastest clock is a tenth faster than the slowest, which is what the margin allows.
const RATES: [u64; 3] = [953, 1000, 1048];

fn pick<T: Copy>(dice: &mut Dice, among: &[T]) -> T {
    *dice.pick(among).expect("a choice")
}

struct Host {
    rate: u64,
    leases: Leases,
    /// What is on its disk.
    stored: BTreeMap<String, Pairing>,
    assigned: Pairings,
    generation: u64,
    /// The generation of its volume.
    volume: Option<u64>,
    copy: Option<Timestamp>,
    /// A container, with the deadline of its shim.
    container: Option<Option<u64>>,
    /// Its daemon is stopped until this real time.
    away_until: u64,
    /// Responses to an earlier daemon are lost.
    life: u64,
    heard: u64,
}

enum Message {
    /// To the leader, or to a standby host.
    Renew {
        from: u64,
        to: Option<u64>,
        life: u64,
        sent: u64,
        statuses: BTreeMap<String, PairingStatus>,
    },
    Granted {
        to: u64,
        life: u64,
        sent: u64,
        epoch: u64,
    },
    Assignment {
        to: u64,
        generation: u64,
        pairings: Pairings,
    },
    Proposal(Box<Command>),
}

struct World {
    dice: Dice,
    cluster: Cluster,
    hosts: BTreeMap<u64, Host>,
    /// Real milliseconds.
    now: u64,
    arbiter: Arbiter,
    term: u64,
    leader_rate: u64,
    /// By sender and receiver, until when. The leader is 0.
    cuts: BTreeMap<(u64, u64), u64>,
    messages: Vec<(u64, Message)>,
    is_fenced: bool,
    promotions: u32,
}

impl World {
    fn new(seed: u64, is_fenced: bool) -> Self {
        let mut dice = Dice::new(seed);
        let mut cluster = Cluster::of_nodes(HOSTS);
        cluster.state.controllers.extend((1..=3).map(|raft_id| (node(raft_id), ControllerMember { raft_id })));
        let source = MountSource::Volume {
            name: Some("rows".to_owned()),
            no_copy: false,
            subpath: None,
            labels: BTreeMap::new(),
        };
        let db = specs::service("db")
            .with(|spec| spec.container.mounts.push(Mount { target: "/data".to_owned(), read_only: false, source }));
        let mut spec = specs::stack("shop", [("db", db)]);
        let rounds = StandbySpec::rounds(Milliseconds(2000), Milliseconds(1000));
        let standby =
            Some(StandbySpec { auto_failover: true, max_loss: Some(Milliseconds::from_seconds(120)), ..rounds });
        spec.volumes.insert("rows".to_owned(), VolumeSpec { standby, ..VolumeSpec::default() });
        cluster.deploy(spec);
        cluster.settle_over_time();
        let home = cluster.state.volumes[VOLUME].last();
        let mut host = |number| Host {
            rate: pick(&mut dice, &RATES),
            leases: Leases::new(node(number), BTreeMap::new(), 0),
            stored: BTreeMap::new(),
            assigned: Pairings::default(),
            generation: 0,
            volume: (node(number) == home).then_some(1),
            copy: None,
            container: None,
            away_until: 0,
            life: 0,
            heard: 0,
        };
        let hosts = (1..=HOSTS).map(|number| (number, host(number))).collect();
        let (arbiter, cuts, messages) = Default::default();
        Self {
            dice,
            cluster,
            hosts,
            now: 0,
            arbiter,
            term: 1,
            leader_rate: 1000,
            cuts,
            messages,
            is_fenced,
            promotions: 0,
        }
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.dice.below(one_in) == 0
    }

    fn number(id: NodeId) -> u64 {
        (1..=HOSTS).find(|number| node(*number) == id).expect("a host")
    }

    fn host(&mut self, number: u64) -> &mut Host {
        self.hosts.get_mut(&number).expect("a host")
    }

    fn clock(&self, number: u64) -> u64 {
        self.now * self.hosts[&number].rate / 1000
    }

    fn reaches(&self, from: u64, to: u64) -> bool {
        let is_running = |number| self.hosts.get(&number).is_none_or(|host| host.away_until <= self.now);
        is_running(from) && is_running(to) && self.cuts.get(&(from, to)).is_none_or(|until| *until <= self.now)
    }

    fn send(&mut self, from: u64, to: u64, message: Message) {
        let longest = if self.chance(20) { 8000 } else { TICK };
        if self.reaches(from, to) && !self.chance(20) {
            self.messages.push((self.now + self.dice.below(longest), message));
        }
    }

    fn leader_time(&mut self) -> Now {
        let monotonic = Timestamp(self.now * self.leader_rate / 1000);
        self.arbiter.enter(self.term, monotonic);
        Now { cluster: self.cluster.now, monotonic }
    }

    fn inject_fault(&mut self) {
        let (holder, other) = (Self::number(self.cluster.state.volumes[VOLUME].last()), self.dice.between(1, HOSTS));
        let standby =
            pairing::of(&self.cluster.state, VOLUME).map_or(other, |pairing| Self::number(pairing.terms.standby));
        let (victim, longest) =
            (pick(&mut self.dice, &[holder, holder, standby, other]), if self.chance(8) { 90_000 } else { 12_000 });
        let until = self.now + self.dice.below(longest);
        // The copy changes its host, and with it the grantor.
        if self.chance(3) {
            self.drain(standby);
        }
        match self.dice.below(8) {
            0 | 1 => self.cuts.extend((0..=HOSTS).flat_map(|peer| [((victim, peer), until), ((peer, victim), until)])),
            2 | 3 => self.cuts.extend([((victim, 0), until), ((0, victim), until)]),
            4 => self.cuts.extend([(pick(&mut self.dice, &[(victim, 0), (0, victim), (holder, standby)]), until)]),
            5 => (self.term, self.leader_rate) = (self.term + 1, pick(&mut self.dice, &RATES)),
            kind => {
                if kind == 6 && self.reaches(victim, 0) && self.reaches(0, victim) {
                    self.extend_lease(victim);
                } else if self.chance(2) {
                    self.host(victim).container = None;
                }
                let (until, rate) = (until.max(self.hosts[&victim].away_until), self.hosts[&victim].rate);
                let host = self.host(victim);
                (host.away_until, host.life, host.generation) = (until, host.life + 1, 0);
                let leased = host.leases.deadlines().by_volume.into_keys();
                host.leases = Leases::new(node(victim), host.stored.clone(), until * rate / 1000);
                host.leases.recall(leased);
            }
        }
    }

    /// Activates all other hosts. Host 0 is none.
    fn drain(&mut self, drained: u64) {
        for number in 1..=HOSTS {
            let availability = if number == drained { Availability::Drain } else { Availability::Active };
            if self.cluster.state.nodes[&node(number)].availability != availability {
                self.cluster.set_availability(number, availability);
            }
        }
    }

    fn extend_lease(&mut self, number: u64) {
        let sent = self.clock(number);
        let Some(epoch) = self.hosts[&number].leases.statuses(sent).get(VOLUME).map(|status| status.epoch) else {
            return;
        };
        let command = extend(&self.cluster.state, node(number), VOLUME, epoch);
        if command.is_some_and(|command| self.cluster.must(command).changed) {
            self.host(number).leases.renew(VOLUME, epoch, sent, EXTENDED_LEASE);
            self.enforce(number);
        }
    }

    fn enforce(&mut self, number: u64) {
        let (clock, is_fenced, is_assigned) = (self.clock(number), self.is_fenced, self.hosts[&number].generation > 0);
        let host = self.host(number);
        let deadlines = host.leases.deadlines();
        let deadline = deadlines.by_volume.get(VOLUME).copied().filter(|_| is_fenced);
        // A restart policy does not ask the agent, so only the deadline keeps it from superseded data.
        let may_start = host.volume.is_some() && (is_assigned || deadline.is_some());
        host.container = match (host.container, deadline) {
            (present, Some(None)) => present,
            (Some(_), until) => Some(until.flatten()),
            (None, until) => {
                (may_start && until.flatten().is_none_or(|until| until > clock)).then_some(until.flatten())
            }
        };
        host.leases.note_enforced(deadlines, &BTreeSet::new());
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Renew { from, to, life, sent, statuses } => {
                let epoch = statuses.get(VOLUME).map_or(0, |status| status.epoch);
                let granted = match to {
                    Some(to) if self.hosts[&to].away_until > self.now => return,
                    Some(to) => {
                        let clock = self.clock(to);
                        self.host(to).leases.grant(node(from), &statuses, clock)
                    }
                    None => {
                        let now = self.leader_time().monotonic;
                        self.host(from).heard = self.now;
                        self.arbiter.renew(&self.cluster.state, node(from), statuses, now)
                    }
                };
                if granted.contains(VOLUME) {
                    self.send(to.unwrap_or(0), from, Message::Granted { to: from, life, sent, epoch });
                }
            }
            Message::Granted { to, life, sent, epoch } if self.hosts[&to].life == life => {
                self.host(to).leases.renew(VOLUME, epoch, sent, LEASE)
            }
            Message::Assignment { to, generation, pairings }
                if generation > self.hosts[&to].generation && self.hosts[&to].away_until <= self.now =>
            {
                let (is_current, host) = (generation == self.cluster.state.generations[&node(to)], self.host(to));
                // A new daemon has its stored assignment, and accepts no older one.
                if host.generation > 0 || is_current {
                    host.container.take_if(|_| pairings.superseded.contains(VOLUME));
                    host.leases.accept(&pairings);
                    (host.generation, host.assigned) = (generation, pairings);
                }
            }
            Message::Granted { .. } | Message::Assignment { .. } => {}
            Message::Proposal(command) => drop(self.cluster.apply(*command)),
        }
    }

    fn run_host(&mut self, number: u64) {
        if !self.chance(3)
            && let Some(pairings) = self.hosts[&number].leases.unstored()
        {
            self.host(number).stored.clone_from(&pairings);
            self.host(number).leases.note_stored(pairings);
        }
        self.enforce(number);
        if !(self.now / TICK + number).is_multiple_of(5) {
            return;
        }
        let (sent, host) = (self.clock(number), &self.hosts[&number]);
        let (life, statuses) = (host.life, host.leases.statuses(sent));
        let standby = host.leases.own().next().map(|(_, pairing)| Self::number(pairing.terms.standby));
        for to in [None].into_iter().chain(standby.map(Some)) {
            self.send(
                number,
                to.unwrap_or(0),
                Message::Renew { from: number, to, life, sent, statuses: statuses.clone() },
            );
        }
        let assigned = assignment(&self.cluster.state, node(number));
        self.send(
            0,
            number,
            Message::Assignment { to: number, generation: assigned.generation, pairings: assigned.pairings },
        );
        if self.reaches(number, 0) {
            let (host, identity) = (&self.hosts[&number], |generation| {
                (VOLUME.to_owned(), VolumeIdentity { id: Some("a".to_owned()), generation })
            });
            let copy = host.copy.map(|time| {
                (
                    VOLUME.to_owned(),
                    StandbyCopy { volumes: [identity(1)].into(), taken_at: Some(time), ..StandbyCopy::default() },
                )
            });
            let inventory = Inventory {
                volumes: host.volume.map(identity).into_iter().collect(),
                standbys: copy.into_iter().collect(),
                ..Inventory::default()
            };
            let report = Report {
                node: node(number),
                generation: host.generation,
                tasks: BTreeMap::new(),
                inventory: Some(inventory),
            };
            if stack_planner::is_changed(&self.cluster.state, &report) {
                self.cluster.must(Command::Report { reports: vec![report] });
            }
        }
    }

    fn run_leader(&mut self) {
        for number in 1..=HOSTS {
            let is_up = self.now - self.hosts[&number].heard < 2500;
            if is_up != self.cluster.state.is_up(node(number)) {
                self.cluster.set_readiness(number, if is_up { Readiness::Ready } else { Readiness::Down });
            }
        }
        let (now, mut full) = (self.leader_time(), FullDisks::default());
        if let Decision::Propose(command) = self.arbiter.decide(&self.cluster.state, &mut full, now) {
            self.send(0, 0, Message::Proposal(command));
        }
        let volume = self.cluster.state.volumes[VOLUME].clone();
        let (home, change) =
            (Self::number(volume.last()), |change| Command::ChangeVolume { name: VOLUME.to_owned(), change });
        if let Some(promotion) = volume
            .promotion()
            .filter(|_| self.reaches(0, home) && !self.hosts[&home].assigned.superseded.contains(VOLUME))
        {
            (self.host(home).volume, self.host(home).copy) = (Some(promotion.generation), None);
            self.cluster.must(change(VolumeChange::Promoted { generation: promotion.generation }));
            self.cluster.settle();
            self.promotions += 1;
        }
        for host in
            self.hosts.values_mut().filter(|host| host.assigned.superseded.contains(VOLUME) && host.container.is_none())
        {
            host.volume = None;
        }
        let target =
            targets(&self.cluster.state, &full, now.cluster).pop().and_then(|(_, target)| target).map(Self::number);
        let target = target.filter(|to| {
            self.reaches(0, home) && self.reaches(home, *to) && self.reaches(0, *to) && self.hosts[to].volume.is_none()
        });
        if let Some(target) = target.filter(|_| self.now.is_multiple_of(2000) && self.hosts[&home].volume.is_some()) {
            self.host(target).copy = Some(now.cluster);
        }
    }

    fn writers(&self) -> Vec<u64> {
        let writes = |number: &u64| {
            self.hosts[number].container.is_some_and(|until| until.is_none_or(|until| self.clock(*number) < until))
        };
        (1..=HOSTS).filter(writes).collect()
    }

    /// Returns the number of promotions.
    fn play(mut self) -> Result<u32, String> {
        const FAULTY: u64 = 300_000;
        while self.now < FAULTY + 200_000 {
            self.now += TICK;
            self.cluster.pass(TICK);
            if self.now < FAULTY && self.chance(70) {
                self.inject_fault();
            } else if self.now == FAULTY {
                self.drain(0);
            }
            let now = self.now;
            Vec::from_iter(self.messages.extract_if(.., |(due, _)| *due <= now))
                .into_iter()
                .for_each(|(_, message)| self.deliver(message));
            Vec::from_iter((1..=HOSTS).filter(|number| self.hosts[number].away_until <= now))
                .into_iter()
                .for_each(|number| self.run_host(number));
            self.run_leader();
            // Already the commit of a promotion must follow the end of the old writer.
            let home = Self::number(self.cluster.state.volumes[VOLUME].last());
            if let Some(other) = self.writers().into_iter().find(|writer| *writer != home) {
                return Err(format!("after {now} ms, host {other} writes although host {home} has the volume"));
            }
            if now > FAULTY + 100_000
                && self.writers().len() == 1
                && stack_impact::failover::status(&self.cluster.state, self.cluster.now)[VOLUME].is_none()
            {
                return Ok(self.promotions);
            }
        }
        Err(format!(
            "without faults, the writers are {:?} and the pairing is {:?}",
            self.writers(),
            pairing::of(&self.cluster.state, VOLUME)
        ))
    }
}

#[test]
fn no_host_writes_after_the_promotion_of_another() {
    let promotions: u32 = crate::seeds(25)
        .map(|seed| World::new(seed, true).play().unwrap_or_else(|error| panic!("seed {seed}: {error}")))
        .sum();
    assert!(promotions > 0 || crate::seeds(25).count() == 1);
}

#[test]
fn without_its_fence_a_host_writes_after_a_promotion() {
    assert!((1..20).any(|seed| World::new(seed, false).play().is_err_and(|error| error.contains("writes although"))));
}
