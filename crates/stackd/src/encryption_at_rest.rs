//! Loads the keys of the state directory, and converts its files before anything else opens them.
//!
//! `keyring.json` names every key that a file may have. It is written before a key is used, and reduced after the last file is
//! converted. So a conversion that is killed is repeated at the next start, and a start without a needed key changes nothing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use stack_faults::crash_point;
use stack_keyring::{Key, KeyError, Keyring};
use zeroize::Zeroizing;

use crate::format::{self, FormatError};

const MARK: &str = "keyring.json";
/// Stands for files without encryption.
const PLAIN: &str = "plain";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_KEY_BYTES: u64 = 64 * 1024;

/// `[encryption_at_rest]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    credential: Option<String>,
    key_file: Option<PathBuf>,
    key_command: Option<Vec<String>>,
    /// Use the keys only to convert the state back to plain files.
    decrypt: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    #[error("cannot get the key for `encryption_at_rest` from {from}: {reason}")]
    Source { from: String, reason: String },
    #[error("the key for `encryption_at_rest` from {from} is invalid")]
    Key { from: String, source: KeyError },
    #[error(
        "{} is encrypted with key {needed}, but `encryption_at_rest` provides {provided}. Nothing was changed: {remedy}. If it is \
         lost, see \"Lost keys\" in docs/secure/encryption-at-rest.md",
        directory.display()
    )]
    MissingKey { directory: PathBuf, needed: String, provided: String, remedy: &'static str },
    #[error("{} is damaged. Nothing was changed: configure the key and remove the file, which is then recreated", path.display())]
    Damaged { path: PathBuf, source: serde_json::Error },
    #[error("cannot convert {} to the current key", path.display())]
    Convert { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Format(#[from] FormatError),
}

impl Settings {
    /// Pure. Returns the reason if the settings contradict each other.
    pub fn check(&self, state_directory: &Path) -> Result<(), &'static str> {
        let sources = [self.credential.is_some(), self.key_file.is_some(), self.key_command.is_some()];
        match sources.into_iter().filter(|is_set| *is_set).count() {
            0 if self.decrypt => Err("`decrypt` needs the key: keep `credential`, `key_file` or `key_command`"),
            2.. => Err("set only one of `credential`, `key_file` and `key_command`"),
            _ if self.credential.as_ref().is_some_and(|name| name.is_empty() || name.contains('/')) => {
                Err("`credential` is the name of a systemd credential, not a path")
            }
            _ if self.key_command.as_ref().is_some_and(Vec::is_empty) => Err("`key_command` needs a program"),
            _ if self.key_file.as_ref().is_some_and(|file| file.is_relative() || file.starts_with(state_directory)) => {
                Err(
                    "`key_file` must be an absolute path outside of the state directory, or every copy of it would have the key",
                )
            }
            _ => Ok(()),
        }
    }

    async fn keys(&self) -> Result<Vec<Key>, EncryptionError> {
        let (from, text) = if let Some(name) = &self.credential {
            let directory = std::env::var_os("CREDENTIALS_DIRECTORY");
            let directory = directory
                .ok_or_else(|| io::Error::other("the unit has no `LoadCredential=` or `LoadCredentialEncrypted=`"));
            (
                format!("the credential `{name}`"),
                directory.and_then(|directory| read(&Path::new(&directory).join(name))),
            )
        } else if let Some(file) = &self.key_file {
            (file.display().to_string(), read(file))
        } else if let Some((program, arguments)) = self.key_command.as_ref().and_then(|command| command.split_first()) {
            (format!("the command `{program}`"), run(program, arguments).await)
        } else {
            return Ok(Vec::new());
        };
        let text = text.map_err(|error| EncryptionError::Source { from: from.clone(), reason: error.to_string() })?;
        Key::parse_lines(&String::from_utf8_lossy(&text)).map_err(|source| EncryptionError::Key { from, source })
    }
}

fn read(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut text = Zeroizing::new(Vec::new());
    io::Read::read_to_end(&mut io::Read::take(fs::File::open(path)?, MAX_KEY_BYTES), &mut text)?;
    Ok(text)
}

/// The command's standard error goes to the daemon's log.
async fn run(program: &str, arguments: &[String]) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut command = tokio::process::Command::new(program);
    let child = command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let late = |_| io::Error::other(format!("it did not finish within {} s", COMMAND_TIMEOUT.as_secs()));
    let output = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await.map_err(late)??;
    let text = Zeroizing::new(output.stdout);
    if output.status.success() { Ok(text) } else { Err(io::Error::other(format!("it failed with {}", output.status))) }
}

