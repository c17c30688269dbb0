//! Local SSH agents for builds on cluster hosts. Hosts receive agent responses, never keys.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::failure::{ExitCode, Failure};
use crate::stack_files::with_home;
use crate::temporary::Temporary;

/// Maximum response size in bytes, as in OpenSSH.
const MAX_RESPONSE_SIZE: u32 = 256 << 10;

/// The agents of one build.
#[derive(Default)]
pub struct Agents {
    sockets: BTreeMap<String, PathBuf>,
    connections: BTreeMap<u64, UnixStream>,
    /// Agents started for key files. They are killed on drop.
    _started: Vec<(Child, Temporary)>,
}

fn fail(text: String) -> Failure {
    Failure::new(ExitCode::Failed, text)
}

impl Agents {
    /// Resolves each agent name to a socket, a private key, or the user's agent.
    pub async fn find(requested: &BTreeMap<String, Option<String>>) -> Result<Self, Failure> {
        let mut agents = Self::default();
        for (name, path) in requested {
            let socket = match path.as_deref().map(with_home) {
                None => std::env::var_os("SSH_AUTH_SOCK").map(PathBuf::from).ok_or_else(|| {
                    fail(format!("the build needs the SSH agent `{name}`, and SSH_AUTH_SOCK is not set"))
                        .with_hint("start `ssh-agent`, or specify a private key: `ssh: {default: ~/.ssh/id_ed25519}`")
                })?,
                Some(path) => match std::fs::metadata(&path) {
                    Ok(found) if found.file_type().is_socket() => path,
                    Ok(_) => agents.start(&path).await?,
                    Err(error) => return Err(fail(format!("`build.ssh`: cannot open {}: {error}", path.display()))),
                },
            };
            agents.sockets.insert(name.clone(), socket);
        }
        Ok(agents)
    }

    /// Starts an agent with a key.
    async fn start(&mut self, key: &Path) -> Result<PathBuf, Failure> {
        let missing = |error: io::Error| {
            fail(format!("cannot start `ssh-agent` for {}: {error}", key.display()))
                .with_hint("install the OpenSSH client, or specify an agent socket")
        };
        let directory = Temporary::directory().map_err(missing)?;
        let socket = directory.path().join("agent");
        // The output of `ssh-agent` is only useful to shells.
        let mut command = Command::new("ssh-agent");
        command.arg("-D").arg("-a").arg(&socket).stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
        // The agent has the key, and must also end if a signal ends this program.
        // SAFETY: `prctl` is async-signal-safe.
        unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGTERM)?)) };
        let mut agent = command.spawn().map_err(missing)?;
        while !socket.exists() {
            if let Some(status) = agent.try_wait().map_err(missing)? {
                return Err(fail(format!("`ssh-agent` exited with {status}")));
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        let added = Command::new("ssh-add").arg("-q").arg(key).env("SSH_AUTH_SOCK", &socket).status().await;
        if !added.map_err(missing)?.success() {
            return Err(fail(format!("`ssh-add` rejected {}", key.display())));
        }
        self._started.push((agent, directory));
        Ok(socket)
    }

    /// Sends a request to an agent. Connections are stateful, so each id keeps its own socket.
    pub async fn ask(&mut self, name: &str, connection: u64, message: &[u8]) -> io::Result<Vec<u8>> {
        let stream = match self.connections.entry(connection) {
            std::collections::btree_map::Entry::Occupied(open) => open.into_mut(),
            std::collections::btree_map::Entry::Vacant(free) => {
                let socket = self.sockets.get(name).ok_or(io::ErrorKind::NotFound)?;
                free.insert(UnixStream::connect(socket).await?)
            }
        };
        stream.write_u32(u32::try_from(message.len()).map_err(io::Error::other)?).await?;
        stream.write_all(message).await?;
        let length = stream.read_u32().await?;
        if length > MAX_RESPONSE_SIZE {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut response = vec![0; usize::try_from(length).unwrap_or_default()];
        stream.read_exact(&mut response).await?;
        Ok(response)
    }
}
