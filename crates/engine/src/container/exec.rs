//! Execs: additional processes with an id, which are created, started, attached to and inspected in separate calls.
//! They survive an engine restart. Each has a directory in its container's run directory, and a helper process similar
//! to a shim.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use stack_shim::protocol::{EXEC_FILE, ExecLaunch, ExitRecord, TerminalSize};

use crate::config::ContainerId;

/// An exec's id: 64 lower-case hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ExecId(String);

impl ExecId {
    /// Generates a unique id.
    pub(crate) fn draw() -> Self {
        Self(hex::encode(rand::random::<[u8; 32]>()))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ExecId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

/// A string that is not a valid exec id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid exec id `{text}`: expected 64 hexadecimal digits")]
pub struct ExecIdError {
    /// The input, truncated to 80 characters.
    pub text: String,
}

impl FromStr for ExecId {
    type Err = ExecIdError;

    fn from_str(text: &str) -> Result<Self, ExecIdError> {
        let fits = text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if fits { Ok(Self(text.to_owned())) } else { Err(ExecIdError { text: text.chars().take(80).collect() }) }
    }
}

impl TryFrom<String> for ExecId {
    type Error = ExecIdError;

    fn try_from(text: String) -> Result<Self, ExecIdError> {
        text.parse()
    }
}

impl From<ExecId> for String {
    fn from(id: ExecId) -> Self {
        id.0
    }
}

/// An exec's command, and the streams that its client attaches to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecConfig {
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Added to the container's environment.
    pub environment: BTreeMap<String, String>,
    /// Container variables to unset.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub environment_removed: Vec<String>,
    /// Overrides the container's user.
    pub user: Option<String>,
    /// Overrides the container's working directory.
    pub working_dir: Option<String>,
    /// All capabilities and no seccomp filter.
    pub privileged: bool,
    pub tty: bool,
    /// Keep stdin open.
    pub input: bool,
    /// Attach stdout.
    pub output: bool,
    /// Attach stderr.
    pub error: bool,
    /// The client's detach keys. The engine only stores them.
    pub detach_keys: Option<String>,
    /// The terminal's initial size. A size in the start request overrides it.
    pub terminal_size: Option<TerminalSize>,
}

/// An exec's lifecycle state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecState {
    Created,
    Starting,
    Running {
        /// The pid on the host.
        pid: i32,
    },
    Ended {
        /// The exit code: 128 plus the signal number after a signal, 126 or 127 if it could not be run, `None` if
        /// unknown.
        code: Option<i32>,
    },
}

/// A snapshot of an exec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exec {
    /// Unique on the host.
    pub id: ExecId,
    pub container: ContainerId,
    pub config: ExecConfig,
    pub state: ExecState,
}

/// The directory of a container's execs, under its run directory.
pub(crate) fn directory(run: &Path) -> PathBuf {
    run.join("exec")
}

const RECORD: &str = "record.json";
const EXIT: &str = "exit.json";

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    // These files contain environments, so keep them private.
    let file = fs::OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)?;
    serde_json::to_writer(io::BufWriter::new(file), value)?;
    Ok(())
}

/// Saves an exec in its container's run directory.
pub(crate) fn record(run: &Path, id: &ExecId, config: &ExecConfig) -> io::Result<()> {
    let directory = directory(run).join(id.as_str());
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    write(&directory.join(RECORD), config)
}

/// Writes the helper's launch document.
pub(crate) fn write_launch(directory: &Path, request: stack_shim::protocol::ExecRequest) -> io::Result<()> {
    write(&directory.join(EXEC_FILE), &ExecLaunch { request, exit_file: directory.join(EXIT) })
}

/// Loads the execs in a container's run directory, with their exit records if present.
pub(crate) fn recorded(run: &Path) -> Vec<(ExecId, ExecConfig, Option<ExitRecord>)> {
    let entries = fs::read_dir(directory(run)).into_iter().flatten().filter_map(Result::ok);
    entries
        .filter_map(|entry| {
            let id = entry.file_name().to_str()?.parse().ok()?;
            let config = serde_json::from_slice(&fs::read(entry.path().join(RECORD)).ok()?).ok()?;
            Some((id, config, ended(&entry.path())))
        })
        .collect()
}

/// The exit record in this exec directory, if the helper has written it.
pub(crate) fn ended(directory: &Path) -> Option<ExitRecord> {
    serde_json::from_slice(&fs::read(directory.join(EXIT)).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_64_digits() {
        let generated = ExecId::draw();
        assert_eq!(generated.as_str().parse::<ExecId>().unwrap(), generated);
        for bad in ["", "..", &"g".repeat(64), &"A".repeat(64), &"a".repeat(63)] {
            assert!(bad.parse::<ExecId>().is_err(), "{bad}");
        }
    }

    #[test]
    fn saved_execs_are_loaded() {
        let run = tempfile::tempdir().unwrap();
        assert!(recorded(run.path()).is_empty());
        let (id, config) = (ExecId::draw(), ExecConfig { tty: true, ..ExecConfig::default() });
        record(run.path(), &id, &config).unwrap();
        assert_eq!(recorded(run.path()), [(id.clone(), config.clone(), None)]);
        assert!(record(run.path(), &id, &config).is_err(), "it is there already");
    }
}
