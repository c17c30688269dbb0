//! What uses the space of a disk that is nearly full.

use std::cmp::Reverse;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use stack_api::examination::{Finding, Verdict};
use stack_engine::Engine;
use stack_engine::volume::bytes_below_until;

const MIN_PERCENT: u8 = 86;
const MAX_LISTED: usize = 5;
/// For all directories. The controller waits for 20 s.
const TIMEOUT: Duration = Duration::from_secs(8);
/// So that one with millions of files does not hide the others.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(2);

fn consumers(engine: &Engine, root: &Path) -> Vec<(String, PathBuf)> {
    let entries = |directory: &Path| {
        let all = std::fs::read_dir(directory).into_iter().flatten().flatten();
        all.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
    };
    let mut found = Vec::new();
    for container in engine.list() {
        let (id, name) = (container.id.to_string(), &container.name);
        found.push((format!("the logs of {name}"), root.join("containers").join(&id).join("logs")));
        found.push((format!("the files of {name}"), root.join("snapshots/containers").join(&id)));
    }
    found.extend(entries(engine.volumes().root()).map(|(name, path)| (format!("volume {name}"), path)));
    let others = entries(root).filter(|(name, _)| !["containers", "snapshots", "volumes"].contains(&name.as_str()));
    found.extend(others.map(|(_, path)| (path.display().to_string(), path)));
    found
}

pub(super) fn largest(engine: &Engine, root: &Path) -> Option<Finding> {
    let disk = crate::usage::disk::fullest(root).filter(|disk| disk.percent >= MIN_PERCENT)?;
    let (device, deadline) = (std::fs::metadata(&disk.path).ok()?.dev(), Instant::now() + TIMEOUT);
    let measure = |(name, path): (String, PathBuf)| {
        std::fs::metadata(&path).ok().filter(|found| found.dev() == device && Instant::now() < deadline)?;
        Some((name, bytes_below_until(&path, deadline.min(Instant::now() + DIRECTORY_TIMEOUT)).ok()?))
    };
    let mut sizes: Vec<(String, Option<u64>)> = consumers(engine, root).into_iter().filter_map(measure).collect();
    sizes.sort_by_key(|(_, bytes)| bytes.map(Reverse));
    let describe = |(name, bytes): &(String, Option<u64>)| match bytes {
        Some(bytes) => format!("{name} ({} MiB)", bytes >> 20),
        None => format!("{name} (too many files to count)"),
    };
    let text =
        format!("the largest on it: {}", sizes.iter().take(MAX_LISTED).map(describe).collect::<Vec<_>>().join(", "));
    Some(Finding::of(
        "space",
        Verdict::Warning,
        text,
        "if these are small, another program has the space: run `du -x` on the host",
    ))
}
