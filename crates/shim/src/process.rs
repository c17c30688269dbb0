//! The last steps of starting a container's program: switch user, drop privileges, exec.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::signal::SigSet;
use stack_shim::identity::Identity;
use stack_shim::launch::Process;
use stack_shim::protocol::{Failure, FailureKind};
use stack_shim::{accounts, credentials, mount_calls};

use crate::apparmor::{self, Confiner};
use crate::failure::{During, failing, failure};
use crate::selinux::{self, LabelMoment, Labeller};
use crate::syscalls;

/// A process that is fully prepared except for dropping its privileges.
pub struct Prepared {
    identity: Identity,
    environment: Vec<CString>,
    arguments: Vec<CString>,
    search: Vec<String>,
    filter: Option<Vec<u8>>,
    confiner: Option<Confiner>,
    labeller: Option<Labeller>,
    known_capabilities: u64,
}

/// Reads the seccomp filter from the host. Call it before pivoting away from the host's root.
pub fn read_filter(process: &Process) -> Result<Option<Vec<u8>>, Failure> {
    process.seccomp.as_ref().map(fs::read).transpose().during(|| "read the compiled seccomp filter".to_owned())
}

/// Sets the resource limits and the OOM score while we still have the privileges.
pub fn set_limits(process: &Process) -> Result<(), Failure> {
    if let Some(score) = process.oom_score_adj {
        fs::write("/proc/self/oom_score_adj", score.to_string())
            .during(|| format!("set the OOM score adjustment to {score}"))?;
    } else {
        // Containers must not inherit the daemon's OOM protection. Best effort.
        let _ = fs::write("/proc/self/oom_score_adj", "0");
    }
    for limit in &process.limits {
        syscalls::set_limit(limit.resource, limit.soft, limit.hard).map_err(|error| {
            let reason = if error.raw_os_error() == Some(libc::EPERM) {
                "the engine lacks CAP_SYS_RESOURCE, so it cannot raise a limit above its own: lower the limit or \
                 grant the capability"
                    .to_owned()
            } else {
                error.to_string()
            };
            failure(
                FailureKind::Setting,
                format!("set the limit {} to {}:{}", limit.name, limit.soft, limit.hard),
                reason,
            )
        })?;
    }
    Ok(())
}

/// Resolves a process's user and groups from the files in its container's root.
pub fn identity(process: &Process, root: BorrowedFd<'_>) -> Result<Identity, Failure> {
    accounts::look_up(&process.user, &process.groups, root)
        .map_err(|reason| failure(FailureKind::UnknownUser, "find the user", reason))
}

/// A process's environment. A missing or empty `HOME` is set to the user's home directory.
pub fn environment(process: &Process, identity: &Identity) -> Vec<String> {
    let mut environment: Vec<String> = process.environment.iter().filter(|entry| *entry != "HOME=").cloned().collect();
    if !environment.iter().any(|entry| entry.starts_with("HOME=")) {
        environment.push(format!("HOME={}", identity.home));
    }
    environment
}

/// Resolves the process's settings against the image. Call it inside the container's root. `moment` is when it gets its
/// SELinux label; `proc` is the procfs for LSM attributes ([`mounts::own_proc`](crate::mounts::own_proc)).
pub fn prepare(
    process: &Process,
    filter: Option<Vec<u8>>,
    moment: LabelMoment,
    proc: BorrowedFd<'_>,
) -> Result<Prepared, Failure> {
    let root: OwnedFd = fs::File::open("/").during(|| "open the container's root".to_owned())?.into();
    let identity = identity(process, root.as_fd())?;
    let environment = environment(process, &identity);
    let path = environment.iter().rev().find_map(|entry| entry.strip_prefix("PATH=")).unwrap_or("");
    let search = path.split(':').map(|part| if part.is_empty() { "." } else { part }.to_owned()).collect();
    let strings = |texts: &[String]| -> Result<Vec<CString>, Failure> {
        texts
            .iter()
            .map(|text| mount_calls::c_string(text.as_str()))
            .collect::<io::Result<_>>()
            .during(|| "read the command and environment".to_owned())
    };
    Ok(Prepared {
        environment: strings(&environment)?,
        arguments: strings(&process.arguments)?,
        search,
        filter,
        confiner: process.confinement.as_ref().map(|confinement| apparmor::open(confinement, proc)).transpose()?,
        labeller: process.label.as_deref().map(|label| selinux::open(label, moment, proc)).transpose()?,
        identity,
        known_capabilities: syscalls::known_capabilities(),
    })
}