#[derive(Debug, Serialize, Deserialize)]
struct Mark {
    keys: BTreeSet<String>,
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> EncryptionError {
    let path = path.to_owned();
    move |source| EncryptionError::Convert { path, source }
}

/// A keyring that has every key of its state directory.
pub struct Attached {
    keyring: Keyring,
    in_use: BTreeSet<String>,
}

/// Attaches the keyring to the state directory, so that its files can be read. Changes none of them.
pub async fn attach(directory: &Path, settings: &Settings) -> Result<Attached, EncryptionError> {
    let keyring = Keyring::new(settings.keys().await?, !settings.decrypt);
    let path = directory.join(MARK);
    let in_use: BTreeSet<String> = match fs::read(&path) {
        Ok(text) => {
            serde_json::from_slice::<Mark>(&text).map_err(|source| EncryptionError::Damaged { path, source })?.keys
        }
        // Without a key, the engine would take the records of its containers for corrupt ones.
        Err(_) if format::is_encrypted(directory) && keyring.ids().next().is_none() => ["unknown".to_owned()].into(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => [PLAIN.to_owned()].into(),
        Err(error) => return Err(at(&path)(error)),
    };
    let provided: Vec<String> = keyring.ids().map(|id| id.to_string()).collect();
    if let Some(needed) = in_use.iter().find(|key| *key != PLAIN && !provided.contains(key)) {
        let (provided, remedy) = if provided.is_empty() {
            ("no key".to_owned(), "configure that key")
        } else {
            (provided.join(", "), "add the previous key as a second line")
        };
        return Err(EncryptionError::MissingKey {
            directory: directory.to_owned(),
            needed: needed.clone(),
            provided,
            remedy,
        });
    }
    stack_keyring::attach(directory, keyring.clone());
    Ok(Attached { keyring, in_use })
}

impl Attached {
    /// Converts all files that have secrets to the first key.
    pub fn convert(self, directory: &Path) -> Result<(), EncryptionError> {
        let Self { keyring, mut in_use } = self;
        let path = directory.join(MARK);
        let target = keyring.current().map_or_else(|| PLAIN.to_owned(), |id| id.to_string());
        if in_use.iter().ne([&target]) {
            let mark = |keys| {
                let write =
                    || stack_durable::write(&path, stack_durable::PRIVATE, &serde_json::to_vec(&Mark { keys })?);
                write().map_err(at(&path))
            };
            in_use.insert(target.clone());
            mark(in_use)?;
            // An earlier release would take encrypted records for corrupt ones, and discard their containers.
            format::set_encrypted(directory, true)?;
            crash_point!("keyring.announced");
            convert_state(directory, &keyring)?;
            crash_point!("keyring.converted");
            mark([target.clone()].into())?;
            tracing::info!(key = target, "converted the state directory; earlier keys are no longer needed");
        }
        Ok(format::set_encrypted(directory, keyring.current().is_some())?)
    }
}

fn children(directory: &Path) -> Result<Vec<PathBuf>, EncryptionError> {
    match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Vec::new()),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()).map_err(at(directory)),
    }
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Converts a state directory, and the copies of it from before an upgrade.
fn convert_state(directory: &Path, keyring: &Keyring) -> Result<(), EncryptionError> {
    for path in children(directory)? {
        match name_of(&path) {
            "identity.json" | "joining.json" | "encryption.json" => convert_file(&path, keyring)?,
            // Unfinished writes of these files.
            "identity.new" | "joining.new" | "encryption.new" => fs::remove_file(&path).map_err(at(&path))?,
            "agent" => children(&path)?.iter().try_for_each(|file| convert_file(file, keyring))?,
            "containers" | "containers-damaged" => {
                for container in children(&path)? {
                    let mut records = children(&container)?
                        .into_iter()
                        .filter(|file| stack_engine::container::is_record_file(name_of(file)));
                    records.try_for_each(|file| convert_file(&file, keyring))?;
                }
            }
            format::KEPT => children(&path)?.iter().try_for_each(|copy| convert_state(copy, keyring))?,
            name if name.starts_with("raft-") => {
                let converted = || {
                    crash_point!("keyring.log");
                };
                stack_store::raft::conversion::convert(&path, &converted).map_err(at(&path))?;
                let events = path.join(stack_controller::control::EVENTS_DIRECTORY);
                if events.is_dir() {
                    children(&events)?.iter().try_for_each(|file| convert_file(file, keyring))?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn convert_file(path: &Path, keyring: &Keyring) -> Result<(), EncryptionError> {
    let convert = || {
        if path.extension().is_some_and(|extension| extension == stack_durable::TEMPORARY_EXTENSION) {
            return fs::remove_file(path);
        }
        match keyring.convert(&fs::read(path)?) {
            Ok(None) => Ok(()),
            Ok(Some(converted)) => stack_durable::write(path, stack_durable::PRIVATE, &converted),
            // Its owner knows how to continue without a corrupt file.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(path = %path.display(), error = stack_faults::full_text(&error), "could not convert a corrupt file");
                Ok(())
            }
            Err(error) => Err(error),
        }
    };
    match convert() {
        // The conversion of a file replaces its leftover.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        converted => converted.map_err(at(path))?,
    }
    crash_point!("keyring.file");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn open(directory: &Path, settings: &Settings) -> Result<(), EncryptionError> {
        attach(directory, settings).await?.convert(directory)
    }

    fn printing(keys: &str) -> Settings {
        let lines: Vec<String> = keys.chars().map(|letter| letter.to_string().repeat(32)).collect();
        Settings { key_command: Some(vec!["echo".to_owned(), lines.join("\n")]), ..Settings::default() }
    }

    #[tokio::test]
    async fn a_start_without_the_key_changes_nothing_and_decryption_restores_the_format() {
        let place = tempfile::tempdir().expect("a directory");
        let (directory, file) = (place.path(), place.path().join("before-upgrade/format-1/agent/assignment.json"));
        format::check(directory).and_then(|format| format.upgrade(directory)).expect("opened");
        fs::create_dir_all(file.parent().expect("a parent")).expect("created");
        fs::write(&file, "{\"password\"}").expect("written");
        let (format, read) =
            (fs::read(directory.join("format.json")).expect("a format"), || fs::read(&file).expect("a file"));

        open(directory, &printing("a")).await.expect("encrypted");
        let encrypted = read();
        assert!(stack_keyring::key_of(&encrypted).is_some());
        for wrong in [Settings::default(), printing("b")] {
            assert!(matches!(open(directory, &wrong).await, Err(EncryptionError::MissingKey { .. })));
        }
        let failing = Settings { key_command: Some(vec!["false".to_owned()]), ..Settings::default() };
        assert!(matches!(open(directory, &failing).await, Err(EncryptionError::Source { .. })));
        fs::remove_file(directory.join(MARK)).expect("removed");
        assert!(matches!(open(directory, &Settings::default()).await, Err(EncryptionError::MissingKey { .. })));
        assert_eq!(read(), encrypted);

        open(directory, &printing("ba")).await.expect("rotated");
        open(directory, &Settings { decrypt: true, ..printing("b") }).await.expect("decrypted");
        open(directory, &Settings::default()).await.expect("needs no key");
        assert_eq!(
            (read(), fs::read(directory.join("format.json")).expect("a format")),
            (b"{\"password\"}".to_vec(), format)
        );
    }
}
