//! What can happen to a host, beyond `stack dev`: a power cut that loses unsynced writes, a filter, a signal, a jump of its clock.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use stack_testenv::namespaced::text;

use super::Site;

/// `FS_IOC_SHUTDOWN`, and its flag for writing neither data nor the journal.
const SHUTDOWN: libc::Ioctl = 0x8004_587d;
const NO_LOG_FLUSH: u32 = 2;

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output));
}

impl Site {
    fn state(&self, host: &str) -> PathBuf {
        self.cluster.host_directory(host).join("state")
    }

    fn mount_disk(&self, host: &str) {
        let disk = self.cluster.host_directory(host).join("disk");
        run(Command::new("mount").args(["-o", "loop,noinit_itable"]).arg(disk).arg(self.state(host)));
    }

    /// Moves the state of a host to a file system of its own, which [`Self::cut_power`] needs.
    pub fn give_disk(&self, host: &str, gibibytes: u64) {
        let disk = self.cluster.host_directory(host).join("disk");
        self.cluster.dev(&["kill", host]);
        File::create(&disk).unwrap().set_len(gibibytes << 30).unwrap();
        let options = ["-qt", "ext4", "-m", "0", "-E", "lazy_journal_init=1", "-d"];
        run(Command::new(stack_testenv::tool("bin/mke2fs")).args(options).arg(self.state(host)).arg(disk));
        self.mount_disk(host);
        self.cluster.dev(&["restart", host]);
    }

    /// The hosts stop at the same time, and lose what is only in their page cache.
    pub fn cut_power(&self, hosts: &[&str]) {
        std::thread::scope(|scope| {
            for host in hosts {
                scope.spawn(move || {
                    self.cluster.dev(&["pause", host]);
                    let root = File::open(self.state(host)).unwrap();
                    // SAFETY: the kernel reads one `u32`.
                    assert_eq!(unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN, &NO_LOG_FLUSH) }, 0);
                });
            }
        });
        hosts.iter().for_each(|host| drop(self.cluster.dev(&["kill", host])));
    }

    pub fn restore_power(&self, host: &str) {
        // The mount namespaces of the other hosts have copies of this mount, which would keep its file system.
        for pid in self.cluster.hosts().into_iter().filter_map(|other| other.pid) {
            let _ = Command::new("nsenter")
                .args(["--mount", "--target", &pid.to_string(), "umount", "--lazy"])
                .arg(self.state(host))
                .output();
        }
        self.cluster.wait("the release of the disk", || nix::mount::umount(&self.state(host)));
        let disk = self.cluster.host_directory(host).join("disk");
        self.cluster.wait("the release of the loop device", || {
            let devices = Command::new("losetup").arg("--associated").arg(&disk).output().unwrap();
            if devices.stdout.is_empty() { Ok(()) } else { Err(text(&devices)) }
        });
        self.mount_disk(host);
        self.cluster.dev(&["restart", host]);
    }

    /// Leaves no free block on the disk of a host, until the result is dropped.
    pub fn fill_disk(&self, host: &str) -> File {
        let (filler, mut offset) = (tempfile::tempfile_in(self.state(host)).unwrap(), 0);
        for length in [1 << 30, 1 << 20, 4096] {
            while nix::fcntl::fallocate(&filler, nix::fcntl::FallocateFlags::empty(), offset, length).is_ok() {
                offset += length;
            }
        }
        filler
    }

    /// Drops the packets of a host that match a rule, in the hook `input` or `output`. `None` removes the filter.
    pub fn filter(&self, host: &str, rule: Option<(&str, &str)>) {
        let script = rule.map_or("delete table inet fault".to_owned(), |(hook, rule)| {
            format!("table inet fault {{ chain drops {{ type filter hook {hook} priority -500; {rule} drop; }}; }}")
        });
        let pid = self.cluster.host(host).pid.unwrap().to_string();
        run(Command::new("nsenter").args(["--net", "--target", &pid]).arg(stack_testenv::tool("bin/nft")).arg(script));
    }

    /// The processes of a host with one of these names.
    pub fn processes(&self, host: &str, names: &[&str]) -> Vec<Pid> {
        let group = format!("/{}/{host}/", self.cluster.name());
        let read = |pid: &Path, file| fs::read_to_string(pid.join(file)).unwrap_or_default();
        let all = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
        let found = all.filter(|pid| names.contains(&read(pid, "comm").trim()) && read(pid, "cgroup").contains(&group));
        found.filter_map(|pid| Some(Pid::from_raw(pid.file_name()?.to_str()?.parse().ok()?))).collect()
    }

    /// Gives each daemon a wall clock of its own, from its next start on.
    pub fn fake_clocks(&self) {
        self.cluster.hosts().iter().for_each(|host| self.set_clock(&host.name, 0));
        let environment = format!(
            "export LD_PRELOAD='{}' FAKETIME_TIMESTAMP_FILE=$here/clock.$(hostname) FAKETIME_CACHE_DURATION=1 DONT_FAKE_MONOTONIC=1\n",
            stack_testenv::libfaketime().display()
        );
        fs::write(self.switches.path().join("environment"), environment).unwrap();
    }

    pub fn set_clock(&self, host: &str, offset_seconds: i64) {
        let (file, new) = (self.switches.path().join(format!("clock.{host}")), self.switches.path().join("clock"));
        fs::write(&new, format!("{offset_seconds:+}\n")).and_then(|()| fs::rename(new, file)).unwrap();
    }
}

/// A process may have exited meanwhile.
pub fn signal(processes: &[Pid], signal: Signal) {
    processes.iter().for_each(|pid| _ = kill(*pid, signal));
}
