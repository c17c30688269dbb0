//! The start of the mirror processes. They are the daemon's own program under another name, in the directory of their image.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::ForkResult;

use crate::disk::Disk;
use crate::fuse::Fuse;
use crate::primary::Primary;
use crate::replica::Replica;

const NAME: &str = "stack-mirror";
/// Why the last process has ended.
const LOG: &str = "mirror.err";
const PR_SET_IO_FLUSHER: libc::c_int = 57;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Role {
    /// Standard input is its control socket, standard output its FUSE connection.
    Primary,
    /// Standard input has its orders, standard output is its connection.
    Replica,
}

impl Role {
    const fn name(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
        }
    }
}

/// The last words of the process in a directory.
pub(crate) fn last_error(directory: &Path) -> Option<String> {
    let text = std::fs::read_to_string(directory.join(LOG)).ok()?;
    text.lines().next_back().map(|line| line.chars().take(300).collect())
}

/// Returns when the process has the lock of the image.
pub(crate) fn spawn(program: &Path, role: Role, directory: &Path, input: OwnedFd, output: OwnedFd) -> io::Result<()> {
    let mut command = Command::new(program);
    command.arg0(NAME).arg(role.name()).current_dir(directory).env_clear();
    let status = command.stdin(input).stdout(output).stderr(File::create(directory.join(LOG))?).status()?;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(last_error(directory).unwrap_or_else(|| format!("its mirror process ended with {status}"))))
}

/// Runs a mirror process if this program was started as one. Call it before any thread exists.
#[must_use]
pub fn run_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    arguments.next().filter(|name| name == NAME)?;
    let name = arguments.next()?;
    let role = [Role::Primary, Role::Replica].into_iter().find(|role| name == role.name())?;
    Some(run(role).unwrap_or_else(|error| {
        // There is no other place to report it.
        let _ = writeln!(io::stderr(), "{error}");
        ExitCode::FAILURE
    }))
}

fn run(role: Role) -> io::Result<ExitCode> {
    let (mut locked, mut announce) = io::pipe()?;
    // SAFETY: the process has one thread. Init reaps the child, also after the daemon has replaced itself.
    if let ForkResult::Parent { .. } = unsafe { nix::unistd::fork() }? {
        drop(announce);
        return Ok(if io::Read::read(&mut locked, &mut [0])? == 1 { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(c"stack-mirror")?;
    // At a shutdown it must outlive the containers, and it ends with its device or its connection.
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]).thread_block()?;
    let here = Path::new(".");
    let disk = match Disk::serve(here) {
        Ok(disk) => disk,
        // The parent reads the message when the pipe closes.
        Err(error) => return writeln!(io::stderr(), "{error}").map(|()| ExitCode::FAILURE),
    };
    let (input, output) = (io::stdin().as_fd().try_clone_to_owned()?, io::stdout().as_fd().try_clone_to_owned()?);
    match role {
        Role::Primary => {
            resist_memory_pressure();
            drop_mounts();
            announce.write_all(&[1])?;
            fcntl(&output, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
            Primary::open(here, disk, Fuse(output.into()))?.run(&UnixDatagram::from(input))?;
        }
        Role::Replica => {
            announce.write_all(&[1])?;
            let orders = serde_json::from_reader(io::BufReader::new(File::from(input)))?;
            Replica(here.to_owned()).serve(&disk, &TcpStream::from(output), orders)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The kernel frees dirty pages of the volume through this process, so it must not wait for those. A host that denies a setting
/// only has less headroom.
fn resist_memory_pressure() {
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    // SAFETY: neither call takes a pointer.
    unsafe {
        libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0);
        libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT);
    }
}

/// The last process of a mount namespace unmounts the volume while it exits, and this one would wait for itself. So it gets a namespace
/// without any mount. Its open files and its working directory remain.
fn drop_mounts() {
    let none: Option<&str> = None;
    // Below a chroot, `/` is no mount point. The namespace then stays that of the daemon, because a copy would keep other volumes mounted.
    if is_mount_point("/") && unshare(CloneFlags::CLONE_NEWNS).is_ok() {
        let _ = mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
            .and_then(|()| umount2("/", MntFlags::MNT_DETACH));
    }
}

fn is_mount_point(path: &str) -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    // The root of the initramfs is its own parent, and cannot be detached.
    mounts
        .lines()
        .map(|line| line.split(' ').collect::<Vec<_>>())
        .any(|fields| fields.get(4) == Some(&path) && fields[0] != fields[1])
}
