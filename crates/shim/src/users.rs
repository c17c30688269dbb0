//! User namespaces: root in the container is an unprivileged user on the host.
//!
//! A short-lived helper process, the founder, creates the user namespace and the namespaces owned by it, and the shim
//! writes the id maps. The container's first process joins the owned namespaces while it is still host root, and does
//! all privileged setup: mounts, devices, opening files. It enters the user namespace last, with a copy of its mounts
//! that the kernel locks against changes.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use stack_shim::credentials;
use stack_shim::launch::{IdRange, Namespaces, Root, Users};
use stack_shim::mount_calls::{clone_tree, map_owners, move_mount};
use stack_shim::protocol::{Failure, FailureKind};

use crate::failure::{During, failing, failure};
use crate::peer::Peers;
use crate::{peer, syscalls};

/// The process that created a user namespace. It is killed on drop; other processes keep the namespaces alive.
pub struct Founder {
    process: Pid,
    namespaces: Namespaces,
    held: OwnedFd,
    users: fs::File,
    /// The founder blocks until this socket closes.
    _conversation: UnixStream,
}

impl Drop for Founder {
    fn drop(&mut self) {
        // The founder process may have exited already.
        let _ = kill(self.process, Signal::SIGKILL);
        let _ = waitpid(self.process, None);
    }
}

impl Founder {
    /// Creates a user namespace or joins another container's, then creates the network, IPC and UTS namespaces
    /// requested in `namespaces` under it.
    pub fn make(users: &Users, namespaces: Namespaces, peers: &Peers) -> Result<Self, Failure> {
        let step = || "create a user namespace".to_owned();
        let (mut ours, theirs) = UnixStream::pair().during(step)?;
        let Some(pid) = syscalls::clone3(0, None).during(step)? else {
            drop(ours);
            found(users, namespaces, peers, theirs);
        };
        drop(theirs);
        let process = Pid::from_raw(pid);
        let made = (move || -> Result<Self, Failure> {
            receive_status(&mut ours).map_err(rejected)?;
            if users.shared.is_none() {
                let IdRange { first, count } = users.ids;
                for file in ["uid_map", "gid_map"] {
                    fs::write(format!("/proc/{pid}/{file}"), format!("0 {first} {count}"))
                        .during(|| format!("map the ids starting at {first} into the user namespace"))?;
                }
            }
            ours.write_all(b"m").during(step)?;
            receive_status(&mut ours).map_err(rejected)?;
            let users = fs::File::open(format!("/proc/{pid}/ns/user")).during(step)?;
            let held = peer::open_process(pid).during(step)?;
            Ok(Self { process, namespaces, held, users, _conversation: ours })
        })();
        if made.is_err() {
            let _ = kill(process, Signal::SIGKILL);
            let _ = waitpid(process, None);
        }
        made
    }

    /// The user namespace, for idmapped mounts.
    pub fn users(&self) -> BorrowedFd<'_> {
        self.users.as_fd()
    }

    /// Joins the founder's namespaces, except the user namespace.
    pub fn join(&self) -> Result<(), Failure> {
        let mut flags = CloneFlags::empty();
        flags.set(CloneFlags::CLONE_NEWNET, self.namespaces.network);
        flags.set(CloneFlags::CLONE_NEWIPC, self.namespaces.ipc);
        flags.set(CloneFlags::CLONE_NEWUTS, self.namespaces.uts);
        if flags.is_empty() {
            return Ok(());
        }
        setns(self.held.as_fd(), flags).during(|| "join the container's own namespaces".to_owned())
    }

    /// Enters the user namespace as its root, with a mount namespace that it owns.
    pub fn enter(&self) -> Result<(), Failure> {
        let step = || "move the container's mounts into its user namespace".to_owned();
        let mounts = clone_tree(None, c"/", true).during(step)?;
        enter(self.held.as_fd())?;
        // The kernel locks together all mounts that are copied from another user namespace, so neither the container
        // nor the engine (for file copies) could clone an individual mount. Mounts cloned beforehand are not locked, so
        // they replace the copies.
        unshare(CloneFlags::CLONE_NEWNS).during(step)?;
        let root = fs::File::open("/").during(step)?;
        move_mount(mounts.as_fd(), root.as_fd()).during(step)?;
        crate::mounts::enter(mounts.as_fd())
    }
}

/// Converts the founder's error into a failure with a remedy.
fn rejected(error: io::Error) -> Failure {
    let limit = "/proc/sys/user/max_user_namespaces";
    let reason = match error.raw_os_error() {
        Some(libc::ENOSPC) => format!("the host's namespace limit is reached: raise {limit}"),
        Some(libc::EINVAL) => "this kernel was built without CONFIG_USER_NS".to_owned(),
        _ => error.to_string(),
    };
    failure(FailureKind::Kernel, "create a user namespace", reason)
}

/// Reads the result of the founder's next step: success or an errno.
fn receive_status(founder: &mut UnixStream) -> io::Result<()> {
    let mut number = [0; 4];
    founder.read_exact(&mut number)?;
    match i32::from_ne_bytes(number) {
        0 => Ok(()),
        number => Err(io::Error::from_raw_os_error(number)),
    }
}

