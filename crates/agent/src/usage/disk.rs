//! How full the host's disk is.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use stack_engine::volume::Volumes;
use stack_mirror::Image;
use stack_model::alert::DiskUsage;

/// The large parts of the state directory, which may be mounted from other disks.
const PARTS: [&str; 3] = ["volumes", "images", "containers"];

/// As `df` computes it: the blocks that are reserved for root do not count.
fn percent(total: u64, free: u64, available: u64) -> u8 {
    let used = u128::from(total.saturating_sub(free));
    u8::try_from((used * 100).div_ceil((used + u128::from(available)).max(1))).unwrap_or(100)
}

fn usage_of(path: &Path) -> Option<DiskUsage> {
    let disk = nix::sys::statvfs::statvfs(path).ok()?;
    let space = percent(disk.blocks(), disk.blocks_free(), disk.blocks_available());
    let inodes = percent(disk.files(), disk.files_free(), disk.files_free());
    Some(DiskUsage {
        path: path.display().to_string(),
        percent: space.max(inodes),
        of_inodes: inodes > space,
        free_bytes: disk.blocks_available().saturating_mul(disk.fragment_size()),
    })
}

/// The fullest file system of the state directory.
pub(crate) fn fullest(state_directory: &Path) -> Option<DiskUsage> {
    let paths = PARTS.map(|part| state_directory.join(part));
    // Of equal ones the last is chosen.
    paths.iter().map(PathBuf::as_path).chain([state_directory]).filter_map(usage_of).max_by_key(|usage| usage.percent)
}

/// The file system of the state directory itself. A task with existing volumes can start while theirs is full.
pub(crate) async fn measure_own(state_directory: PathBuf) -> Option<DiskUsage> {
    stack_spawn::spawn_blocking(move || usage_of(&state_directory)).await.ok()?
}

pub(super) async fn measure(state_directory: PathBuf) -> Option<DiskUsage> {
    stack_spawn::spawn_blocking(move || fullest(&state_directory)).await.ok()?
}

/// The file systems of the synchronous volumes. `statvfs` of ext4 does no I/O, so a stalled mirror does not block it.
pub(super) async fn measure_images(volumes: Volumes) -> BTreeMap<String, DiskUsage> {
    let of_volume = move |volumes: &Volumes, name: String| {
        let image = volumes.image(&name).filter(Image::is_mounted)?;
        Some((name, usage_of(&image.mount_point())?))
    };
    let measure = move || volumes.image_names().into_iter().filter_map(|name| of_volume(&volumes, name)).collect();
    stack_spawn::spawn_blocking(measure).await.unwrap_or_default()
}
