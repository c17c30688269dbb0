//! The least that a container costs: its namespaces, mounts, cgroups and link, and `true`. It has no daemon, record, log, device rules
//! or seccomp filter, and leaves the removal of its link to the kernel.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use ipnet::Ipv4Net;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, chdir, pivot_root};
use stack_netlink::{LinkChange, LinkKind, NewLink, Route, Rtnetlink};
use stack_testenv::sandbox;

use crate::workspace::Workspace;

const BRIDGE: &str = "floor";
const CGROUPS: &str = "/sys/fs/cgroup";
const DEVICES: [(&str, u64, u64); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];
const MASKED: [&str; 8] = [
    "proc/acpi",
    "proc/interrupts",
    "proc/kcore",
    "proc/keys",
    "proc/scsi",
    "proc/timer_list",
    "sys/firmware",
    "sys/devices/virtual/powercap",
];
const READ_ONLY: [&str; 5] = ["proc/bus", "proc/fs", "proc/irq", "proc/sys", "proc/sysrq-trigger"];
/// From linux/sched.h. The constant of the libc crate overflows its type.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

pub struct Floor {
    directory: PathBuf,
    hierarchies: Vec<PathBuf>,
    cgroup: String,
    host: Rtnetlink,
    bridge: u32,
    runs: u32,
}

impl Floor {
    pub fn new(workspace: &Workspace) -> Result<Self> {
        let directory = workspace.directory.join("floor");
        tar::Archive::new(File::open(&workspace.busybox)?).unpack(directory.join("image"))?;
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let hierarchies = mounts.lines().filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
            [_, path, "cgroup" | "cgroup2", ..] if path.starts_with(CGROUPS) => Some(PathBuf::from(path)),
            _ => None,
        });
        let host = Rtnetlink::open()?;
        host.make_link(&NewLink::new(BRIDGE, LinkKind::Bridge))?;
        host.set_up(BRIDGE)?;
        let (bridge, cgroup) = (host.index_of(BRIDGE)?, format!("{}-floor", sandbox::cgroup(&workspace.directory)));
        Ok(Self { directory, hierarchies: hierarchies.collect(), cgroup, host, bridge, runs: 0 })
    }

    /// The process must have no other thread.
    pub fn run(&mut self) -> Result<()> {
        self.runs += 1;
        let container = self.directory.join("container");
        ["upper", "work", "root"].iter().try_for_each(|name| fs::create_dir_all(container.join(name)))?;
        let groups: Vec<PathBuf> = self.hierarchies.iter().map(|hierarchy| hierarchy.join(&self.cgroup)).collect();
        groups.iter().try_for_each(fs::create_dir)?;
        let (legacy, unified): (Vec<_>, Vec<_>) = groups.iter().partition(|group| group.join("tasks").exists());
        let Some(child) = fork_into_namespaces(unified.first().map(File::open).transpose()?.as_ref())? else {
            let error =
                self.enter(&container, &legacy).err().unwrap_or_else(|| Command::new("/bin/true").exec().into());
            eprintln!("error: {error:#}");
            std::process::exit(1);
        };
        ensure!(waitpid(child, None)? == WaitStatus::Exited(child, 0), "the container has failed");
        groups.iter().try_for_each(fs::remove_dir)?;
        Ok(fs::remove_dir_all(container)?)
    }

    fn enter(&self, container: &Path, legacy_groups: &[&PathBuf]) -> Result<()> {
        for group in legacy_groups {
            for name in ["cpuset.cpus", "cpuset.mems"].into_iter().filter(|name| group.join(name).exists()) {
                fs::write(group.join(name), fs::read(group.with_file_name(name))?)?;
            }
            fs::write(group.join("tasks"), "0")?;
        }
        self.connect()?;
        self.mount_root(container)?;
        pivot_root(".", ".")?;
        Ok(umount2(".", MntFlags::MNT_DETACH)?)
    }

    fn connect(&self) -> Result<()> {
        let (name, inside) = (format!("floor{}", self.runs), Rtnetlink::open()?);
        self.host.make_link(&NewLink::veth(&name, "eth0", &File::open("/proc/self/ns/net")?))?;
        self.host.change_link(self.host.index_of(&name)?, &[LinkChange::Master(Some(self.bridge)), LinkChange::Up])?;
        let index = inside.index_of("eth0")?;
        inside.add_address(index, Ipv4Net::new(Ipv4Addr::new(10, 78, 0, 2), 24)?)?;
        ["lo", "eth0"].iter().try_for_each(|link| inside.set_up(link))?;
        Ok(inside.add_route(&Route::default4().by(Ipv4Addr::new(10, 78, 0, 1)).through(index))?)
    }

    /// Makes it the working directory.
    fn mount_root(&self, container: &Path) -> Result<()> {
        let new = |kind: &str, target: &str, options: &str| {
            fs::create_dir_all(target)?;
            mount(Some(kind), target, Some(kind), MsFlags::empty(), Some(options)).context(target.to_owned())
        };
        let bind =
            |source: &Path, target: &Path| mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>);
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
        chdir(container)?;
        new("overlay", "root", "lowerdir=../image,upperdir=upper,workdir=work,volatile")?;
        chdir("root")?;
        for (kind, target) in [("proc", "proc"), ("sysfs", "sys"), ("tmpfs", "dev"), ("tmpfs", "sys/fs/cgroup")] {
            new(kind, target, "")?;
        }
        for (kind, target) in [("devpts", "dev/pts"), ("mqueue", "dev/mqueue"), ("tmpfs", "dev/shm")] {
            new(kind, target, "")?;
        }
        for (name, major, minor) in DEVICES {
            mknod(
                &Path::new("dev").join(name),
                SFlag::S_IFCHR,
                Mode::from_bits_truncate(0o666),
                makedev(major, minor),
            )?;
        }
        for hierarchy in &self.hierarchies {
            let target = hierarchy.strip_prefix("/")?;
            fs::create_dir_all(target)?;
            bind(&hierarchy.join(&self.cgroup), target)?;
        }
        for name in ["hosts", "hostname", "resolv.conf"] {
            let [source, target] = ["..", "etc"].map(|directory| Path::new(directory).join(name));
            [&source, &target].into_iter().try_for_each(|path| File::create(path).map(drop))?;
            bind(&source, &target)?;
        }
        for path in MASKED.into_iter().filter(|path| Path::new(path).exists()) {
            if Path::new(path).is_dir() {
                new("tmpfs", path, "")?
            } else {
                bind(Path::new("dev/null"), Path::new(path))?
            }
        }
        for path in READ_ONLY.map(Path::new).into_iter().filter(|path| path.exists()) {
            bind(path, path)?;
            let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
            mount(None::<&str>, path, None::<&str>, flags, None::<&str>)?;
        }
        Ok(())
    }
}

/// Returns `None` in the child.
fn fork_into_namespaces(cgroup: Option<&File>) -> Result<Option<Pid>> {
    let namespaces =
        libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
    // SAFETY: all its fields are integers.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags = u64::try_from(namespaces)? | cgroup.map_or(0, |_| CLONE_INTO_CGROUP);
    arguments.exit_signal = u64::try_from(libc::SIGCHLD)?;
    arguments.cgroup = u64::try_from(cgroup.map_or(0, File::as_raw_fd))?;
    // SAFETY: without CLONE_VM this is fork(2), and no other thread holds a lock.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw mut arguments, size_of::<libc::clone_args>()) };
    let pid = i32::try_from(nix::errno::Errno::result(pid).context("clone3")?)?;
    Ok((pid != 0).then(|| Pid::from_raw(pid)))
}
