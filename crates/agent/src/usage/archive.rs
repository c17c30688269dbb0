//! The usage of each service in a file of fixed size, `STACK@SERVICE`: a ring of minutes, then a ring of half hours.
//!
//! A record has nine little-endian words: the number of its interval since the Unix epoch, then the fields of [`UsageTotals`]. Its
//! place is that number modulo the length of its ring. A record with another number is outdated, so gaps need no writes. Nothing is
//! synced: a crash loses the last minute, and a power cut a little more.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use stack_api::usage_history::Resolution::{HalfHour, Minute};
use stack_api::usage_history::{HostHistory, HostHistoryRequest, Resolution, UsageTotals};
use stack_model::{ServiceKey, Timestamp};

const RECORD_BYTES: usize = 36;
const FILE_BYTES: u64 = (Minute.intervals() + HalfHour.intervals()) as u64 * RECORD_BYTES as u64;
/// A file that was not written for this long has only outdated records.
const RETENTION: Duration = Duration::from_secs(HalfHour.intervals() as u64 * HalfHour.seconds() as u64);
const MINUTES_PER_DAY: u32 = 24 * 60;

type Record = [u8; RECORD_BYTES];

fn encode(interval: u32, totals: &UsageTotals) -> Vec<u8> {
    let UsageTotals { from, to, cpu_seconds, cpu_peak, memory_byte_seconds, memory_peak_bytes, requests, errors } =
        *totals;
    let numbers = [cpu_seconds, cpu_peak, memory_byte_seconds, memory_peak_bytes, requests, errors];
    [interval, from, to].into_iter().chain(numbers.map(f32::to_bits)).flat_map(u32::to_le_bytes).collect()
}

/// `None` if the record is of another interval, or is damaged.
fn decode(record: &Record, resolution: Resolution, interval: u32) -> Option<UsageTotals> {
    let words: &[[u8; 4]; 9] = record.as_chunks().0.try_into().ok()?;
    let [stored, from, to, numbers @ ..] = words.map(u32::from_le_bytes);
    let numbers @ [cpu_seconds, cpu_peak, memory_byte_seconds, memory_peak_bytes, requests, errors] =
        numbers.map(f32::from_bits);
    let is_valid = from < to && to <= resolution.seconds() && numbers.iter().all(|number| (0.0..1e25).contains(number));
    (stored == interval && is_valid).then_some(UsageTotals {
        from,
        to,
        cpu_seconds,
        cpu_peak,
        memory_byte_seconds,
        memory_peak_bytes,
        requests,
        errors,
    })
}

fn offset(resolution: Resolution, interval: u32) -> u64 {
    let ring = if resolution == Minute { 0 } else { Minute.intervals() };
    u64::from(ring + interval % resolution.intervals()) * RECORD_BYTES as u64
}

const fn shifted(totals: &UsageTotals, seconds: u32) -> UsageTotals {
    UsageTotals { from: totals.from + seconds, to: totals.to + seconds, ..*totals }
}

/// The samples that are not written yet.
#[derive(Debug, Default)]
struct Pending {
    minute: u32,
    services: BTreeMap<ServiceKey, UsageTotals>,
    /// So that a full disk is logged once.
    is_failing: bool,
}

#[derive(Debug)]
pub(super) struct Archive {
    directory: PathBuf,
    pending: Mutex<Pending>,
}

