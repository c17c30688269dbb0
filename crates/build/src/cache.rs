//! The build cache, stored as `build/KEY/TIME/ID` pins in the image store. `KEY` is a digest of a step's operation and
//! inputs. `ID` identifies the result in the cache keys of dependent steps.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use stack_images::{CommitError, ImageStore, Pin, Step};
use stack_oci::Digest;

use crate::cache_filter::CacheFilter;
use crate::cache_mounts::{self, Used};
use crate::error::BuildError;

const PREFIX: &str = "build/";
/// Granularity of a step's last-used time, in seconds.
const TOUCH_INTERVAL: u64 = 60;
/// Delay before new results are written to disk, so that writes are batched.
const FLUSH_DELAY: Duration = Duration::from_millis(200);

/// A host's build cache. Clones share the same state.
#[derive(Clone)]
pub struct Cache {
    images: ImageStore,
    /// The parent directory of cache mounts.
    pub mounts: PathBuf,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// Reference counts of the pins used by running builds.
    used: Mutex<HashMap<String, usize>>,
    /// Whether a write of new results is scheduled.
    settles: AtomicBool,
    /// The current generation of each cache mount that `--no-cache` has reset, keyed by mount id.
    generations: Mutex<HashMap<String, u64>>,
    /// Per-key locks for the steps currently being built.
    keys: Mutex<HashMap<Digest, Weak<tokio::sync::Mutex<()>>>>,
}

/// A step in the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cached {
    /// The pin name.
    pub name: String,
    pub description: String,
    /// Size of the step's layer, compressed plus unpacked.
    pub bytes: u64,
    /// Last use, in Unix seconds.
    pub used_at: u64,
    /// Whether a running build uses this entry.
    pub in_use: bool,
}

impl Cached {
    /// The record type, using BuildKit's names.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.name.starts_with(cache_mounts::PREFIX) { "exec.cachemount" } else { "regular" }
    }
}

/// A locally stored result.
pub struct Stored {
    pub hold: Hold,
    /// The manifest digest of the result's image.
    pub image: Digest,
    /// Identifies this result in the cache keys of dependent steps.
    pub id: Digest,
}

/// The result of a prune.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Names of the removed pins.
    pub names: Vec<String>,
    /// Number of bytes freed.
    pub bytes: u64,
}

/// Guard that protects a cached step from pruning.
pub struct Hold {
    shared: Arc<Shared>,
    pub(crate) pin: String,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut used = self.shared.used.lock();
        if let Some(count) = used.get_mut(&self.pin) {
            *count -= 1;
            if *count == 0 {
                used.remove(&self.pin);
            }
        }
    }
}

fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl Cache {
    /// `mounts` is the parent directory of cache mounts.
    pub fn new(images: ImageStore, mounts: PathBuf) -> Self {
        Self { images, mounts, shared: Arc::default() }
    }

    fn generation(&self, id: &str) -> u64 {
        let on_disk = cache_mounts::generations(&self.mounts, id).into_iter().map(|(generation, _)| generation);
        on_disk.chain(self.shared.generations.lock().get(id).copied()).max().unwrap_or_default()
    }

    /// Acquires the directory of a cache mount. `initial` is the digest of its initial owner, mode and files.
    pub fn mount(&self, id: &str, initial: &Digest) -> Used {
        let mut used = self.shared.used.lock();
        let key = cache_mounts::key(id, self.generation(id), initial);
        let hold = self.hold(&mut used, format!("{}{key}", cache_mounts::PREFIX));
        Used { path: self.mounts.join(key), id: id.to_owned(), _hold: hold }
    }

    /// Resets a cache mount, so that later steps get new directories. Running steps keep theirs. Blocking.
    pub fn reset_mount(&self, id: &str) -> std::io::Result<()> {
        let used = self.shared.used.lock();
        let next = self.generation(id) + 1;
        self.shared.generations.lock().insert(id.to_owned(), next);
        let mut unused = cache_mounts::generations(&self.mounts, id);
        unused.retain(|(_, key)| !used.contains_key(&format!("{}{key}", cache_mounts::PREFIX)));
        drop(used);
        cache_mounts::remove(&self.mounts, &cache_mounts::legacy_key(id))?;
        unused.iter().try_for_each(|(_, key)| cache_mounts::remove(&self.mounts, key))
    }

    /// Waits until no other build is running the step with this key.
    pub async fn turn(&self, key: &Digest) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = {
            let mut keys = self.shared.keys.lock();
            keys.retain(|_, lock| lock.strong_count() > 0);
            let lock = keys.get(key).and_then(Weak::upgrade).unwrap_or_default();
            keys.insert(key.clone(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    fn hold(&self, used: &mut HashMap<String, usize>, pin: String) -> Hold {
        *used.entry(pin.clone()).or_default() += 1;
        Hold { shared: Arc::clone(&self.shared), pin }
    }

    /// Allocates and holds a pin name for a new result.
    pub fn name(&self, key: &Digest, id: &Digest) -> Hold {
        // The timestamp makes the newest result for a key sort last.
        let name = format!("{PREFIX}{}/{:020}/{}", key.hex(), since_epoch().as_nanos(), id.hex());
        self.hold(&mut self.shared.used.lock(), name)
    }

    /// The newest result for a key.
    pub async fn find(&self, key: &Digest) -> Result<Option<Stored>, BuildError> {
        let (cache, key) = (self.clone(), key.clone());
        stack_spawn::spawn_blocking(move || cache.lookup(&key)).await.map_err(|_| BuildError::Interrupted)?
    }

    fn lookup(&self, key: &Digest) -> Result<Option<Stored>, BuildError> {
        let mut used = self.shared.used.lock();
        let Some((name, Pin { step: Some(step), at, .. })) =
            self.images.last_step(&format!("{PREFIX}{}/", key.hex()))?
        else {
            return Ok(None);
        };
        let Some(id) = name.rsplit('/').next().and_then(|id| Digest::from_hex(id).ok()) else { return Ok(None) };
        if at + TOUCH_INTERVAL < since_epoch().as_secs() {
            self.images.touch_step(&name)?;
        }
        Ok(Some(Stored { hold: self.hold(&mut used, name), image: step.image.manifest, id }))
    }

    /// Returns the cached result for a key, or creates it. The key must fully determine the result. `make` receives the
    /// new pin name and may block.
    pub async fn find_or_make(
        &self,
        key: &Digest,
        make: impl FnOnce(&ImageStore, &str) -> Result<Digest, CommitError> + Send + 'static,
    ) -> Result<Stored, BuildError> {
        let _turn = self.turn(key).await;
        if let Some(found) = self.find(key).await? {
            return Ok(found);
        }
        let (images, hold, id) = (self.images.clone(), self.name(key, key), key.clone());
        let work = move || Ok(Stored { image: make(&images, &hold.pin)?, hold, id });
        stack_spawn::spawn_blocking(work).await.map_err(|_| BuildError::Interrupted)?
    }

    /// Schedules a write of new results to disk. Build steps do not wait for it.
    pub fn settle(&self) {
        if self.shared.settles.swap(true, Ordering::AcqRel) {
            return;
        }
        let cache = self.clone();
        stack_spawn::spawn(async move {
            tokio::time::sleep(FLUSH_DELAY).await;
            cache.shared.settles.store(false, Ordering::Release);
            let write = stack_spawn::spawn_blocking(move || cache.images.write_steps());
            if let Ok(Err(error)) = write.await {
                let error = stack_faults::full_text(&error);
                tracing::warn!(error, "could not persist build step results");
            }
        });
    }

    pub fn list(&self) -> Result<Vec<Cached>, BuildError> {
        Ok(self.listed(&self.shared.used.lock())?)
    }

    fn listed(&self, used: &HashMap<String, usize>) -> Result<Vec<Cached>, stack_images::RecordError> {
        let row = |(name, pin): (String, Pin)| {
            let Step { description, bytes, .. } = pin.step.filter(|_| name.starts_with(PREFIX))?;
            Some(Cached { in_use: used.contains_key(&name), name, description, bytes, used_at: pin.at })
        };
        let mut all: Vec<Cached> = self.images.pins()?.into_iter().filter_map(row).collect();
        all.extend(cache_mounts::list(&self.mounts).into_iter().map(|(key, note)| {
            let name = format!("{}{key}", cache_mounts::PREFIX);
            let description = format!("cache mount {}", note.id);
            let in_use = used.contains_key(&name);
            Cached { name, description, bytes: note.bytes, used_at: note.used_at, in_use }
        }));
        all.sort_by_key(|step| step.used_at);
        Ok(all)
    }

    pub async fn prune(&self, keep: u64, before: Option<u64>, filter: CacheFilter) -> Result<Pruned, BuildError> {
        let cache = self.clone();
        let remove = move || {
            let used = cache.shared.used.lock();
            let all = cache.listed(&used)?;
            let mut left: u64 = all.iter().map(|step| step.bytes).sum();
            let mut pruned = Pruned::default();
            for step in all {
                // Steps without a layer use no space, so only a full prune removes them.
                let is_wanted = if keep == 0 { true } else { left > keep };
                if is_wanted
                    && filter.matches(&step)
                    && !step.in_use
                    && before.is_none_or(|before| step.used_at < before)
                {
                    left -= step.bytes;
                    pruned.bytes += step.bytes;
                    pruned.names.push(step.name);
                }
            }
            let (mounts, steps): (Vec<String>, Vec<String>) =
                pruned.names.iter().cloned().partition(|name| name.starts_with(cache_mounts::PREFIX));
            cache.images.unpin(&steps)?;
            for key in mounts.iter().filter_map(|name| name.strip_prefix(cache_mounts::PREFIX)) {
                cache_mounts::remove(&cache.mounts, key).map_err(BuildError::io("remove a cache mount"))?;
            }
            drop(used);
            Ok::<_, BuildError>(pruned)
        };
        let pruned = stack_spawn::spawn_blocking(remove).await.map_err(|_| BuildError::Interrupted)??;
        if !pruned.names.is_empty() {
            self.images.collect().await?;
        }
        Ok(pruned)
    }
}
