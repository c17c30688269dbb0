//! The programs of this host on disk. New ones run from a directory of their own, and replace the installed ones only after the
//! host has returned. Until then every restart, also that after a power cut, runs the previous ones.
//!
//! | in `.stack-upgrade`, beside the installed programs | content |
//! |---|---|
//! | `DIGEST.upload` | a program that has been uploaded and verified |
//! | `ID/` | the programs of a release, as hard links |
//! | `trial.json` | the trial in progress. The first process to rename it decides its [`Verdict`] |

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stack_model::upgrade::{DAEMON, ProgramFile, Programs};
use stack_model::{Digest, Hasher, Milliseconds};

const DIRECTORY: &str = ".stack-upgrade";
const TRIAL: &str = "trial.json";
/// While `cli/src/remote/upgrade.sh` may put the previous programs back, it has its process id there.
const SSH_TRIAL: &str = ".stack-upgrade-ssh/trial";
const SELINUX_LABEL: &str = "security.selinux";

/// Daemons of later releases read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    pub upgrade: u64,
    pub programs: Programs,
    pub timeout: Milliseconds,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The programs are being installed.
    Accepted,
    Exited,
    TimedOut,
}

impl Verdict {
    const ALL: [Self; 3] = [Self::Accepted, Self::Exited, Self::TimedOut];

    const fn file(self) -> &'static str {
        match self {
            Self::Accepted => "accepted.json",
            Self::Exited => "exited.json",
            Self::TimedOut => "timed-out.json",
        }
    }
}

#[derive(Debug, Clone)]
pub struct Installation {
    /// The directory of the installed programs.
    pub installed: PathBuf,
    /// The directory that this process was started from. After an upgrade it is that of the release, until the next start.
    pub running: PathBuf,
}

impl Installation {
    pub fn of(daemon: &Path) -> Self {
        let running = daemon.parent().unwrap_or(Path::new("/"));
        let above = running.parent().filter(|parent| parent.ends_with(DIRECTORY)).and_then(Path::parent);
        Self { installed: above.unwrap_or(running).to_owned(), running: running.to_owned() }
    }

    pub fn directory(&self) -> PathBuf {
        self.installed.join(DIRECTORY)
    }

    pub fn upload(&self, digest: &Digest) -> PathBuf {
        self.directory().join(format!("{}.upload", digest.hex()))
    }

    pub fn staged(&self, programs: &Programs) -> PathBuf {
        self.directory().join(programs.id().hex().chars().take(16).collect::<String>())
    }

    fn read(&self, name: &str) -> Option<Trial> {
        serde_json::from_slice(&fs::read(self.directory().join(name)).ok()?).ok()
    }

    pub fn trial(&self) -> Option<Trial> {
        self.read(TRIAL)
    }

    pub fn decided(&self) -> Option<(Verdict, Trial)> {
        Verdict::ALL.into_iter().find_map(|verdict| Some((verdict, self.read(verdict.file())?)))
    }

    /// Whether a trial has begun, and is neither installed nor has failed.
    pub fn is_busy(&self) -> bool {
        let script =
            fs::read_to_string(self.installed.join(SSH_TRIAL)).ok().and_then(|pid| pid.trim().parse::<u32>().ok());
        script.is_some_and(|pid| Path::new(&format!("/proc/{pid}/exe")).exists())
            || self.trial().is_some()
            || self.read(Verdict::Accepted.file()).is_some()
    }

    pub fn begin(&self, trial: &Trial) -> io::Result<()> {
        Verdict::ALL.iter().try_for_each(|verdict| remove(&self.directory().join(verdict.file())))?;
        stack_durable::write(&self.directory().join(TRIAL), stack_durable::PRIVATE, &serde_json::to_vec(trial)?)
    }

