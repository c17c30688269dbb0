//! Container size limits, implemented as a project quota on the overlay's directories.
//!
//! No other state is stored. A directory has its own project if its project id differs from its parent's, so the ids
//! can be recovered on startup.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// The first project id to allocate. Lower ids are left to administrators and other container engines.
const FIRST_PROJECT_ID: u32 = 1_000_000;
/// Files in which administrators reserve project ids (projid(5), projects(5)), each with the index of the id field.
const RESERVED_ID_FILES: [(&str, usize); 2] = [("/etc/projid", 1), ("/etc/projects", 0)];
/// New files in a directory inherit its project (`FS_XFLAG_PROJINHERIT`, ioctl_xfs_fsgetxattr(2)).
const INHERITED: u32 = 0x200;
/// `Q_XGETQSTAT` flags: project quota accounting and enforcement are enabled.
const ENFORCED: u16 = 0x30;
/// `Q_XGETQSTAT` from <linux/dqblk_xfs.h>, which ext4 also supports.
const STATE: libc::c_int = 0x5805;
/// `PRJQUOTA` of quotactl(2).
const PROJECTS: libc::c_int = 2;
/// The unit of quota block limits, in bytes.
const BLOCK: u64 = 1024;

#[derive(Debug, thiserror::Error)]
pub enum SizeLimitError {
    /// The file system does not support project quotas, or they are disabled.
    #[error(
        "--storage-opt is supported only for overlay over xfs with 'pquota' mount option, or over ext4 with the \
         feature 'project' and the mount option 'prjquota': {path} is on {kind} without them. Remount it with that \
         option (for ext4, after `tune2fs -O project,quota DEVICE`), or omit the size"
    )]
    NotSupported {
        /// The directory that holds the containers' writable layers.
        path: PathBuf,
        /// The file system type.
        kind: String,
    },
    #[error("cannot {action} {path}")]
    Kernel {
        /// The failed operation, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("no free project id on the file system of {path}")]
    NoNumber {
        /// The directory that holds the containers' writable layers.
        path: PathBuf,
    },
}

/// `struct fsxattr` from <linux/fs.h>.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    copied_extent_size: u32,
    reserved: [u8; 8],
}

mod calls {
    use super::Attributes;

    nix::ioctl_read!(get_attributes, b'X', 31, Attributes);
    nix::ioctl_write_ptr!(set_attributes, b'X', 32, Attributes);
}

fn attributes(directory: &File) -> io::Result<Attributes> {
    let mut found = MaybeUninit::<Attributes>::zeroed();
    // SAFETY: the kernel writes no more than the struct, and all zeros is a valid value for it.
    unsafe {
        calls::get_attributes(directory.as_raw_fd(), found.as_mut_ptr())?;
        Ok(found.assume_init())
    }
}

