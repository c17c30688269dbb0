//! The acknowledged commits of a service. Each writer logs lines `HOST@START NUMBER BEGUN ENDED`, with times in seconds since the boot
//! of this machine, which all hosts share.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nix::time::{ClockId, clock_gettime};
use serde_json::Value;

/// `/proc/uptime` is rounded down to this.
const RESOLUTION: f64 = 0.02;

pub fn uptime() -> f64 {
    Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap()).as_secs_f64()
}

#[derive(Debug, Clone)]
pub struct Ack {
    pub host: String,
    /// When its writer was started.
    pub started: f64,
    pub begun: f64,
    pub ended: f64,
    /// As the service lists it.
    row: String,
}

/// The writes that a failover has reported as possibly lost.
#[derive(Debug, Clone, PartialEq)]
pub struct Window {
    from: String,
    pub since: f64,
    pub promoted: f64,
}

impl Window {
    /// `failover` is the `last_failover` of a volume.
    pub fn of(failover: &Value) -> Option<Self> {
        let boot = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - uptime();
        let time = |key: &str| Some((failover[key].as_f64()? / 10.0 - boot * 100.0).round() / 100.0);
        Some(Self { from: failover["from"].as_str()?.to_owned(), since: time("lost_since")?, promoted: time("time")? })
    }

    fn contains(&self, ack: &Ack) -> bool {
        ack.host == self.from && ack.started < self.promoted && ack.ended + RESOLUTION >= self.since
    }
}

/// In the order of their beginning.
pub struct Ledger(pub Vec<Ack>);

impl Ledger {
    pub fn read(directory: &Path) -> Self {
        let parse = |line: &str| {
            let [writer, number, begun, ended] = line.strip_suffix('\n')?.split(' ').collect::<Vec<_>>()[..] else {
                return None;
            };
            let ((host, started), row) = (writer.split_once('@')?, format!("{writer} {number}"));
            Some(Ack {
                host: host.to_owned(),
                started: started.parse().ok()?,
                begun: begun.parse().ok()?,
                ended: ended.parse().ok()?,
                row,
            })
        };
        let logs =
            std::fs::read_dir(directory).unwrap().map(|entry| std::fs::read_to_string(entry.unwrap().path()).unwrap());
        let mut acks: Vec<Ack> =
            logs.flat_map(|log| log.split_inclusive('\n').filter_map(parse).collect::<Vec<_>>()).collect();
        acks.sort_by(|one, other| one.begun.total_cmp(&other.begun));
        Self(acks)
    }

    pub fn first_after(&self, time: f64, is_meant: impl Fn(&str) -> bool) -> Option<&Ack> {
        self.0.iter().find(|ack| ack.begun > time && is_meant(&ack.host))
    }

    /// The writers that have acknowledged a commit after this time.
    pub fn writers_after(&self, time: f64) -> usize {
        self.0.iter().filter(|ack| ack.ended > time).map(|ack| ack.started.to_bits()).collect::<BTreeSet<_>>().len()
    }

    pub fn check_rows(&self, listed: &str, windows: &[Window]) -> Result<(), String> {
        let rows: BTreeSet<&str> = listed.lines().collect();
        let is_lost = |ack: &&Ack| !rows.contains(&*ack.row) && !windows.iter().any(|window| window.contains(ack));
        let lost: Vec<&Ack> = self.0.iter().filter(is_lost).collect();
        match lost.first() {
            None if self.0.is_empty() => Err("nothing was acknowledged".to_owned()),
            None => Ok(()),
            Some(first) => {
                Err(format!("{} acknowledged rows are lost, from {first:?}; reported: {windows:?}", lost.len()))
            }
        }
    }

    /// The commits that a writer began, and acknowledged, after its successor on another host had acknowledged one.
    pub fn late_acks(&self) -> Vec<&Ack> {
        let mut newest: Option<&Ack> = None;
        let mut late = Vec::new();
        for ack in &self.0 {
            match newest {
                Some(first) if ack.started < first.started && ack.host != first.host && ack.begun > first.ended => {
                    late.push(ack)
                }
                Some(first) if ack.started <= first.started => {}
                Some(_) | None => newest = Some(ack),
            }
        }
        late
    }
}