    /// Returns false if the trial has a verdict already.
    pub fn decide(&self, verdict: Verdict) -> io::Result<bool> {
        match fs::rename(self.directory().join(TRIAL), self.directory().join(verdict.file())) {
            Ok(()) => stack_durable::sync_directory(&self.directory()).map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// A file on this host with the content of a program.
    pub fn source(&self, programs: &Programs, name: &str, digests: &mut Digests) -> Option<PathBuf> {
        let file = programs.files.get(name)?;
        let places = [self.staged(programs).join(name), self.upload(&file.digest), self.installed.join(name)];
        places.into_iter().find(|path| digests.matches(path, file))
    }

    /// Links all programs into the directory of their release, and returns that.
    pub fn stage(&self, programs: &Programs, digests: &mut Digests) -> io::Result<PathBuf> {
        let staged = self.staged(programs);
        fs::create_dir_all(&staged)?;
        for name in programs.files.keys() {
            let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{name} has not been uploaded"));
            link(&self.source(programs, name, digests).ok_or_else(missing)?, &staged.join(name))?;
            copy_label(&self.installed.join(name), &staged.join(name))?;
        }
        stack_durable::sync_directory(&staged)?;
        stack_durable::sync_parent(&staged).map(|()| staged)
    }

    /// Replaces the installed programs by those of the accepted trial. The daemon is first, and finishes that after a crash.
    pub fn install(&self, programs: &Programs) -> io::Result<()> {
        let (staged, others) = (self.staged(programs), programs.files.keys().filter(|name| *name != DAEMON));
        for name in std::iter::once(DAEMON).chain(others.map(String::as_str)) {
            link(&staged.join(name), &self.installed.join(name))?;
            stack_durable::sync_directory(&self.installed)?;
        }
        remove(&self.directory().join(Verdict::Accepted.file()))?;
        self.remove_others(None)
    }

    /// Concludes what the last daemon has left unfinished.
    pub fn adopt(&self) -> io::Result<()> {
        if self.trial().is_some_and(|trial| self.staged(&trial.programs) != self.running) {
            self.decide(Verdict::Exited)?;
        }
        let Some(Trial { programs, .. }) = self.read(Verdict::Accepted.file()) else { return Ok(()) };
        if is_same_file(&self.staged(&programs).join(DAEMON), &self.running.join(DAEMON)) {
            return self.install(&programs);
        }
        fs::rename(self.directory().join(Verdict::Accepted.file()), self.directory().join(Verdict::Exited.file()))
    }

    /// Removes all but the running programs and those of `kept`.
    pub fn remove_others(&self, kept: Option<&Programs>) -> io::Result<()> {
        let uploads = kept.iter().flat_map(|programs| programs.files.values()).map(|file| self.upload(&file.digest));
        let kept: Vec<PathBuf> =
            uploads.chain(kept.map(|programs| self.staged(programs))).chain([self.running.clone()]).collect();
        let entries = match fs::read_dir(self.directory()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        let others = entries.filter(|entry| !entry.as_ref().is_ok_and(|entry| kept.contains(&entry.path())));
        others.map(|entry| remove(&entry?.path())).fold(Ok(()), Result::and)
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    inode(one).is_some_and(|one| Some(one) == inode(other))
}

/// Replaces `target` atomically. A process that runs it is not affected.
fn link(source: &Path, target: &Path) -> io::Result<()> {
    if is_same_file(source, target) {
        return Ok(());
    }
    let temporary = target.with_extension(stack_durable::TEMPORARY_EXTENSION);
    remove(&temporary)?;
    fs::hard_link(source.canonicalize()?, &temporary)?;
    fs::rename(temporary, target)
}

/// With the default label of its directory, the next start of the daemon would run in another domain of SELinux.
fn copy_label(installed: &Path, new: &Path) -> io::Result<()> {
    let mut label = [0; 256];
    let Ok(length) = rustix::fs::getxattr(installed, SELINUX_LABEL, &mut label[..]) else { return Ok(()) };
    match rustix::fs::setxattr(new, SELINUX_LABEL, &label[..length], rustix::fs::XattrFlags::empty()) {
        // One label for the whole file system.
        Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The digests of files, by device, inode and modification time.
#[derive(Debug, Default)]
pub struct Digests(HashMap<(u64, u64, i64, i64), Digest>);

impl Digests {
    /// False also for a file that cannot be read.
    pub fn matches(&mut self, path: &Path, expected: &ProgramFile) -> bool {
        let mut compare = || {
            let mut file = File::open(path)?;
            let found = file.metadata()?;
            if found.len() != expected.bytes {
                return Ok(false);
            }
            let key = (found.dev(), found.ino(), found.mtime(), found.mtime_nsec());
            if let Some(known) = self.0.get(&key) {
                return Ok(*known == expected.digest);
            }
            let mut hasher = Hasher::new();
            io::copy(&mut io::BufReader::with_capacity(1 << 18, &mut file), &mut hasher)?;
            io::Result::Ok(*self.0.entry(key).or_insert(hasher.finish()) == expected.digest)
        };
        compare().unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use stack_model::upgrade::PROGRAMS;

    use super::*;

    /// A host on trial, as its previous and its new daemon see it. `stack-tunnel` is the same in both releases.
    fn on_trial(directory: &Path) -> (Installation, Installation, Programs) {
        let previous = Installation::of(&directory.join(DAEMON));
        fs::create_dir(previous.directory()).unwrap();
        let mut programs = Programs { files: Default::default() };
        for name in PROGRAMS {
            fs::write(directory.join(name), "old").unwrap();
            let content = if name == "stack-tunnel" { "old".to_owned() } else { format!("new {name}") };
            let digest = Digest::of(content.as_bytes());
            if content != "old" {
                fs::write(previous.upload(&digest), &content).unwrap();
            }
            programs.files.insert(name.to_owned(), ProgramFile { digest, bytes: content.len() as u64 });
        }
        let staged = previous.stage(&programs, &mut Digests::default()).unwrap();
        previous.begin(&Trial { upgrade: 1, programs: programs.clone(), timeout: Milliseconds(1) }).unwrap();
        (previous, Installation::of(&staged.join(DAEMON)), programs)
    }

    fn count_new(directory: &Path) -> usize {
        PROGRAMS.iter().filter(|name| fs::read_to_string(directory.join(name)).unwrap() != "old").count()
    }

    #[test]
    fn a_restart_during_the_trial_ends_it() {
        let place = tempfile::tempdir().unwrap();
        let (previous, new, _) = on_trial(place.path());
        new.adopt().unwrap();
        assert!(new.trial().is_some() && new.installed == previous.installed);
        previous.adopt().unwrap();
        assert!(!new.decide(Verdict::Accepted).unwrap());
        assert_eq!((previous.decided().unwrap().0, count_new(place.path())), (Verdict::Exited, 0));
    }

    #[test]
    fn an_interrupted_installation_leaves_the_programs_of_one_release() {
        for has_replaced_daemon in [false, true] {
            let place = tempfile::tempdir().unwrap();
            let (restarted, new, _) = on_trial(place.path());
            assert!(new.decide(Verdict::Accepted).unwrap());
            if has_replaced_daemon {
                link(&new.running.join(DAEMON), &new.installed.join(DAEMON)).unwrap();
            }
            restarted.adopt().unwrap();
            assert_eq!(count_new(place.path()), if has_replaced_daemon { 4 } else { 0 });
            assert!(!restarted.is_busy());
        }
    }

    #[test]
    fn an_installation_leaves_only_the_running_programs() {
        let place = tempfile::tempdir().unwrap();
        let (_, new, programs) = on_trial(place.path());
        assert!(new.decide(Verdict::Accepted).unwrap());
        new.install(&programs).unwrap();
        let left: Vec<_> = fs::read_dir(new.directory()).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!((left, count_new(place.path())), (vec![new.running], 4));
    }

    #[test]
    fn a_host_is_busy_while_the_script_of_an_upgrade_over_ssh_waits() {
        let place = tempfile::tempdir().unwrap();
        let (host, trial) = (Installation::of(&place.path().join(DAEMON)), place.path().join(SSH_TRIAL));
        fs::create_dir(trial.parent().unwrap()).unwrap();
        for (pid, is_busy) in [(std::process::id(), true), (u32::MAX, false)] {
            fs::write(&trial, format!("{pid}\n")).unwrap();
            assert_eq!(host.is_busy(), is_busy);
        }
    }

    #[test]
    fn a_damaged_upload_is_not_staged() {
        let place = tempfile::tempdir().unwrap();
        let (previous, new, programs) = on_trial(place.path());
        fs::write(new.running.join(DAEMON), "new stackx").unwrap();
        assert!(previous.stage(&programs, &mut Digests::default()).is_err());
    }
}
