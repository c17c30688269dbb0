//! Removes unused images when the disk fills up, least recently used first.
//!
//! Only images from registries are removed, because they can be pulled again. Images that are in use, needed by a task
//! or recently used are kept. Last-use times are not persisted, so a restart delays removals.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use stack_api::error::full_text;
use stack_engine::Engine;
use stack_engine::container::Container;
use stack_images::Origin;
use stack_model::Digest;
use tokio_util::sync::CancellationToken;

use crate::reconcile::ledger::SharedLedger;

/// The maximum interval between disk checks. It is shorter if images become removable sooner.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The image garbage collection policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageCollection {
    /// Start when disk usage exceeds this percentage. 100 disables collection.
    pub above_percent: u8,
    /// Stop when disk usage is at most this percentage.
    pub down_to_percent: u8,
    /// Keep images that were used within this time.
    pub unused_for: Duration,
}

impl Default for ImageCollection {
    fn default() -> Self {
        Self { above_percent: 85, down_to_percent: 80, unused_for: Duration::from_secs(600) }
    }
}

/// When each image was last used.
#[derive(Debug, Default)]
struct LastUsed(BTreeMap<Digest, Instant>);

impl LastUsed {
    /// Updates the last-use times. `images` is the complete set; new images and those in use count as used now.
    fn see(&mut self, images: &BTreeSet<Digest>, in_use: &BTreeSet<Digest>, now: Instant) {
        self.0.retain(|digest, _| images.contains(digest));
        for digest in images {
            if in_use.contains(digest) || !self.0.contains_key(digest) {
                self.0.insert(digest.clone(), now);
            }
        }
    }

    /// The least recently used removable image among these.
    fn next(&self, among: &BTreeSet<Digest>, unused_for: Duration, now: Instant) -> Option<Digest> {
        let idle = self.0.iter().filter(|(digest, used)| {
            among.contains(digest) && now.saturating_duration_since(**used) >= unused_for.max(Duration::from_millis(1))
        });
        idle.min_by_key(|(_, used)| **used).map(|(digest, _)| digest.clone())
    }
}

/// The usage of a directory's disk as a percentage, as `df` computes it.
pub(crate) fn used_percent(directory: &Path) -> nix::Result<u8> {
    let disk = nix::sys::statvfs::statvfs(directory)?;
    let used = disk.blocks().saturating_sub(disk.blocks_free());
    let all = used.saturating_add(disk.blocks_available());
    let percent = used.saturating_mul(100).div_ceil(all.max(1));
    Ok(u8::try_from(percent).unwrap_or(u8::MAX))
}

/// Runs image garbage collection until `stop`. `directory` is the engine's image directory.
pub async fn collect(
    engine: Engine,
    ledger: SharedLedger,
    directory: PathBuf,
    settings: ImageCollection,
    stop: CancellationToken,
) {
    let mut uses = LastUsed::default();
    let mut interval = tokio::time::interval(CHECK_INTERVAL.min(settings.unused_for.max(Duration::from_millis(200))));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = interval.tick() => {}
        }
        if let Err(error) = round(&engine, &ledger, &directory, settings, &mut uses).await {
            tracing::warn!(error = full_text(error.as_ref()), "could not remove unused images");
        }
    }
}

/// Whether a user has tagged an image with the name of a repository that it did not come from.
fn has_own_tag(image: &stack_images::Image) -> bool {
    let repository = |name: &String| name.parse::<stack_model::Reference>().ok().map(|reference| reference.name());
    let sources: Vec<_> = image.repository_digests.iter().map(repository).collect();
    image.references.iter().any(|name| !sources.contains(&repository(name)))
}

