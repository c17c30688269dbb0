//! This host's keys for encrypted networks: storage, rotation and announcement.
//!
//! A rotation publishes three key lists in turn: [old, new], [new, old] and [new]. Each step waits until all peers have
//! applied the previous one, so a host only sends with keys that the receiver knows.
//!
//! To prevent replays, WireGuard only accepts a handshake whose timestamp is later than that of the previous handshake
//! with the same key. If the clock is set back, the key is therefore rotated immediately.

use std::collections::BTreeSet;
use std::io::{self};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use stack_api::clock::now;
use stack_model::{NodeEncryption, Timestamp, TunnelKey};
use stack_network::encryption::{Encryption, OVERHEAD_IPV4, OVERHEAD_IPV6, OwnKey, Peer, PrivateKey, Slot, Unable};
use stack_network::overlay::{OVERHEAD_IPV6 as VXLAN_OVERHEAD, Overlays};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::network::overlay::{MIN_IPV6_MTU, Underlay};
use crate::reconcile::networks::Networks;

/// How often to check whether a key is due for rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the current time is saved.
const TIMESTAMP_INTERVAL: Duration = Duration::from_secs(30);
/// Smaller clock rollbacks are harmless, since handshakes are at least this far apart.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
/// The key file in the state directory, readable only by root. Its mtime is the last time that the host used these
/// keys.
const FILE: &str = "encryption.json";

/// The key rotation schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rotation {
    /// The age at which a key is rotated.
    pub after: Duration,
    /// How long an obsolete key is kept for packets in flight.
    pub linger: Duration,
}

impl Default for Rotation {
    fn default() -> Self {
        Self { after: Duration::from_secs(12 * 3600), linger: Duration::from_secs(10) }
    }
}

/// This host's keys, as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keys {
    /// Incremented by every change.
    announcement: u64,
    /// The time of the last change.
    changed: Timestamp,
    /// When the newest key was generated.
    made: Timestamp,
    /// One or two keys. The first is used for sending.
    keys: Vec<OwnKey>,
    /// With two keys: whether the second is the old key being retired, rather than the new one being introduced.
    retiring: bool,
    /// The clock was set back since the first key was used, so it is rotated regardless of its age.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    worn: bool,
}

impl Keys {
    /// Generates the first key.
    #[must_use]
    pub fn new(now: Timestamp) -> Self {
        let first = OwnKey { private_key: PrivateKey::generate(), slot: Slot::First };
        Self { announcement: 1, changed: now, made: now, keys: vec![first], retiring: false, worn: false }
    }

    /// The next rotation step, if one is due. `acknowledged` is the last announcement that all relevant peers have
    /// applied.
    #[must_use]
    pub fn next(&self, now: Timestamp, acknowledged: u64, rotation: Rotation) -> Option<Self> {
        let since = |then: Timestamp| now.since(then).to_duration();
        let is_known = acknowledged >= self.announcement;
        let changed = |keys: Vec<OwnKey>, retiring| Self {
            announcement: self.announcement + 1,
            changed: now,
            made: self.made,
            keys,
            retiring,
            worn: self.worn,
        };
        match self.keys.as_slice() {
            [only] if is_known && (self.worn || since(self.made) >= rotation.after) => {
                let next = OwnKey { private_key: PrivateKey::generate(), slot: only.slot.other() };
                Some(Self { made: now, worn: false, ..changed(vec![only.clone(), next], false) })
            }
            [old, new] if !self.retiring && is_known => Some(changed(vec![new.clone(), old.clone()], true)),
            [new, _old] if self.retiring && is_known && since(self.changed) >= rotation.linger => {
                Some(changed(vec![new.clone()], false))
            }
            _ => None,
        }
    }

    /// Handles a clock rollback to `now`. Peers reject the key until the clock catches up, so it is marked for
    /// immediate rotation.
    #[must_use]
    pub fn set_back(self, now: Timestamp) -> Self {
        Self { worn: true, made: self.made.min(now), changed: self.changed.min(now), ..self }
    }

