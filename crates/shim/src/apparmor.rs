//! Applies a process's AppArmor profile. It is written to an attribute file in /proc, which is opened in a way that a
//! container cannot redirect.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::BorrowedFd;

use stack_shim::launch::{Confinement, ConfinementMoment};
use stack_shim::mount_calls::{c_string, openat2};
use stack_shim::protocol::{Failure, FailureKind};

use crate::failure::{During, failing, failure};

/// The open attribute file for applying a profile.
pub struct Confiner {
    attribute: File,
    command: String,
}

fn step(confinement: &Confinement) -> String {
    format!("apply the AppArmor profile {}", confinement.profile)
}

/// Opens this process's attribute file.
pub fn open(confinement: &Confinement, proc: BorrowedFd<'_>) -> Result<Confiner, Failure> {
    let step = || step(confinement);
    let (attribute, word) = match confinement.moment {
        ConfinementMoment::Now => ("current", "changeprofile"),
        ConfinementMoment::Program => ("exec", "exec"),
    };
    let own = format!("apparmor/{attribute}");
    let file = match open_attribute(proc, &own) {
        // Before Linux 5.8, all security modules share one set of files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => open_attribute(proc, attribute),
        result => result,
    }
    .during(step)?;
    Ok(Confiner { attribute: file, command: format!("{word} {}", confinement.profile) })
}

/// Opens one of this process's LSM attribute files in the procfs from [`mounts::own_proc`], without following symlinks
/// or crossing mounts. Anything that a container or volume has at /proc is irrelevant.
pub fn open_attribute(proc: BorrowedFd<'_>, name: &str) -> io::Result<File> {
    let resolve = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS | libc::RESOLVE_NO_XDEV;
    let path = c_string(format!("{}/attr/{name}", nix::unistd::getpid()))?;
    openat2(proc, &path, libc::O_WRONLY, resolve).map(File::from)
}

impl Confiner {
    /// Applies the profile. Child processes inherit it.
    pub fn apply(mut self, confinement: &Confinement) -> Result<(), Failure> {
        let step = || step(confinement);
        // The kernel requires a single write.
        match self.attribute.write(self.command.as_bytes()) {
            Ok(written) if written == self.command.len() => Ok(()),
            Ok(_) => Err(failure(FailureKind::Kernel, step(), "short write")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(failure(FailureKind::Setting, step(), "it is not loaded on this host"))
            }
            Err(error) => Err(failing(&error, step())),
        }
    }
}
