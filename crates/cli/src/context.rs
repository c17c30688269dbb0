//! CLI contexts, each holding a cluster's address and a client certificate. Each context is one file, with mode 0600
//! because it contains the private key.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stack_api::bodies::{CertificateRequest, CertificateResponse};
use stack_api::{Client, Endpoint, Identity, routes};

use crate::failure::{ExitCode, Failure};
use crate::request::QUICK;

/// The default socket of the local daemon.
pub const DEFAULT_SOCKET: &str = "/run/stack/stackd.sock";

/// How to reach one cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Context {
    /// A `stackd` on this machine.
    Socket { path: PathBuf },
    /// Controllers over the network.
    Remote {
        controllers: Vec<SocketAddr>,
        /// The cluster's CA certificate, PEM.
        ca_certificate: String,
        /// The operator's certificate, PEM.
        certificate: String,
        /// The operator's private key, PEM.
        key: String,
    },
}

impl Context {
    /// The address to display in tables. Never includes the key.
    pub fn address(&self) -> String {
        match self {
            Self::Socket { path } => format!("unix://{}", path.display()),
            Self::Remote { controllers, .. } => {
                controllers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
            }
        }
    }

    /// Creates a client for this context.
    pub fn client(&self) -> Result<Client, Failure> {
        let client = match self {
            Self::Socket { path } => Client::new(Endpoint::Socket(path.clone()), None)?,
            Self::Remote { controllers, ca_certificate, certificate, key } => {
                let identity = Identity {
                    ca_certificate: ca_certificate.clone(),
                    certificate: certificate.clone(),
                    key: key.clone(),
                };
                Client::new(Endpoint::Controllers(controllers.clone()), Some(&identity))?
            }
        };
        Ok(client)
    }
}

pub fn key_failure(error: rcgen::Error) -> Failure {
    Failure::new(ExitCode::Failed, format!("cannot use the key for a certificate: {error}"))
}

pub fn signing_request(key: &rcgen::KeyPair) -> Result<String, Failure> {
    rcgen::CertificateParams::default().serialize_request(key).and_then(|request| request.pem()).map_err(key_failure)
}

/// The contexts of one user.
#[derive(Debug, Clone)]
pub struct Contexts {
    directory: PathBuf,
}

impl Contexts {
    /// The current user's contexts, in `STACK_CONFIG_DIR`, else `XDG_CONFIG_HOME/stack`, else `~/.config/stack`.
    pub fn of_user() -> Self {
        let directory = std::env::var_os("STACK_CONFIG_DIR")
            .map(PathBuf::from)
            .or_else(|| std::env::var_os("XDG_CONFIG_HOME").map(|home| Path::new(&home).join("stack")))
            .or_else(|| std::env::var_os("HOME").map(|home| Path::new(&home).join(".config/stack")))
            .unwrap_or_else(|| PathBuf::from(".stack"));
        Self { directory }
    }

    fn file(&self, name: &str) -> Result<PathBuf, Failure> {
        let fits = !name.is_empty()
            && name.len() <= 64
            && !name.starts_with('.')
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
        if !fits {
            return Err(Failure::new(
                ExitCode::Usage,
                format!("`{name}` is not a valid context name: use letters, digits, `-`, `_` and `.`"),
            ));
        }
        Ok(self.directory.join("contexts").join(format!("{name}.json")))
    }