/// The founder's entry point. After setup, it only keeps its namespaces alive until it is killed.
fn found(users: &Users, namespaces: Namespaces, peers: &Peers, mut shim: UnixStream) -> ! {
    let mut send_status = |outcome: io::Result<()>| {
        let number = outcome.err().map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO));
        // If the shim is gone, this process dies with it.
        let _ = shim.write_all(&number.to_ne_bytes());
        if number == 0 { shim.read_exact(&mut [0]) } else { Err(io::ErrorKind::Other.into()) }
    };
    let go_there = || -> io::Result<()> {
        syscalls::forbid_dumping()?;
        match users.shared {
            None => unshare(CloneFlags::CLONE_NEWUSER)?,
            Some(other) => {
                let there = peers.get(other).map_err(io::Error::other)?;
                setns(there, CloneFlags::CLONE_NEWUSER)?;
            }
        }
        syscalls::die_with_parent()
    };
    let make_others = || -> io::Result<()> {
        // Become root in the user namespace, so that it owns the objects in the new namespaces.
        syscalls::set_user(0, 0, &[])?;
        syscalls::die_with_parent()?;
        let mut flags = CloneFlags::empty();
        flags.set(CloneFlags::CLONE_NEWNET, namespaces.network);
        flags.set(CloneFlags::CLONE_NEWIPC, namespaces.ipc);
        flags.set(CloneFlags::CLONE_NEWUTS, namespaces.uts);
        Ok(unshare(flags)?)
    };
    if send_status(go_there()).is_ok() {
        // The shim sends nothing more, so this blocks until we are killed or the shim exits.
        let _ = send_status(make_others());
    }
    // SAFETY: exits immediately; no destructors need to run.
    unsafe { libc::_exit(0) }
}

/// Enters the user namespace of a process as its root.
pub fn enter(there: BorrowedFd<'_>) -> Result<(), Failure> {
    let step = || "enter the user namespace".to_owned();
    setns(there, CloneFlags::CLONE_NEWUSER).during(step)?;
    syscalls::set_user(0, 0, &[]).during(step)?;
    // A user switch resets both settings.
    syscalls::forbid_dumping().during(step)?;
    syscalls::die_with_parent().during(step)
}

/// Makes the container's root user the owner of the files that this process creates, while keeping host root's
/// privileges.
pub fn make_as_root_of(ids: IdRange) -> Result<(), Failure> {
    credentials::make_files_as(ids.first, ids.first)
        .and_then(|()| syscalls::die_with_parent())
        .and_then(|()| syscalls::forbid_dumping())
        .during(|| "create files as the container's root user".to_owned())
}

/// Chowns a standard stream's pipe to the container's root user.
pub fn chown_pipe(stream: BorrowedFd<'_>, ids: IdRange) {
    let is_pipe = nix::sys::stat::fstat(stream).is_ok_and(|found| found.st_mode & libc::S_IFMT == libc::S_IFIFO);
    if is_pipe {
        // Best effort: the open stream works without the chown.
        let _ = nix::unistd::fchown(stream, Some(ids.first.into()), Some(ids.first.into()));
    }
}

/// Mounts an idmapped copy of a directory over itself, in this process's mount namespace.
pub fn map_in_place(directory: &Path, users: BorrowedFd<'_>) -> Result<(), Failure> {
    let shown = directory.display();
    let step = || format!("create an idmapped mount of {shown}");
    let path = stack_shim::mount_calls::c_string(directory.as_os_str().as_encoded_bytes()).during(step)?;
    let tree = clone_tree(None, &path, false).during(step)?;
    map_owners(tree.as_fd(), users, false).map_err(|error| cannot_map(&error, step()))?;
    let target = fs::File::open(directory).during(step)?;
    move_mount(tree.as_fd(), target.as_fd()).during(step)
}

/// An idmapped mount failure, with a remedy.
pub fn cannot_map(error: &io::Error, step: String) -> Failure {
    match error.raw_os_error() {
        Some(libc::EINVAL | libc::EOPNOTSUPP | libc::ENOSYS) => {
            let reason = "the kernel does not support idmapped mounts on this file system: ext4, xfs and btrfs need Linux \
                 5.19, tmpfs needs Linux 6.3, and most network file systems lack support; use another file system, \
                 or start the container without a user namespace (`userns_mode: host`, `--userns=host`)";
            failure(FailureKind::Setting, step, reason)
        }
        _ => failing(error, step),
    }
}

/// Checks in an empty directory that the kernel and the file system support a container with these ids. The caller must
/// remove the files that this creates.
pub fn probe(directory: &Path, ids: IdRange) -> Result<(), Failure> {
    let step = || format!("test user namespace support on {}", directory.display());
    let namespaces = Namespaces { pid: false, network: true, ipc: true, uts: true, cgroup: false };
    let users = Users { ids, shared: None, layers: Vec::new() };
    let founder = Founder::make(&users, namespaces, &Peers::default())?;
    unshare(CloneFlags::CLONE_NEWNS).during(step)?;
    crate::mounts::make_mounts_private()?;
    let (lower, own) = (directory.join("lower"), directory.join("own"));
    let root = Root {
        lower: vec![lower.clone()],
        upper: own.join("upper"),
        work: own.join("work"),
        mountpoint: directory.join("root"),
        read_only: false,
        label: None,
        volatile: false,
    };
    for path in [&lower, &own, &root.upper, &root.work, &root.mountpoint] {
        fs::create_dir(path).during(step)?;
    }
    for path in [&lower, &own] {
        map_in_place(path, founder.users())?;
    }
    make_as_root_of(ids)?;
    let mounted = crate::mounts::mount_root(&root)?;
    crate::mounts::enter(mounted.as_fd())?;
    drop(mounted);
    founder.enter()?;
    fs::write("/file", "").during(step)?;
    let owner = fs::metadata("/file").during(step)?.uid();
    if owner != 0 {
        return Err(failure(FailureKind::Kernel, step(), "the kernel does not support idmapped overlayfs layers"));
    }
    Ok(())
}