    fn announced(&self, port: impl Fn(Slot) -> u16) -> NodeEncryption {
        let key = |key: &OwnKey| TunnelKey { public_key: key.private_key.public().to_string(), port: port(key.slot) };
        NodeEncryption { announcement: self.announcement, keys: self.keys.iter().map(key).collect(), unable: None }
    }

    /// The host's keys, with the sending key first.
    #[must_use]
    pub fn own(&self) -> &[OwnKey] {
        &self.keys
    }
}

/// This host's keys and their subscribers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct KeyRing {
    directory: Arc<Path>,
    rotation: Rotation,
    first_port: u16,
    /// `None` if the host cannot join encrypted networks.
    keys: watch::Sender<Option<Keys>>,
    acknowledged: watch::Sender<u64>,
    unable: Option<Arc<str>>,
}

impl KeyRing {
    /// Loads the keys from the state directory, or generates one.
    ///
    /// # Errors
    /// Fails if they cannot be read or a new one cannot be saved.
    pub fn open(directory: &Path, rotation: Rotation, first_port: u16, able: Result<(), Unable>) -> io::Result<Self> {
        let unable: Option<Arc<str>> = able.err().map(|unable| unable.to_string().into());
        let keys = if unable.is_some() { None } else { Some(load(directory)?) };
        Ok(Self {
            directory: directory.into(),
            rotation,
            first_port,
            keys: watch::Sender::new(keys),
            acknowledged: watch::Sender::new(0),
            unable,
        })
    }

    /// The encryption details that the host announces.
    #[must_use]
    pub fn announced(&self) -> NodeEncryption {
        match &*self.keys.borrow() {
            Some(keys) => keys.announced(|slot| slot.port(self.first_port)),
            None => {
                NodeEncryption { unable: self.unable.as_deref().map(ToOwned::to_owned), ..NodeEncryption::default() }
            }
        }
    }

    /// Subscribes to changes of the announced keys.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Option<Keys>> {
        self.keys.subscribe()
    }

    /// Records the announcement that, according to the leader, all peers have applied.
    pub fn acknowledge(&self, announcement: u64) {
        self.acknowledged.send_if_modified(|known| std::mem::replace(known, announcement) != announcement);
    }

    /// Passes the keys to the networks and rotates them, until `stop`.
    pub async fn run(self, networks: Networks, stop: CancellationToken) {
        let mut acknowledged = self.acknowledged.subscribe();
        let (mut latest, mut noted) = (now(), now());
        loop {
            let time = now();
            if is_set_back(latest, time) {
                tracing::warn!("the clock was set back; rotating this host's network encryption key");
                let worn = self.keys.borrow().clone().map(|keys| keys.set_back(time));
                if let Some(keys) = &worn {
                    self.keep(keys).await;
                }
                self.keys.send_replace(worn);
                (latest, noted) = (time, time);
            }
            latest = latest.max(time);
            if time.since(noted).to_duration() >= TIMESTAMP_INTERVAL {
                noted = time;
                self.note().await;
            }
            let keys = self.keys.borrow().clone();
            networks.set_keys(keys.as_ref().map(|keys| keys.keys.clone()).unwrap_or_default());
            let Some(keys) = keys else { return };
            let known = *acknowledged.borrow_and_update();
            if let Some(next) = keys.next(now(), known, self.rotation)
                && self.keep(&next).await
            {
                tracing::info!(
                    announcement = next.announcement,
                    keys = next.keys.len(),
                    "this host's network encryption keys changed"
                );
                self.keys.send_replace(Some(next));
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                _ = acknowledged.changed() => {}
            }
        }
    }

    /// Saves the keys. Returns whether that succeeded.
    async fn keep(&self, keys: &Keys) -> bool {
        let (directory, kept) = (Arc::clone(&self.directory), keys.clone());
        let saved = stack_spawn::spawn_blocking(move || save(&directory, &kept)).await;
        let saved = saved.map_err(io::Error::other).and_then(|saved| saved);
        if let Err(error) = &saved {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "could not save a new network encryption key; retrying"
            );
        }
        saved.is_ok()
    }

    /// Saves the current time, so that the next daemon can detect a clock rollback.
    async fn note(&self) {
        let file = path(&self.directory);
        let noting = stack_spawn::spawn_blocking(move || {
            std::fs::File::options().write(true).open(file)?.set_modified(SystemTime::now())
        });
        if let Err(error) = noting.await.map_err(io::Error::other).and_then(|noted| noted) {
            tracing::debug!(%error, "could not save the current time");
        }
    }
}