/// Switches to the process's user and drops all privileges that it must not have.
pub fn become_user(process: &Process, prepared: &mut Prepared) -> Result<(), Failure> {
    let step = |what: &str| {
        let what = what.to_owned();
        move || what
    };
    syscalls::forbid_dumping().during(step("make the process non-dumpable"))?;
    if let Some(mask) = process.umask {
        nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(mask));
    }
    // Do this before the seccomp filter and the user switch can prevent it.
    if let (Some(confinement), Some(confiner)) = (&process.confinement, prepared.confiner.take()) {
        confiner.apply(confinement)?;
    }
    if let Some(labeller) = &mut prepared.labeller {
        labeller.announce()?;
    }
    let filter = prepared.filter.as_ref();
    // Loading a filter needs CAP_SYS_ADMIN or no_new_privs. Without the latter, load it before dropping capabilities.
    if let Some(filter) = filter.filter(|_| !process.no_new_privileges) {
        syscalls::load_seccomp(filter).during(step("load the seccomp filter"))?;
    }
    let have = credentials::permitted_capabilities().during(step("read the capabilities"))?;
    let allowed = process.capabilities.permitted & have;
    syscalls::limit_bounding_set(process.capabilities.bounding, prepared.known_capabilities)
        .during(step("drop capabilities from the bounding set"))?;
    // Try as root first, for a directory that the user cannot reach, and later as the user, for NFS with root
    // squashing.
    let change_directory = || nix::unistd::chdir(process.working_dir.as_str());
    let changed_as_root = change_directory();
    own_standard_streams(prepared.identity.uid);
    syscalls::keep_capabilities().during(step("keep the capabilities"))?;
    let identity = &prepared.identity;
    syscalls::set_user(identity.uid, identity.gid, &identity.groups).map_err(|error| {
        let step = format!("switch to user {} and group {}", identity.uid, identity.gid);
        match error.raw_os_error() {
            Some(libc::EINVAL) => failure(
                FailureKind::Setting,
                step,
                "the UID or GID is not mapped in the container's user namespace: use a lower one, or increase \
                 `user_namespaces.count`",
            ),
            _ => failing(&error, step),
        }
    })?;
    let ambient = process.capabilities.ambient & allowed;
    // A non-root user only gets effective capabilities through the ambient set; it loses the other permitted ones on
    // exec.
    let effective = if identity.uid == 0 { allowed } else { ambient };
    credentials::set_capabilities(effective, allowed, ambient).during(step("set the capabilities"))?;
    syscalls::raise_ambient(ambient).during(step("set the ambient capabilities"))?;
    changed_as_root.or_else(|_| change_directory()).map_err(|error| {
        let kind = match error {
            Errno::ENOENT => FailureKind::WorkingDirectoryMissing,
            Errno::EACCES | Errno::ENOTDIR => FailureKind::CommandNotExecutable,
            _ => FailureKind::Setting,
        };
        failure(kind, format!("change to the working directory {}", process.working_dir), error.desc())
    })?;
    // A directory outside the root, reached through a leaked file descriptor, has no absolute path here.
    match nix::unistd::getcwd() {
        Ok(path) if path.is_absolute() => {}
        _ => {
            return Err(failure(
                FailureKind::Setting,
                format!("change to the working directory {}", process.working_dir),
                "it is not inside the container",
            ));
        }
    }
    syscalls::die_with_parent().during(step("set the parent-death signal"))?;
    if process.no_new_privileges {
        syscalls::set_no_new_privileges().during(step("set no_new_privs"))?;
        if let Some(filter) = filter {
            syscalls::load_seccomp(filter).during(step("load the seccomp filter"))?;
        }
    }
    Ok(())
}

