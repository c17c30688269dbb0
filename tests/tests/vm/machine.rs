//! The virtual machine: built by `scripts/test-images`, run by qemu.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use stack_testenv::namespaced::programs;
use stack_testenv::root::busybox_tar_file;

/// A guest that is silent for this long is considered hung.
const SILENCE: Duration = Duration::from_secs(300);
/// Timeout for the whole run, on a busy machine.
const DEADLINE: Duration = Duration::from_secs(1700);

/// Disables features that are slow to emulate: five-level paging and memory protection extensions.
const PROCESSOR: &str = "max,-la57,-smap,-smep,-pku";
/// The kernel command line for every guest. Speculation mitigations would only cost time here, as would any clock
/// source other than the TSC, which programs read without a system call.
const KERNEL_OPTIONS: &str =
    "console=ttyS0 panic=-1 quiet systemd.show_status=0 mitigations=off tsc=reliable clocksource=tsc";

/// What a machine tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The systemd unit and cgroup v2, as briefly as possible.
    Smoke,
    /// A host's lifecycle, from installation to shutdown.
    Host,
    /// Container features that depend on kernel options that a test machine may lack.
    Kernel,
    /// SELinux confinement of containers.
    Selinux,
    /// `stack cluster upgrade`, with systemd as the one that starts the previous daemon.
    Upgrade,
    /// Installation over ssh, beside firewalls, network managers and Docker.
    Neighbours,
}

impl Purpose {
    /// The script that runs in the guest.
    fn script(self) -> &'static str {
        match self {
            Self::Smoke => "guest-smoke",
            Self::Host => "guest",
            Self::Kernel => "guest-kernel",
            Self::Selinux => "guest-selinux",
            Self::Upgrade => "guest-upgrade",
            Self::Neighbours => "guest-neighbours",
        }
    }

    /// Additional kernel command line options.
    fn kernel_options(self) -> &'static str {
        match self {
            Self::Smoke | Self::Host | Self::Kernel | Self::Upgrade | Self::Neighbours => "",
            // Nothing can be enforced until a policy is loaded.
            Self::Selinux => " security=selinux selinux=1 enforcing=0",
        }
    }
}

/// A virtual machine that has not been started yet.
pub struct Machine {
    purpose: Purpose,
    guest: PathBuf,
    directory: tempfile::TempDir,
}

/// A line of the serial console.
pub struct Line {
    /// Time since the machine started.
    pub at: Duration,
    /// Without the line ending.
    pub text: String,
}

/// What the guest wrote to its serial console.
pub struct Console {
    pub lines: Vec<Line>,
    /// Why reading stopped, if not because the machine powered off.
    pub problem: Option<String>,
}

/// Kills qemu when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Creates an ext4 image from a directory.
fn make_disk(path: &Path, content: &Path, bytes: u64) {
    File::create(path).and_then(|file| file.set_len(bytes)).expect("an empty image");
    succeed(stack_testenv::command("mke2fs").args(["-q", "-t", "ext4", "-d"]).arg(content).arg(path));
}

/// Compiles an SELinux policy. Its categories are uniform, so they are generated here.
fn compile_policy(text: &Path, directory: &Path, compiled: &Path) {
    let categories: String = (0..1024).map(|number| format!("category c{number};\n")).collect();
    let text = fs::read_to_string(text).expect("the text of the policy").replace("@CATEGORIES@\n", &categories);
    let whole = directory.join("policy.conf");
    fs::write(&whole, text).expect("written");
    let mut compiler = stack_testenv::command("checkpolicy");
    compiler.args(["-M", "-U", "allow", "-o"]).arg(compiled).arg(&whole);
    succeed(&mut compiler);
}

/// Packages the contents of `bin` as two Debian releases, `stack_1.deb` and `stack_2.deb`. The first has the name and the
/// `prerm` of the packages before 0.4.
fn make_packages(content: &Path, script: &Path) {
    let (programs, pages) = (content.join("bin"), content.join("pages"));
    succeed(Command::new(programs.join("stack")).arg("pages").arg(&pages));
    fs::write(pages.join("licences"), "of a test").expect("written");
    for version in ["1", "2"] {
        // Simulate a different build by appending bytes, which does not affect a binary.
        for program in ["stack", "stackd", "stack-shim", "stack-tunnel", "stack-proxy"] {
            let mut file = File::options().append(true).open(programs.join(program)).expect("a program");
            std::io::Write::write_all(&mut file, version.as_bytes()).expect("written");
        }
        let mut package = Command::new(script);
        package.arg("deb").arg(&programs).arg(&pages).args(["x86_64", version]).arg(content).env("COMPRESSION", "none");
        succeed(&mut package);
        let made = content.join(format!("stack-orchestrator_{version}_amd64.deb"));
        fs::rename(made, content.join(format!("stack_{version}.deb"))).expect("renamed");
    }
    let (first, tree) = (content.join("stack_1.deb"), pages.join("tree"));
    succeed(Command::new("dpkg-deb").arg("--raw-extract").args([&first, &tree]));
    let control = fs::read_to_string(tree.join("DEBIAN/control")).expect("read");
    let control = control.replace("stack-orchestrator\nReplaces: stack\nConflicts: stack,", "stack\nConflicts:");
    fs::write(tree.join("DEBIAN/control"), control).expect("written");
    let prerm = "#!/bin/sh\n[ \"$1\" != remove ] || systemctl disable -q --now stackd.service\n";
    fs::write(tree.join("DEBIAN/prerm"), prerm).expect("written");
    succeed(Command::new("dpkg-deb").args(["-Znone", "--build"]).args([&tree, &first]));
    fs::remove_dir_all(pages).expect("removed");
}