async fn round(
    engine: &Engine,
    ledger: &SharedLedger,
    directory: &Path,
    settings: ImageCollection,
    uses: &mut LastUsed,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let store = engine.images().clone();
    let images = stack_spawn::spawn_blocking(move || store.list()).await??;
    let desired: BTreeSet<String> = {
        let ledger = ledger.lock().await;
        let of_tasks = ledger.assignment().tasks.values();
        of_tasks.flat_map(|task| task.spec.container.image_digests()).map(ToString::to_string).collect()
    };
    let containers = engine.list();
    let of_containers: BTreeSet<String> = containers.iter().flat_map(Container::images).map(str::to_owned).collect();
    let in_use: BTreeSet<Digest> = images
        .iter()
        .filter(|image| {
            // A task may be pinned to an index that contains this image.
            let mut names = std::iter::once(&image.digest).chain(&image.indexes).map(Digest::as_str);
            names.any(|name| desired.contains(name) || of_containers.contains(name))
        })
        .map(|image| image.digest.clone())
        .collect();
    let all: BTreeSet<Digest> = images.iter().map(|image| image.digest.clone()).collect();
    uses.see(&all, &in_use, Instant::now());
    let from_registries = images.iter().filter(|image| image.origin == Origin::Registry && !has_own_tag(image));
    let mut candidates: BTreeSet<Digest> =
        from_registries.map(|image| image.digest.clone()).filter(|digest| !in_use.contains(digest)).collect();
    if used_percent(directory)? <= settings.above_percent {
        return Ok(());
    }
    while used_percent(directory)? > settings.down_to_percent
        && let Some(digest) = uses.next(&candidates, settings.unused_for, Instant::now())
    {
        candidates.remove(&digest);
        // A container may have been created from it meanwhile.
        let user = |digest: &Digest| {
            let containers = engine.list().into_iter();
            containers.filter(|container| container.needs_image(digest.as_str())).map(|one| one.id.to_string()).next()
        };
        let names: Vec<String> = images
            .iter()
            .filter(|image| image.digest == digest)
            .flat_map(|image| image.references.iter().chain(&image.repository_digests).cloned())
            .collect();
        match engine.images().remove(digest.as_str(), &user).await {
            Ok(removed) => {
                let freed_bytes = removed.freed_bytes;
                tracing::info!(%digest, ?names, freed_bytes, "removed an unused image because the disk is filling up");
            }
            Err(error) => tracing::warn!(%digest, error = full_text(&error), "could not remove an image"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(digit: char) -> Digest {
        format!("sha256:{}", digit.to_string().repeat(64)).parse().expect("a digest")
    }

    #[test]
    fn least_recently_used_image_goes_first_and_recent_ones_stay() {
        let set = |digits: &str| digits.chars().map(digest).collect::<BTreeSet<_>>();
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let unused_for = Duration::from_secs(10);
        let mut uses = LastUsed::default();
        uses.see(&set("abc"), &set(""), at(0));
        assert_eq!(uses.next(&set("abc"), unused_for, at(9)), None, "all were seen first a moment ago");
        uses.see(&set("abcd"), &set("a"), at(8));
        assert_eq!(uses.next(&set("abcd"), unused_for, at(10)), Some(digest('b')));
        assert_eq!(uses.next(&set("acd"), unused_for, at(10)), Some(digest('c')));
        assert_eq!(uses.next(&set("ad"), unused_for, at(10)), None);
        assert_eq!(uses.next(&set("ad"), unused_for, at(18)), Some(digest('a')));
        // An image that was removed and came back counts as new.
        uses.see(&set("a"), &set(""), at(20));
        uses.see(&set("ab"), &set(""), at(21));
        assert_eq!(uses.next(&set("b"), unused_for, at(30)), None);
    }

    #[test]
    fn disk_usage_is_reported() {
        let place = tempfile::tempdir().expect("a directory");
        let nothing: Option<&str> = None;
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(nothing, place.path(), Some("tmpfs"), flags, Some("size=1m")).expect("mounted");
        let empty = used_percent(place.path());
        std::fs::write(place.path().join("half"), vec![1; 512 * 1024]).expect("written");
        let half = used_percent(place.path());
        nix::mount::umount(place.path()).expect("unmounted");
        assert_eq!((empty, half), (Ok(0), Ok(50)));
    }
}
