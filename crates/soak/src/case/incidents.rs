//! Pure. A case of the second kind: stateless services, and what goes wrong with their releases, replicas and hosts.

use serde::{Deserialize, Serialize};

use super::random::Random;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Version {
    Good,
    /// A good one whose canary is promoted.
    Promoted,
    /// Its canary is left waiting.
    Canary,
    Crashing,
    FailingMigration,
    HangingMigration,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Client {
    Stack,
    DockerStack,
    DockerService,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Incident {
    Release {
        version: Version,
        atomic: bool,
        /// The service has another name than in the last good release.
        #[serde(default)]
        renames: bool,
    },
    /// A nervous operator repeats the command, and may not wait for the first one.
    Revert {
        abort: bool,
        times: usize,
        detach: bool,
    },
    Scale(usize),
    StopAndStart,
    /// This host is drained, and activated again.
    Drain(usize),
    /// This many releases fail in a row.
    LongHistory(usize),
    /// The numbers of broken replicas of another stack, of two, one after another. Then all recover.
    Outage(Vec<usize>),
    /// The disk of the worker is full until the next outage or replacement.
    FullDisk,
    /// After this many further log entries, a controller dies and is replaced.
    ReplaceController {
        number: usize,
        entries: usize,
    },
    /// For a while, the firewall of this host drops the packets of overlay networks.
    BrokenPath(usize),
    /// The worker gets this many addresses in turn while its daemon runs, and then its own again.
    NewAddresses(usize),
    /// For a while, the firewall of this host drops UDP, so that its tunnels need a relay.
    BlockedUdp(usize),
    /// The daemon of this host stands still for longer than `node_timeout`.
    SlowHost(usize),
    /// Another team tries its token on the stacks.
    OtherTeam,
    /// All controllers are lost, and the cluster is restored. The backup may be older than the last release.
    Restore {
        is_stale: bool,
    },
    /// These clients deploy another stack in turn, and `stack rollback` undoes the last release.
    Clients(Vec<Client>),
    /// Whether each version of a scheduled job works, after one that does. The last one is rolled back.
    JobVersions(Vec<bool>),
    /// A case has either only these, or none.
    Traffic(super::traffic::Event),
}

pub fn generate(seed: u64) -> Vec<Incident> {
    use Version::{Canary, Crashing, FailingMigration, Good, HangingMigration, Promoted};
    let mut random = Random(seed);
    // Swarm testing: a case has only some kinds, so they recur, and a fault of a frequent kind does not hide the others.
    let kinds = [0..=3, 4..=7, 8..=9, 10..=12, 13..=14].into_iter().chain((15..=24).map(|rare| rare..=rare));
    let mut numbers: Vec<usize> = kinds.filter(|_| random.percent(60)).flatten().collect();
    numbers.push(0);
    let repetitions = 1 + random.below(2);
    let incident = |_| match random.pick(&numbers) {
        number @ 0..=7 => {
            let bad = [Canary, Crashing, FailingMigration, HangingMigration];
            let version = random.pick(if number < 4 { &[Good, Good, Promoted][..] } else { &bad });
            // A new name has no canaries, and with `stop-first` no old tasks beside a crashing version.
            let renames = random.percent(30) && matches!(version, Good | FailingMigration | HangingMigration);
            Incident::Release { version, atomic: random.percent(30), renames }
        }
        number @ 8..=12 => Incident::Revert { abort: number < 10, times: repetitions, detach: random.percent(50) },
        13 | 14 => Incident::Scale(1 + random.below(5)),
        15 => Incident::LongHistory(5 + random.below(8)),
        16 => {
            let first = random.below(2);
            Incident::Outage((0..=random.below(4)).map(|step| 1 + (first + step) % 2).collect())
        }
        17 => Incident::FullDisk,
        18 => Incident::ReplaceController { number: 1 + random.below(3), entries: random.below(500) },
        19 => Incident::StopAndStart,
        20 => Incident::Drain(1 + random.below(3)),
        21 => Incident::Restore { is_stale: random.percent(50) },
        22 => {
            let clients = [Client::Stack, Client::DockerStack, Client::DockerService];
            Incident::Clients((0..=random.below(3)).map(|_| random.pick(&clients)).collect())
        }
        23 => Incident::JobVersions((0..=random.below(4)).map(|_| random.percent(40)).collect()),
        _ => Incident::OtherTeam,
    };
    let chosen: Vec<Incident> = (0..12).map(incident).collect();
    // A stack has a history, and its operator often reacts to a bad release at once.
    let mut incidents = vec![Incident::Release { version: Good, atomic: false, renames: false }];
    for incident in chosen {
        let is_bad = matches!(incident, Incident::Release { version, .. } if !matches!(version, Good | Promoted));
        incidents.push(incident);
        if is_bad && random.percent(40) {
            incidents.push(Incident::Revert {
                abort: random.percent(50),
                times: repetitions,
                detach: random.percent(50),
            });
        }
    }
    if random.percent(30) {
        incidents.insert(1 + random.below(incidents.len()), Incident::BrokenPath(1 + random.below(4)));
    }
    if random.percent(30) {
        incidents.insert(1 + random.below(incidents.len()), Incident::NewAddresses(1 + random.below(2)));
    }
    for incident in [Incident::BlockedUdp, Incident::SlowHost] {
        if random.percent(30) {
            incidents.insert(1 + random.below(incidents.len()), incident(1 + random.below(4)));
        }
    }
    incidents
}
