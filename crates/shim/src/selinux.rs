//! SELinux labels of a process and its keys, set through /proc like AppArmor profiles.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::BorrowedFd;

use stack_shim::protocol::{Failure, FailureKind};

use crate::apparmor::open_attribute;
use crate::failure::{During, failing, failure};

/// When a process gets its label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabelMoment {
    /// On exec.
    Program,
    /// Immediately, for a process that does not exec.
    Now,
}

/// The open attribute file for setting a label.
pub struct Labeller {
    attribute: File,
    label: String,
    moment: LabelMoment,
}

fn step(label: &str) -> String {
    format!("run with the SELinux label {label}")
}

/// Opens this process's attribute file.
pub fn open(label: &str, moment: LabelMoment, proc: BorrowedFd<'_>) -> Result<Labeller, Failure> {
    let name = match moment {
        LabelMoment::Program => "exec",
        LabelMoment::Now => "current",
    };
    let attribute = open_attribute(proc, name).during(|| step(label))?;
    Ok(Labeller { attribute, label: label.to_owned(), moment })
}

impl Labeller {
    /// Sets the label for the next exec, while that is still permitted.
    pub fn announce(&mut self) -> Result<(), Failure> {
        match self.moment {
            LabelMoment::Program => self.write_label(),
            LabelMoment::Now => Ok(()),
        }
    }

    /// Switches to the label now, unless it applies on exec.
    pub fn take(&mut self) -> Result<(), Failure> {
        match self.moment {
            LabelMoment::Program => Ok(()),
            LabelMoment::Now => self.write_label(),
        }
    }

    fn write_label(&mut self) -> Result<(), Failure> {
        write(&mut self.attribute, &self.label).map_err(|error| refused(&error, step(&self.label)))
    }
}

/// Sets the label of keys that this process creates, including its session keyring.
pub fn label_keys(label: &str, proc: BorrowedFd<'_>) -> Result<(), Failure> {
    let step = || format!("set the SELinux key label {label}");
    let mut attribute = open_attribute(proc, "keycreate").during(step)?;
    write(&mut attribute, label).map_err(|error| refused(&error, step()))
}

/// Writes a label to an attribute file. The kernel requires a single write.
fn write(attribute: &mut File, label: &str) -> io::Result<()> {
    match attribute.write(label.as_bytes())? {
        written if written == label.len() => Ok(()),
        _ => Err(io::Error::other("short write")),
    }
}

fn refused(error: &io::Error, step: String) -> Failure {
    match error.raw_os_error() {
        Some(libc::EINVAL) => failure(FailureKind::Setting, step, "this host's policy has no such label"),
        Some(libc::EACCES | libc::EPERM) => failure(
            FailureKind::Setting,
            step,
            "this host's policy does not allow the daemon to use it: see the denial in the audit log, and run \
             stackd with a container runtime type",
        ),
        _ => failing(error, step),
    }
}
