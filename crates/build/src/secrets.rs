//! Secrets and SSH agent sockets for a `RUN`. Both live in memory under the run directory and are removed when the
//! command exits.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::mount::{MntFlags, umount2};
use stack_dockerfile::Access;
use stack_engine::memory::keep_in_memory;
use tokio::net::UnixListener;
use tokio_util::task::AbortOnDropHandle;

use crate::client::Client;

/// A tmpfs directory that is removed on drop.
pub struct Private {
    path: PathBuf,
    is_mounted: bool,
    files: usize,
    agents: Vec<AbortOnDropHandle<()>>,
}

/// Removes directories left by a previous daemon.
pub fn remove_leftovers(parent: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        remove(&entry?.path(), true)?;
    }
    Ok(())
}

fn remove(path: &Path, is_mounted: bool) -> io::Result<()> {
    if is_mounted {
        // Ignore the error if nothing is mounted.
        let _ = umount2(path, MntFlags::MNT_DETACH);
    }
    fs::remove_dir_all(path)
}

impl Private {
    pub fn new(parent: &Path) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        let path = parent.join(format!("{:016x}", rand::random::<u64>()));
        fs::DirBuilder::new().mode(0o700).create(&path)?;
        let mut made = Self { path, is_mounted: false, files: 0, agents: Vec::new() };
        made.is_mounted = keep_in_memory(&made.path, "stack-build")?;
        Ok(made)
    }

    fn next(&mut self) -> PathBuf {
        self.files += 1;
        self.path.join(self.files.to_string())
    }

    /// Writes a secret.
    pub fn secret(&mut self, content: &[u8], access: Access) -> io::Result<PathBuf> {
        let path = self.next();
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        file.write_all(content)?;
        set_access(&path, access)?;
        Ok(path)
    }

    /// Creates a socket that forwards to one of the client's SSH agents.
    pub fn agent(&mut self, client: &Arc<dyn Client>, id: &str, access: Access) -> io::Result<PathBuf> {
        let path = self.next();
        let listener = UnixListener::bind(&path)?;
        set_access(&path, access)?;
        let (client, id) = (Arc::clone(client), id.to_owned());
        self.agents.push(AbortOnDropHandle::new(stack_spawn::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((mut local, _)) = listener.accept().await {
                let (client, id) = (Arc::clone(&client), id.clone());
                connections.spawn(async move {
                    match client.agent(&id).await {
                        // Either side may close the connection.
                        Ok(mut remote) => drop(tokio::io::copy_bidirectional(&mut local, &mut remote).await),
                        Err(error) => tracing::warn!(
                            id,
                            error = stack_faults::full_text(&error),
                            "could not connect to the SSH agent"
                        ),
                    }
                });
                while connections.try_join_next().is_some() {}
            }
        })));
        Ok(path)
    }
}

fn set_access(path: &Path, access: Access) -> io::Result<()> {
    std::os::unix::fs::chown(path, Some(access.uid), Some(access.gid))?;
    fs::set_permissions(path, fs::Permissions::from_mode(access.mode))
}

impl Drop for Private {
    fn drop(&mut self) {
        self.agents.clear();
        if let Err(error) = remove(&self.path, self.is_mounted) {
            tracing::warn!(error = stack_faults::full_text(&error), path = %self.path.display(), "could not remove the secrets of a build step");
        }
    }
}
