//! Stores recent events in numbered segments, so that a new event rewrites only a small file.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stack_model::event::Event;

/// The name of the directory, beside the Raft log.
pub const EVENTS_DIRECTORY: &str = "events";
const SEGMENT_EVENTS: u64 = 128;

/// Consecutive events.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Segment {
    /// The position of the first one.
    pub first: u64,
    pub events: Vec<Event>,
}

impl Segment {
    pub fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }
}

/// The position at which the segment of another position begins.
pub(super) const fn segment_start(position: u64) -> u64 {
    position - position % SEGMENT_EVENTS
}

/// The segments by their starts, in order.
fn list(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let files = fs::read_dir(directory)?.filter_map(|entry| {
        let path = entry.ok()?.path();
        Some((path.file_name()?.to_str()?.strip_suffix(".json")?.parse().ok()?, path))
    });
    let mut files: Vec<_> = files.collect();
    files.sort();
    Ok(files)
}

/// The newest events without a gap. A damaged file loses only history, so it is no error.
pub(super) fn load(directory: &Path) -> Segment {
    let mut all = Segment::default();
    for (_, path) in list(directory).unwrap_or_default() {
        match stack_keyring::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Segment>(&bytes)?)) {
            Ok(segment) if segment.first == all.end() => all.events.extend(segment.events),
            Ok(segment) => all = segment,
            Err(error) => {
                tracing::warn!(path = %path.display(), error = stack_api::error::full_text(&error), "could not read stored events")
            }
        }
    }
    all
}

/// Writes events that begin a segment or are the oldest ones, and removes the segments before that of position `oldest`.
pub(super) fn save(directory: &Path, mut new: Segment, oldest: u64) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    while !new.events.is_empty() {
        let (first, start) = (new.first, segment_start(new.first));
        let room = usize::try_from(start + SEGMENT_EVENTS - first).unwrap_or(usize::MAX).min(new.events.len());
        let segment = Segment { first, events: new.events.drain(..room).collect() };
        stack_keyring::write(&directory.join(format!("{start}.json")), serde_json::to_vec(&segment)?)?;
        new.first = segment.end();
    }
    let mut outdated = list(directory)?.into_iter().filter(|(start, _)| *start < segment_start(oldest));
    outdated.try_for_each(|(_, path)| fs::remove_file(path))
}