/// Switches the SELinux label of a process that does not exec. Afterwards it can only do what a container process may.
pub fn take_label(prepared: &mut Prepared) -> Result<(), Failure> {
    prepared.labeller.as_mut().map_or(Ok(()), Labeller::take)
}

/// Chowns the standard streams so that the user can reopen them through /dev/stdout and similar paths.
fn own_standard_streams(uid: u32) {
    for fd in [nix::libc::STDIN_FILENO, nix::libc::STDOUT_FILENO, nix::libc::STDERR_FILENO] {
        // SAFETY: the three standard descriptors are open for as long as the process lives.
        let stream = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
        // Only pipes and PTY slaves (major numbers 136 to 143).
        let is_own = nix::sys::stat::fstat(stream).is_ok_and(|found| match found.st_mode & libc::S_IFMT {
            libc::S_IFIFO => true,
            libc::S_IFCHR => (136..=143).contains(&libc::major(found.st_rdev)),
            _ => false,
        });
        if is_own {
            // Best effort: the open stream works without the chown.
            let _ = nix::unistd::fchown(stream, Some(uid.into()), None);
        }
    }
}

/// Unblocks all signals and resets their dispositions, as a new program expects.
pub fn default_signals() {
    // The kernel's `struct sigaction` for SIG_DFL. This bypasses libc, which rejects its internal signals 32 and 33
    // although its posix_spawn leaves them ignored.
    let default = [0_u64; 4];
    for signal in 1..=64 {
        // SAFETY: the default disposition runs no code of ours, and `default` outlives the call. It fails only for
        // SIGKILL and SIGSTOP.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), 0_usize, size_of::<u64>()) };
    }
    // Cannot fail: the set is valid.
    let _ = SigSet::empty().thread_set_mask();
}

/// Executes the program. Returns only on failure.
pub fn execute(prepared: &Prepared) -> Failure {
    let Some(name) = prepared.arguments.first() else {
        return failure(FailureKind::Setting, "run the command", "neither the image nor the service has a command");
    };
    let shown = name.to_string_lossy().into_owned();
    if let Err(error) = syscalls::close_on_exec_from(3) {
        return failure(FailureKind::Kernel, "close file descriptors", error.to_string());
    }
    let mut rejection = Errno::ENOENT;
    if shown.contains('/') {
        rejection = run(name, prepared);
    } else {
        for directory in &prepared.search {
            let Ok(path) = mount_calls::c_string(format!("{directory}/{shown}")) else { continue };
            match run(&path, prepared) {
                Errno::ENOENT | Errno::ENOTDIR => {}
                // A later directory may have a usable program. If none does, report this error.
                error => rejection = error,
            }
        }
    }
    // Use runc's wording, which clients and users recognize.
    let step = format!("exec: \"{shown}\"");
    match rejection {
        Errno::ENOENT if shown.contains('/') => failure(
            FailureKind::CommandNotFound,
            step,
            "no such file or directory in the container, or its interpreter is missing",
        ),
        Errno::ENOENT => failure(FailureKind::CommandNotFound, step, "executable file not found in $PATH"),
        Errno::ENOTDIR => failure(FailureKind::CommandNotFound, step, "a component of its path is not a directory"),
        Errno::EACCES | Errno::EPERM => {
            failure(FailureKind::CommandNotExecutable, step, "permission denied: is it an executable file?")
        }
        Errno::ENOEXEC => failure(
            FailureKind::CommandNotExecutable,
            step,
            "exec format error: it is built for another architecture, or is a script without `#!`",
        ),
        Errno::E2BIG => {
            failure(FailureKind::Setting, step, "the arguments and the environment are too long for the kernel")
        }
        Errno::ENOMEM | Errno::EAGAIN => failure(FailureKind::HostExhausted, step, rejection.desc()),
        other => failure(FailureKind::CommandNotExecutable, step, other.desc()),
    }
}

fn run(path: &CString, prepared: &Prepared) -> nix::errno::Errno {
    match nix::unistd::execve(path, &prepared.arguments, &prepared.environment) {
        Err(error) => error,
        Ok(never) => match never {},
    }
}