fn make_broken_daemons(content: &Path, source: &Path) {
    let protocol = format!("-DPROTOCOL={}", stack_model::node::PROTOCOL);
    for (name, hangs) in [("exits", "-DHANGS=0"), ("hangs", "-DHANGS=1")] {
        let flags = ["-static", r#"-DVERSION="9.0.0""#, &protocol, "-DOLDEST=0", "-DCHECK=0", hangs, "-o"];
        succeed(Command::new("gcc").args(flags).arg(content.join(name)).arg(source));
    }
}

impl Console {
    /// The time of the first line that contains `part`.
    pub fn heard(&self, part: &str) -> Option<Duration> {
        self.lines.iter().find(|line| line.text.contains(part)).map(|line| line.at)
    }
}

impl Machine {
    /// Creates a copy of the guest's disk, and a second disk with the binaries and the test.
    pub fn make(purpose: Purpose) -> Self {
        let guest = stack_testenv::tool(if purpose == Purpose::Neighbours { "images/crowded" } else { "images/guest" });
        let here = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vm");
        let directory = tempfile::tempdir().expect("a temporary directory");
        let content = directory.path().join("content");
        fs::create_dir_all(content.join("bin")).expect("made");
        let tested = ["STACK_PROGRAMS", "RELEASE_PROGRAMS"].into_iter().find_map(std::env::var_os);
        let tested = tested.map_or_else(programs, Into::into);
        for program in ["stack", "stackd", "stack-shim", "stack-tunnel", "stack-proxy", "visits-web", "visits-worker"] {
            let to = content.join("bin").join(program);
            succeed(Command::new("strip").arg("-o").arg(to).arg(tested.join(program)));
        }
        if purpose == Purpose::Host {
            make_packages(&content, &here.join("../../../scripts/package"));
            fs::remove_dir_all(content.join("bin")).expect("removed");
        }
        succeed(Command::new("strip").arg("-o").arg(content.join("ask")).arg(programs().join("examples/ask")));
        assert!(busybox_tar_file(&content).starts_with(&content));
        fs::copy(here.join("checks"), content.join("checks")).expect("copied");
        fs::copy(here.join(purpose.script()), content.join("guest")).expect("copied");
        if purpose == Purpose::Selinux {
            compile_policy(&here.join("policy.conf"), directory.path(), &content.join("policy"));
        }
        if purpose == Purpose::Upgrade {
            make_broken_daemons(&content, &here.join("../e2e/broken-daemon.c"));
        }
        succeed(Command::new("cp").arg("-a").arg(here.join("../../../deploy")).arg(&content));
        make_disk(&directory.path().join("test"), &content, 512 << 20);
        fs::remove_dir_all(&content).expect("removed");
        // Changes to the guest's disk are discarded after this run.
        let disk = directory.path().join("disk");
        succeed(Command::new("cp").arg("--sparse=always").arg(guest.join("disk")).arg(disk));
        Self { purpose, guest, directory }
    }

    /// Runs the machine, through any reboots, until it powers off.
    pub fn run(self) -> Console {
        let drive = |name: &str, options: &str| {
            format!("file={},format=raw,if=virtio,cache=unsafe{options}", self.directory.path().join(name).display())
        };
        let mut child = stack_testenv::command("qemu-system-x86_64")
            // Use software emulation, which behaves the same everywhere, including inside another VM.
            // With a thread for each CPU, QEMU can keep its translation of the `int3` that the kernel writes while it patches a
            // static key. Every CPU that gets there then loops for ever.
            .args(["-machine", "q35", "-accel", "tcg,thread=single", "-cpu", PROCESSOR, "-smp", "2", "-m", "1024"])
            .args(["-nodefaults", "-no-user-config", "-display", "none", "-serial", "stdio", "-nic", "none"])
            .arg("-kernel")
            .arg(self.guest.join("vmlinuz"))
            .arg("-initrd")
            .arg(self.guest.join("initramfs"))
            .args(["-append", &format!("{KERNEL_OPTIONS}{}", self.purpose.kernel_options())])
            .args(["-drive", &drive("disk", "")])
            .args(["-drive", &drive("test", ",readonly=on")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("qemu runs");
        let outputs: [Box<dyn std::io::Read + Send>; 2] =
            [Box::new(child.stdout.take().expect("piped")), Box::new(child.stderr.take().expect("piped"))];
        let running = Running(child);
        let (sender, lines) = channel();
        for output in outputs {
            let sender = sender.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
                    let line = String::from_utf8_lossy(&line).trim_end().to_owned();
                    if sender.send(line).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut console = Console { lines: Vec::new(), problem: None };
        let began = Instant::now();
        loop {
            let left = DEADLINE.saturating_sub(began.elapsed()).min(SILENCE);
            match lines.recv_timeout(left) {
                Ok(line) => {
                    #[allow(
                        clippy::print_stdout,
                        reason = "shown of a test that failed, or while it runs if asked for"
                    )]
                    {
                        println!("{:3} {line}", began.elapsed().as_secs());
                    }
                    console.lines.push(Line { at: began.elapsed(), text: line });
                }
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    let after = began.elapsed().as_secs();
                    console.problem = Some(format!("the guest did not end, or said nothing for long, after {after} s"));
                    break;
                }
            }
        }
        drop(running);
        console
    }
}
