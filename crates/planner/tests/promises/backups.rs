//! A scheduled backup stays due until it has succeeded.

use stack_leader::Now;
use stack_leader::backups::{Backups, Outcome, record};
use stack_model::{Milliseconds, Readiness, Timestamp};
use stack_planner::volumes::moves::LastBackup;
use stack_testkit::cluster::Cluster;

use crate::groups::{deployed, mounting, number_of, shop};

struct Leader {
    cluster: Cluster,
    backups: Backups,
    now: Timestamp,
}

impl Leader {
    /// It stands at the first time of the schedule.
    fn new(schedule: &str) -> Self {
        let mut spec = shop([("db", mounting("db", &["x"]))]);
        let backup = serde_json::json!({"schedule": schedule, "keep": 1, "to": "/backups"});
        spec.volumes.get_mut("x").unwrap().backup = Some(serde_json::from_value(backup).unwrap());
        let cluster = deployed(spec);
        let now = schedule.parse::<stack_model::schedule::Schedule>().unwrap().next(cluster.state.time).unwrap();
        Self { cluster, backups: Backups::default(), now }
    }

    /// Returns the seconds at which attempts begin.
    fn run(&mut self, seconds: u64, outcome: &Outcome) -> Vec<u64> {
        let mut begun = Vec::new();
        for second in 0..seconds {
            let now = Now { cluster: self.now, monotonic: self.now };
            for attempt in self.backups.begin(&self.cluster.state, now).0 {
                assert_eq!(self.backups.begin(&self.cluster.state, now).0, [], "one attempt at a time");
                begun.push(second);
                if self.backups.end(&attempt, outcome, now) {
                    self.cluster.must(record(&self.cluster.state, &attempt, outcome).unwrap());
                }
            }
            self.now = self.now + Milliseconds::from_seconds(1);
        }
        begun
    }

    fn last(&self) -> Option<&LastBackup> {
        self.cluster.state.volumes["shop_x"].backup.as_ref()
    }
}

fn failure() -> Outcome {
    Outcome::Failed("no route to the bucket".to_owned())
}

#[test]
fn failures_are_retried_ever_more_slowly_and_by_the_next_leader() {
    let mut leader = Leader::new("0 3 * * *");
    let due = leader.now;
    assert_eq!(leader.run(100, &failure()), [0, 60]);
    assert_eq!(leader.last(), None);
    assert_eq!(leader.run(500, &failure()), [20, 51, 111, 231, 471]);
    assert!(leader.last().unwrap().problem.is_some());
    leader.backups = Backups::default();
    assert_eq!(leader.run(500, &Outcome::Saved), [30]);
    assert_eq!(leader.last().unwrap().last_success(), Some(due));
}

#[test]
fn a_backup_follows_the_return_of_its_host() {
    let mut leader = Leader::new("0 3 * * *");
    let (due, host) = (leader.now, number_of(&leader.cluster, "shop/db"));
    leader.cluster.set_readiness(host, Readiness::Down);
    assert_eq!(leader.run(900, &failure()), [0, 60, 120]);
    leader.cluster.set_readiness(host, Readiness::Ready);
    assert_eq!(leader.run(100, &Outcome::Saved), [30]);
    assert_eq!(leader.last().unwrap().last_success(), Some(due));
}

#[test]
fn the_failures_of_a_frequent_schedule_are_recorded() {
    let mut leader = Leader::new("* * * * *");
    assert_eq!(leader.run(121, &failure()), [0, 60, 120]);
    assert!(leader.last().unwrap().problem.is_some());
}