/// Whether the clock was set back from `latest` to `now`.
fn is_set_back(latest: Timestamp, now: Timestamp) -> bool {
    latest.since(now).to_duration() > CLOCK_TOLERANCE
}

fn path(directory: &Path) -> PathBuf {
    directory.join(FILE)
}

fn load(directory: &Path) -> io::Result<Keys> {
    let path = path(directory);
    match stack_keyring::read(&path) {
        Ok(bytes) => match serde_json::from_slice::<Keys>(&bytes) {
            Ok(keys) if matches!(keys.keys.len(), 1 | 2) => {
                let (noted, now) = (Timestamp::from(std::fs::metadata(&path)?.modified()?), now());
                if !is_set_back(noted, now) {
                    return Ok(keys);
                }
                tracing::warn!("the clock was set back; rotating this host's network encryption key");
                let keys = keys.set_back(now);
                save(directory, &keys)?;
                return Ok(keys);
            }
            // The old keys can be discarded, because only this host needs them.
            _ => {
                tracing::error!(path = %path.display(), "the network encryption keys are corrupt; replacing them")
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let keys = Keys::new(now());
    save(directory, &keys)?;
    Ok(keys)
}

/// Saves atomically, readable only by root.
fn save(directory: &Path, keys: &Keys) -> io::Result<()> {
    stack_keyring::write(&path(directory), serde_json::to_vec(keys)?)
}

/// Pure. The host's desired tunnels. `None` if it has no encrypted network or no key.
#[must_use]
pub fn encryption(
    keys: &[OwnKey],
    overlays: &Overlays,
    underlay: Underlay,
    peers: BTreeSet<Peer>,
) -> Option<Encryption> {
    let largest = overlays.networks.values().filter(|network| network.encrypted).map(|network| network.mtu).max()?;
    // WireGuard pads packets to 16 bytes, up to the MTU of its interface. A larger one would let them outgrow the path.
    let limit = u32::from(tunnel_mtu(underlay)).max(MIN_IPV6_MTU + VXLAN_OVERHEAD);
    let mtu = u16::try_from((largest + VXLAN_OVERHEAD).clamp(MIN_IPV6_MTU, limit)).unwrap_or(u16::MAX);
    (!keys.is_empty()).then(|| Encryption { keys: keys.to_vec(), mtu, peers })
}

/// The MTU of tunnels between hosts, in bytes.
#[must_use]
pub fn tunnel_mtu(underlay: Underlay) -> u16 {
    let overhead = match underlay.address {
        IpAddr::V4(_) => OVERHEAD_IPV4,
        IpAddr::V6(_) => OVERHEAD_IPV6,
    };
    u16::try_from(underlay.mtu.saturating_sub(overhead)).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use stack_network::encryption::PublicKey;

    use super::*;

    const ROTATION: Rotation = Rotation { after: Duration::from_secs(100), linger: Duration::from_secs(5) };

    fn at(seconds: u64) -> Timestamp {
        Timestamp(seconds * 1000)
    }

    fn public(keys: &Keys) -> Vec<PublicKey> {
        keys.own().iter().map(|key| key.private_key.public()).collect()
    }

    #[test]
    fn each_rotation_step_waits_for_acknowledgement() {
        let first = Keys::new(at(0));
        let [old] = public(&first)[..] else { panic!("one key") };
        assert_eq!(first.next(at(99), 1, ROTATION), None, "too young");
        assert_eq!(first.next(at(100), 0, ROTATION), None, "not everybody knows the first one");
        let coming = first.next(at(100), 1, ROTATION).unwrap();
        let [sent, new] = public(&coming)[..] else { panic!("two keys") };
        assert_eq!(sent, old);
        assert_ne!(new, old);
        assert_ne!(coming.own()[0].slot, coming.own()[1].slot);

        assert_eq!(coming.next(at(1000), 1, ROTATION), None, "nobody knows the new one");
        let going = coming.next(at(101), 2, ROTATION).unwrap();
        assert_eq!(public(&going), [new, old]);
        assert_eq!(going.next(at(1000), 2, ROTATION), None, "somebody may send by the old one");
        assert_eq!(going.next(at(105), 3, ROTATION), None, "something may be under way");
        let alone = going.next(at(106), 3, ROTATION).unwrap();
        assert_eq!(public(&alone), [new]);
        assert_eq!(alone.next(at(199), 4, ROTATION), None);
        let again = alone.next(at(200), 4, ROTATION).unwrap();
        assert_eq!(again.own()[1].slot, first.own()[0].slot, "the interface of the first is free again");
        assert_eq!(again.announcement, 5);
    }

    #[test]
    fn key_is_rotated_immediately_after_a_clock_rollback() {
        let first = Keys::new(at(1000));
        assert_eq!(first.next(at(10), 1, ROTATION), None);
        let worn = first.clone().set_back(at(10));
        assert_eq!(public(&worn), public(&first));
        assert_eq!(worn.next(at(10), 0, ROTATION), None, "somebody may not know the old one yet");
        let coming = worn.next(at(10), 1, ROTATION).unwrap();
        let going = coming.next(at(11), 2, ROTATION).unwrap();
        // Set the clock back again during the rotation.
        let going = going.set_back(at(2));
        let alone = going.next(at(7), 3, ROTATION).unwrap();
        assert_eq!(public(&alone), public(&coming)[1..]);
        assert_ne!(alone.next(at(7), 4, ROTATION), None, "it was in use before the clock was set back again");
    }

    #[test]
    fn a_daemon_that_starts_after_the_clock_was_set_back_replaces_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let open = || KeyRing::open(directory.path(), ROTATION, 4794, Ok(())).unwrap().keys.borrow().clone().unwrap();
        let first = open();
        assert_eq!(first.next(now(), 1, ROTATION), None);
        let later = SystemTime::now() + Duration::from_secs(3600);
        std::fs::File::options().write(true).open(path(directory.path())).unwrap().set_modified(later).unwrap();
        assert_eq!(open().next(now(), 1, ROTATION).unwrap().own().len(), 2);
        // This also holds if that daemon exited before it had a new key.
        assert_eq!(open().next(now(), 1, ROTATION).unwrap().own().len(), 2);
    }

    #[test]
    fn keys_are_private_to_root_and_damaged_ones_are_replaced() {
        use std::os::unix::fs::PermissionsExt as _;
        let directory = tempfile::tempdir().unwrap();
        let open = || KeyRing::open(directory.path(), ROTATION, 4794, Ok(())).unwrap();
        let first = open().announced();
        assert_eq!(first.keys.len(), 1);
        assert_eq!(first.keys[0].port, 4794);
        assert_eq!(open().announced(), first);
        let path = path(directory.path());
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, "{\"announcement\": 1").unwrap();
        let second = open().announced();
        assert_ne!(second.keys, first.keys);
        assert_eq!(open().announced(), second);
    }

    #[test]
    fn host_without_encryption_support_reports_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        let ring = KeyRing::open(directory.path(), ROTATION, 4794, Err(Unable::NoDevice)).unwrap();
        let announced = ring.announced();
        assert!(announced.keys.is_empty());
        assert!(announced.unable.unwrap().contains("/dev/net/tun"));
        assert!(!path(directory.path()).exists());
    }
}
