//! Runs lines of bash in the vocabulary of `lib.sh`. All effects on a cluster are such lines, so their transcript is a script.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{env, process, thread};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::clock;
use crate::oracle::Outcome;

const LIBRARY: [(&str, &str); 4] = [
    ("incidents.sh", include_str!("incidents.sh")),
    ("lib.sh", include_str!("lib.sh")),
    ("service.sh", include_str!("service.sh")),
    ("traffic.sh", include_str!("traffic.sh")),
];
/// For a line that hangs in spite of the limits of its commands.
const MAX_DURATION: Duration = Duration::from_secs(400);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The programs under test, and the one that their image is made of.
pub struct Programs {
    pub directory: PathBuf,
    pub busybox: PathBuf,
}

pub fn write_library(directory: &Path) -> io::Result<()> {
    LIBRARY.iter().try_for_each(|(name, text)| fs::write(directory.join(name), text))
}

/// A working directory and the cluster in it. Dropping it removes both.
pub struct Shell {
    pub work: PathBuf,
    variables: BTreeMap<String, String>,
}

/// A line that is running. Dropping it kills its processes.
pub struct Running {
    child: Child,
    stdout: File,
    stderr: File,
    started: u64,
}

impl Shell {
    pub fn new(programs: &Programs) -> io::Result<Self> {
        static CLUSTERS: AtomicUsize = AtomicUsize::new(0);
        // TMPDIR may be too long for the paths of sockets.
        let work = tempfile::Builder::new().prefix("soak.").tempdir_in("/var/tmp")?.keep();
        let variables = [
            ("PATH", format!("{}:{}", programs.directory.display(), env::var("PATH").unwrap_or_default())),
            ("BUSYBOX", programs.busybox.display().to_string()),
            ("WORK", work.display().to_string()),
            ("HOME", work.display().to_string()),
            ("cluster", format!("soak-{}-{}", process::id(), CLUSTERS.fetch_add(1, Ordering::Relaxed))),
        ];
        let shell = Self { work, variables: variables.map(|(name, value)| (name.to_owned(), value)).into() };
        write_library(&shell.work)?;
        fs::create_dir(shell.project())?;
        Ok(shell)
    }

    pub fn project(&self) -> PathBuf {
        self.work.join("project")
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    pub fn set(&mut self, name: &str, value: &str) {
        self.variables.insert(name.to_owned(), value.to_owned());
    }

    pub fn start(&self, line: &str) -> io::Result<Running> {
        // Not pipes: the hosts that a line starts outlive it.
        let (stdout, stderr) = (tempfile::tempfile_in(&self.work)?, tempfile::tempfile_in(&self.work)?);
        let child = Command::new("bash")
            .args(["-c", &format!(". \"$WORK/lib.sh\"\n{line}")])
            .env_clear()
            .envs(&self.variables)
            .current_dir(self.project())
            .stdin(Stdio::null())
            .stdout(stdout.try_clone()?)
            .stderr(stderr.try_clone()?)
            // Ctrl-C at the terminal must not reach the removal of the cluster.
            .process_group(0)
            .spawn()?;
        Ok(Running { child, stdout, stderr, started: clock::now() })
    }

    pub fn run(&self, line: &str) -> io::Result<Outcome> {
        self.start(line)?.finish()
    }

    fn remove(&self) -> io::Result<()> {
        let mut down = self.start("dev down || dev down")?;
        if !down.child.wait()?.success() {
            return Err(io::Error::other(read(&mut down.stderr)?));
        }
        fs::remove_dir_all(&self.work)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            eprintln!("warning: the cluster in {} is not removed: {error}", self.work.display());
        }
    }
}

impl Running {
    pub fn finish(mut self) -> io::Result<Outcome> {
        let deadline = Instant::now() + MAX_DURATION;
        let code = loop {
            clock::check_interrupt()?;
            match self.child.try_wait()? {
                Some(status) => break status.code(),
                None if Instant::now() > deadline => break None,
                None => thread::sleep(POLL_INTERVAL),
            }
        };
        let (stdout, stderr) = (read(&mut self.stdout)?, read(&mut self.stderr)?);
        Ok(Outcome { code, stdout, stderr, started: self.started, ..Outcome::default() })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // Both fail only if it has just ended.
            let _ = killpg(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGKILL);
            let _ = self.child.wait();
        }
    }
}

fn read(file: &mut File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