impl Archive {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, pending: Mutex::default() }
    }

    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }

    /// Adds the usage of the time `elapsed` before `now`. All of it counts for the minute in which that time began.
    pub fn add(&self, now: Timestamp, elapsed: Duration, services: BTreeMap<ServiceKey, UsageTotals>) {
        let (start, mut pending) = (now - elapsed.into(), self.pending());
        let minute = Minute.interval_of(start);
        if minute != pending.minute {
            self.write(&mut pending);
            if minute / MINUTES_PER_DAY != pending.minute / MINUTES_PER_DAY {
                self.remove_outdated();
            }
            pending.minute = minute;
        }
        // Moved back to the grid of the samples, so that those of a minute cover exactly its 60 seconds.
        let length = (elapsed.as_secs_f32().round() as u32).clamp(1, Minute.seconds());
        let second = (start.0 / 1000 % u64::from(Minute.seconds())) as u32;
        let from = second - second % length;
        let to = (from + length).min(Minute.seconds());
        for (service, totals) in services {
            pending.services.entry(service).or_default().add_later(&UsageTotals { from, to, ..totals });
        }
    }

    pub fn flush(&self) {
        self.write(&mut self.pending());
    }

    fn write(&self, pending: &mut Pending) {
        let services = std::mem::take(&mut pending.services);
        let written = services.iter().try_for_each(|(service, totals)| self.merge(service, pending.minute, totals));
        if let Some(error) = written.as_ref().err().filter(|_| !pending.is_failing) {
            tracing::warn!(error = stack_faults::full_text(&error), "could not store the usage history");
        }
        pending.is_failing = written.is_err();
    }

    fn merge(&self, service: &ServiceKey, minute: u32, totals: &UsageTotals) -> io::Result<()> {
        let path = self.directory.join(format!("{}@{}", service.stack, service.service));
        let open = || OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = open().or_else(|_| {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory).and_then(|()| open())
        })?;
        if file.metadata()?.len() != FILE_BYTES {
            file.set_len(FILE_BYTES)?;
        }
        for resolution in [Minute, HalfHour] {
            let minutes = resolution.seconds() / Minute.seconds();
            let (interval, mut record) = (minute / minutes, [0; RECORD_BYTES]);
            file.read_exact_at(&mut record, offset(resolution, interval))?;
            let mut sum = decode(&record, resolution, interval).unwrap_or_default();
            sum.add_later(&shifted(totals, minute % minutes * Minute.seconds()));
            file.write_all_at(&encode(interval, &sum), offset(resolution, interval))?;
        }
        Ok(())
    }

    fn remove_outdated(&self) {
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let age = entry.metadata().and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
            if age > Some(RETENTION) {
                // It is tried again on the next day.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    pub fn read(&self, request: &HostHistoryRequest) -> io::Result<HostHistory> {
        self.flush();
        let HostHistoryRequest { resolution, first, last, .. } = *request;
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(HostHistory::default()),
            entries => entries?,
        };
        let (mut history, mut ring) =
            (HostHistory::default(), vec![[0; RECORD_BYTES]; resolution.intervals() as usize]);
        let is_selected = |key: &ServiceKey| {
            request.stacks.as_ref().is_none_or(|stacks| stacks.contains(&key.stack))
                && request.service.as_ref().is_none_or(|service| key.service == *service)
        };
        for entry in entries {
            let entry = entry?;
            let key = entry.file_name().to_str().and_then(|name| name.replacen('@', "/", 1).parse().ok());
            let Some(key) = key.filter(is_selected) else { continue };
            match File::open(entry.path())
                .and_then(|file| file.read_exact_at(ring.as_flattened_mut(), offset(resolution, 0)))
            {
                // It is being created or removed.
                Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound) => {
                    continue;
                }
                read => read?,
            }
            let mut whole = UsageTotals::default();
            for interval in (first..=last).take(ring.len()) {
                let record = ring.get((interval % resolution.intervals()) as usize);
                let Some(totals) = record.and_then(|record| decode(record, resolution, interval)) else { continue };
                history.intervals.entry(interval).or_default().add_concurrent(&totals);
                whole.add_later(&shifted(&totals, (interval - first) * resolution.seconds()));
            }
            if whole.to > 0 {
                history.services.insert(key, whole);
            }
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;
    const STEP: Duration = Duration::from_secs(5);

    /// Half a CPU, 100 bytes, and a request each second.
    fn run(archive: &Archive, seconds: std::ops::Range<u64>) {
        let totals = UsageTotals {
            cpu_seconds: 2.5,
            cpu_peak: 0.5,
            memory_byte_seconds: 500.0,
            memory_peak_bytes: 100.0,
            requests: 5.0,
            ..UsageTotals::default()
        };
        for second in seconds.step_by(5) {
            // Samples are not aligned with the clock.
            let now = Timestamp((START + second + 7) * 1000);
            archive.add(now, STEP, BTreeMap::from([("shop/web.v2".parse().unwrap(), totals)]));
        }
    }

    fn read(archive: &Archive, resolution: Resolution, seconds: std::ops::Range<u64>) -> HostHistory {
        let [first, last] =
            [seconds.start, seconds.end - 1].map(|at| resolution.interval_of(Timestamp((START + at) * 1000)));
        archive.read(&HostHistoryRequest { resolution, first, last, stacks: None, service: None }).unwrap()
    }

    #[test]
    fn means_survive_restarts_and_gaps_stay_gaps() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Archive::new(directory.path().join("usage"));
        for part in [20..90, 90..600, 1800..1830] {
            let archive = open();
            run(&archive, part);
            archive.flush();
        }
        for (resolution, intervals) in [(Minute, 11), (HalfHour, 2)] {
            let history = read(&open(), resolution, 0..3600);
            assert_eq!(history.intervals.len(), intervals);
            for rates in history.intervals.values().map(UsageTotals::rates) {
                assert_eq!(
                    (rates.cpu, rates.memory_bytes, rates.memory_peak_bytes, rates.requests),
                    (0.5, 100.0, 100.0, 1.0)
                );
            }
            assert_eq!(history.services[&"shop/web.v2".parse().unwrap()].requests, 610.0);
        }
    }

    #[test]
    fn a_file_never_grows_and_a_new_day_replaces_the_minutes_of_the_last() {
        let directory = tempfile::tempdir().unwrap();
        let archive = Archive::new(directory.path().to_owned());
        for day in 0..40 {
            run(&archive, day * 86_400..day * 86_400 + 60);
        }
        assert!(read(&archive, Minute, 38 * 86_400..39 * 86_400).intervals.is_empty());
        assert_eq!(read(&archive, Minute, 39 * 86_400..40 * 86_400).intervals.len(), 1);
        assert_eq!(read(&archive, HalfHour, 9 * 86_400..40 * 86_400).intervals.len(), 31);
        assert_eq!(fs::metadata(directory.path().join("shop@web.v2")).unwrap().len(), 105_408);
    }

    #[test]
    fn a_damaged_file_is_an_empty_history_and_is_used_again() {
        let directory = tempfile::tempdir().unwrap();
        for content in [vec![0xFF; 200_000], vec![1; 7]] {
            fs::write(directory.path().join("shop@web.v2"), content).unwrap();
            let archive = Archive::new(directory.path().to_owned());
            assert_eq!(read(&archive, Minute, 0..60), HostHistory::default());
            run(&archive, 0..60);
            assert_eq!(read(&archive, Minute, 0..60).intervals.len(), 1);
        }
    }
}