    /// All names, sorted.
    pub fn names(&self) -> Result<Vec<String>, Failure> {
        let entries = match fs::read_dir(self.directory.join("contexts")) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok()?.strip_suffix(".json").map(str::to_owned))
            .collect();
        names.sort();
        Ok(names)
    }

    /// The name of the default context.
    pub fn current(&self) -> Option<String> {
        let name = fs::read_to_string(self.directory.join("current")).ok()?;
        Some(name.trim().to_owned()).filter(|name| !name.is_empty())
    }

    pub fn read(&self, name: &str) -> Result<Context, Failure> {
        let path = self.file(name)?;
        let text = fs::read(&path).map_err(|error| {
            if error.kind() == std::io::ErrorKind::NotFound {
                Failure::new(ExitCode::NotFound, format!("there is no context `{name}`"))
                    .with_hint("`stack context ls` lists them")
            } else {
                Failure::new(ExitCode::Failed, format!("cannot read {}: {error}", path.display()))
            }
        })?;
        serde_json::from_slice(&text)
            .map_err(|error| Failure::new(ExitCode::Failed, format!("{} is corrupt: {error}", path.display())))
    }

    /// Writes a context atomically.
    pub fn write(&self, name: &str, context: &Context) -> Result<(), Failure> {
        let path = self.file(name)?;
        let text = serde_json::to_vec_pretty(context)
            .map_err(|error| Failure::new(ExitCode::Failed, format!("the context cannot be written: {error}")))?;
        self.put(&path, &text)
    }

    /// Removes a context. Returns whether it existed.
    pub fn remove(&self, name: &str) -> Result<bool, Failure> {
        let path = self.file(name)?;
        if self.current().as_deref() == Some(name) {
            let _ = fs::remove_file(self.directory.join("current"));
        }
        match fs::remove_file(&path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Sets the default context. `None` selects the local daemon.
    pub fn set_current(&self, name: Option<&str>) -> Result<(), Failure> {
        match name {
            Some(name) => {
                self.read(name)?;
                self.put(&self.directory.join("current"), name.as_bytes())
            }
            None => match fs::remove_file(self.directory.join("current")) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            },
        }
    }

    fn put(&self, path: &Path, text: &[u8]) -> Result<(), Failure> {
        let fail =
            |error: std::io::Error| Failure::new(ExitCode::Failed, format!("cannot write {}: {error}", path.display()));
        let directory = path.parent().unwrap_or(Path::new("."));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(fail)?;
        stack_durable::Replacement::concurrent(path, stack_durable::PRIVATE, ".new-")
            .and_then(|file| file.with(text)?.commit())
            .map_err(fail)
    }

    /// Updates the controller addresses of the context that [`choose`](Self::choose) returns, if they have changed.
    pub fn learn(&self, name: Option<&str>, socket: Option<&Path>, present: &[SocketAddr]) -> Result<(), Failure> {
        let Some(name) = name.map(str::to_owned).or_else(|| self.current()).filter(|_| socket.is_none()) else {
            return Ok(());
        };
        let mut context = self.read(&name)?;
        if let Context::Remote { controllers, .. } = &mut context
            && let Some(changed) = learned(controllers, present)
        {
            *controllers = changed;
            self.write(&name, &context)?;
        }
        Ok(())
    }

    /// Replaces the certificate of a context by a new one for the same key.
    pub async fn renew(&self, name: &str, client: &Client) -> Result<(), Failure> {
        let mut context = self.read(name)?;
        let Context::Remote { ca_certificate, certificate, key, .. } = &mut context else { return Ok(()) };
        let certificate_request = signing_request(&rcgen::KeyPair::from_pem(key).map_err(key_failure)?)?;
        let request = CertificateRequest { name: None, certificate_request };
        let response: CertificateResponse =
            client.call(routes::RENEW_OPERATOR, &[], None::<&()>, Some(&request), QUICK).await?;
        (*ca_certificate, *certificate) = (response.ca_certificate, response.certificate);
        self.write(name, &context)
    }

    /// The context for a command: the named one, else the current one, else the local daemon.
    pub fn choose(&self, name: Option<&str>, socket: Option<&Path>) -> Result<Context, Failure> {
        if let Some(path) = socket {
            return Ok(Context::Socket { path: path.to_owned() });
        }
        match name.map(str::to_owned).or_else(|| self.current()) {
            Some(name) => self.read(&name),
            None => Ok(Context::Socket { path: PathBuf::from(DEFAULT_SOCKET) }),
        }
    }
}

/// Pure. Returns the current controller addresses, with previously known ones first, or `None` if nothing changed.
fn learned(known: &[SocketAddr], present: &[SocketAddr]) -> Option<Vec<SocketAddr>> {
    let mut changed: Vec<SocketAddr> = known.iter().copied().filter(|address| present.contains(address)).collect();
    changed.extend(present.iter().filter(|address| !known.contains(address)));
    (changed != known).then_some(changed)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn contexts_are_private_to_their_owner_and_chosen_by_name() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let contexts = Contexts { directory: directory.path().join("stack") };
        let remote = Context::Remote {
            controllers: vec!["10.0.0.1:4600".parse().expect("an address")],
            ca_certificate: String::new(),
            certificate: String::new(),
            key: "k".to_owned(),
        };
        contexts.write("prod", &remote).expect("written");
        let mode = fs::metadata(directory.path().join("stack/contexts/prod.json")).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert!(matches!(contexts.choose(None, None), Ok(Context::Socket { .. })));
        contexts.set_current(Some("prod")).expect("set");
        assert!(contexts.choose(None, None).expect("chosen") == remote);
        let present = ["10.0.0.2:4600", "10.0.0.3:4600"].map(|address| address.parse().expect("an address"));
        contexts.learn(None, None, &present).expect("learned");
        assert_eq!(contexts.read("prod").expect("there").address(), "10.0.0.2:4600,10.0.0.3:4600");
        assert!(contexts.remove("prod").expect("removed"));
        assert_eq!(contexts.current(), None);
        assert!(contexts.write("../x", &remote).is_err());
    }

    #[test]
    fn controller_addresses_are_updated_in_their_existing_order() {
        let addresses =
            |ends: &[u8]| ends.iter().map(|end| SocketAddr::from(([10, 0, 0, *end], 4600))).collect::<Vec<_>>();
        let learned = |known, present| learned(&addresses(known), &addresses(present));
        assert_eq!(learned(&[2, 1], &[1, 2]), None);
        assert_eq!(learned(&[3, 2, 1], &[1, 2, 4]), Some(addresses(&[2, 1, 4])));
    }
}