/// Calls quotactl_fd(2) for project quotas. `data` must be the struct that the command reads or writes.
fn quotactl<T>(directory: &File, command: libc::c_int, project: u32, data: &mut T) -> io::Result<()> {
    let command = (command << 8) | PROJECTS;
    // SAFETY: every caller passes `data` that is at least as large as the struct its command accesses.
    let response = unsafe {
        libc::syscall(libc::SYS_quotactl_fd, directory.as_raw_fd(), command, project, std::ptr::from_mut(data))
    };
    if response < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Project quotas on the file system that containers write to. Clones share the same state.
#[derive(Debug, Clone)]
pub(super) struct ProjectQuotas {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    directory: File,
    /// Project ids in use by, or reserved for, snapshots.
    taken: Mutex<BTreeSet<u32>>,
}

/// A project id reserved for a new snapshot. It is released on drop unless `keep` is called.
pub(super) struct NewProject {
    quotas: ProjectQuotas,
    number: u32,
    is_kept: bool,
}

impl NewProject {
    /// Keeps the project once the snapshot has been created.
    pub fn keep(mut self) {
        self.is_kept = true;
    }
}

impl Drop for NewProject {
    fn drop(&mut self) {
        if !self.is_kept
            && let Err(error) = self.quotas.release(self.number)
        {
            tracing::warn!(
                project = self.number,
                error = stack_faults::full_text(&error),
                "could not release a project quota"
            );
        }
    }
}

impl ProjectQuotas {
    /// Opens the quotas of the file system that contains `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let inner = Inner { path: path.to_owned(), directory: File::open(path)?, taken: Mutex::default() };
        Ok(Self { inner: Arc::new(inner) })
    }

    fn taken(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.inner.taken.lock()
    }

    fn failed(&self, action: &'static str) -> impl FnOnce(io::Error) -> SizeLimitError + use<> {
        let path = self.inner.path.clone();
        move |source| SizeLimitError::Kernel { action, path, source }
    }

    /// Checks that quotas are enforced.
    pub fn check(&self) -> Result<(), SizeLimitError> {
        // Larger than `struct fs_quota_stat`, whose second field holds the flags.
        let mut state = [0_u16; 128];
        match quotactl(&self.inner.directory, STATE, 0, &mut state) {
            Ok(()) if state[1] & ENFORCED == ENFORCED => Ok(()),
            Ok(()) | Err(_) => {
                let kind = kind_of(&self.inner.directory);
                Err(SizeLimitError::NotSupported { path: self.inner.path.clone(), kind })
            }
        }
    }

    /// Assigns a new project with a limit of `bytes` to empty directories.
    pub fn limit(&self, directories: &[&Path], bytes: u64) -> Result<NewProject, SizeLimitError> {
        self.check()?;
        let project = self.allocate()?;
        self.set(project.number, bytes).map_err(self.failed("set a project quota under"))?;
        for directory in directories {
            let given = File::open(directory).and_then(|directory| {
                let mut requested = attributes(&directory)?;
                (requested.project, requested.flags) = (project.number, requested.flags | INHERITED);
                // SAFETY: the struct outlives the call, which only reads it.
                unsafe { calls::set_attributes(directory.as_raw_fd(), &raw const requested) }?;
                Ok(())
            });
            given.map_err(|source| SizeLimitError::Kernel {
                action: "assign a project id to",
                path: directory.to_path_buf(),
                source,
            })?;
        }
        Ok(project)
    }

    /// Allocates a project id that neither a snapshot nor anything else on the file system uses.
    fn allocate(&self) -> Result<NewProject, SizeLimitError> {
        let declared: BTreeSet<u32> = RESERVED_ID_FILES
            .iter()
            .flat_map(|(file, field)| declared(&fs::read_to_string(file).unwrap_or_default(), *field))
            .collect();
        let mut taken = self.taken();
        for number in FIRST_PROJECT_ID..u32::MAX {
            if !taken.contains(&number)
                && !declared.contains(&number)
                && self.is_unused(number).map_err(self.failed("find a free project id on"))?
            {
                taken.insert(number);
                return Ok(NewProject { quotas: self.clone(), number, is_kept: false });
            }
        }
        Err(SizeLimitError::NoNumber { path: self.inner.path.clone() })
    }

    fn is_unused(&self, project: u32) -> io::Result<bool> {
        let mut quota = no_limit();
        match quotactl(&self.inner.directory, libc::Q_GETQUOTA, project, &mut quota) {
            Ok(()) => {
                let limits = [quota.dqb_bhardlimit, quota.dqb_bsoftlimit, quota.dqb_ihardlimit, quota.dqb_isoftlimit];
                Ok(quota.dqb_curspace == 0 && quota.dqb_curinodes == 0 && limits.iter().all(|limit| *limit == 0))
            }
            // XFS returns ENOENT for an id that was never used.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Sets a project's size limit. Zero means no limit.
    fn set(&self, project: u32, bytes: u64) -> io::Result<()> {
        let mut quota = libc::dqblk { dqb_bhardlimit: bytes.div_ceil(BLOCK), ..no_limit() };
        quotactl(&self.inner.directory, libc::Q_SETQUOTA, project, &mut quota)
    }

    /// The snapshot's project id, if it has its own.
    pub fn of_snapshot(&self, home: &Path) -> io::Result<Option<u32>> {
        let project = |path: &Path| match File::open(path).and_then(|directory| attributes(&directory)) {
            Ok(found) => Ok(Some(found.project)),
            // Not every file system has project ids, and a partially created snapshot may lack its directories.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    || matches!(error.raw_os_error(), Some(libc::ENOTTY | libc::EOPNOTSUPP | libc::ENOSYS)) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        };
        let (outer, own) = (project(home)?, project(&home.join("upper"))?);
        Ok(own.filter(|own| outer.is_some_and(|outer| outer != *own)))
    }

    /// Marks a project id as used by an existing snapshot.
    pub fn note(&self, project: u32) {
        self.taken().insert(project);
    }

    /// Removes the limit. The id can be reused once the project's last file is deleted.
    pub fn release(&self, project: u32) -> io::Result<()> {
        // If quotas are disabled, there is no limit to remove.
        if self.check().is_ok() {
            self.set(project, 0)?;
        }
        self.taken().remove(&project);
        Ok(())
    }
}

/// An empty quota that sets only the block limits.
fn no_limit() -> libc::dqblk {
    libc::dqblk {
        dqb_bhardlimit: 0,
        dqb_bsoftlimit: 0,
        dqb_curspace: 0,
        dqb_ihardlimit: 0,
        dqb_isoftlimit: 0,
        dqb_curinodes: 0,
        dqb_btime: 0,
        dqb_itime: 0,
        dqb_valid: libc::QIF_BLIMITS,
    }
}

/// Parses the ids in one field of a colon-separated file.
fn declared(text: &str, field: usize) -> Vec<u32> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split(':').nth(field)?.trim().parse().ok()).collect()
}

/// The file system's name, for messages.
fn kind_of(directory: &File) -> String {
    use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, XFS_SUPER_MAGIC};
    let Ok(found) = nix::sys::statfs::fstatfs(directory) else { return "a file system".to_owned() };
    let kind = found.filesystem_type();
    let known = [
        (EXT4_SUPER_MAGIC, "ext4"),
        (XFS_SUPER_MAGIC, "xfs"),
        (BTRFS_SUPER_MAGIC, "btrfs"),
        (TMPFS_MAGIC, "tmpfs"),
        (OVERLAYFS_SUPER_MAGIC, "overlay"),
    ];
    known
        .iter()
        .find(|(magic, _)| *magic == kind)
        .map_or_else(|| format!("a file system of type {:#x}", kind.0), |(_, name)| (*name).to_owned())
}

#[cfg(test)]
#[path = "size_limit_tests.rs"]
mod tests;
