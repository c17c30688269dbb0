//! Pure. The data of services. The object is a copy: the files of one volume on the disk of one node.
//!
//! | module | question |
//! |---|---|
//! | `record`, `stored` | which copies the state has recorded |
//! | `tracking`, `anonymous` | how `apply` records them |
//! | `index` | which volumes and services concern a node |
//! | [`copies`] | which copies exist, and in which state |
//! | [`losses`] | which copies their disks have lost |
//! | [`departures`] | which volumes a rename has detached |
//! | [`groups`] | which services must see the same copies |
//! | [`apart`] | which services have different copies |
//! | [`location`] | on which node a slot must run |
//! | [`claims`], `writers`, `first_writes` | which copies a new task mounts, and when |
//! | [`carrying`] | what moves together, and where |
//! | [`templates`] | which names hosts give to volumes with placeholders |
//! | [`pairing`] | which host may take over, and on what terms |
//! | `protection` | which volumes have standby copies and backups |

pub mod anonymous;
pub mod apart;
pub mod carrying;
pub mod claims;
pub mod copies;
pub mod departures;
pub(crate) mod first_writes;
pub mod groups;
pub(crate) mod index;
pub mod inventory;
pub mod location;
pub mod losses;
mod mounts;
pub mod moves;
pub(crate) mod newer_copies;
pub mod pairing;
pub mod protection;
pub mod reconciliation;
mod record;
pub mod standby;
mod stored;
pub mod templates;
pub(crate) mod tracking;
pub mod unverified;
pub mod writers;

pub use mounts::{
    Access, accesses, device, host_paths, is_alone, is_host_path, is_shipped, is_unwritten, services, spec, tasks,
    users, versions,
};
pub(crate) use mounts::{
    excludes_overlap, has_anonymous, has_local_data, has_one_writer, is_sole_writer, is_waiting, local_volumes,
    may_become_bound,
};
pub(crate) use record::SUPERSEDED;
pub use record::{CopyState, KeptReason, Volume, VolumeCopy, VolumeKind};
