//! Build contexts: local directories that hold a client's files.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use stack_dockerfile::{Decision, Ignore};
use stack_engine::copying::Files;
use stack_images::compression::decoder;
use stack_images::stream::{channel, pump};
use stack_images::unpack::Extraction;
use tempfile::TempDir;
use tokio::io::AsyncRead;

use crate::context_cache;
use crate::digests::Digests;
use crate::error::BuildError;
use crate::limits::{self, Limits};

/// Maximum size of a Dockerfile or `.dockerignore` file.
const TEXT_LIMIT: u64 = 16 << 20;

/// The files of a build. On drop they are either removed or kept for the next build.
pub struct Context {
    directory: TempDir,
    kept: Option<PathBuf>,
    /// The file digest cache, loaded on first use.
    digests: OnceLock<Digests>,
}

impl Drop for Context {
    fn drop(&mut self) {
        if let Some(kept) = &self.kept {
            context_cache::put(self.directory.path(), kept, self.digests.get());
        }
    }
}

impl Context {
    /// Creates an empty context.
    pub(crate) fn empty(parent: &Path) -> Result<Self, BuildError> {
        let make = || {
            fs::create_dir_all(parent)?;
            let directory = TempDir::with_prefix_in("context-", parent)?;
            // Steps may mount the context and run as any user, so override the daemon's umask.
            fs::set_permissions(directory.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
            Ok(directory)
        };
        let directory = make().map_err(BuildError::io("create a directory for the build context"))?;
        Ok(Self { directory, kept: None, digests: OnceLock::new() })
    }

    /// Starts from the cached files of the previous build with this name, so that the client only sends changes. The
    /// files are kept afterwards.
    pub(crate) fn earlier(parent: &Path, kept: PathBuf) -> Result<Self, BuildError> {
        let mut context = Self::empty(parent)?;
        context_cache::take(&kept, context.path());
        context.kept = Some(kept);
        Ok(context)
    }

    /// Reuses the files of a previous build, if they still exist.
    pub(crate) fn reuse(parent: &Path, earlier: &Path) -> Result<Option<Self>, BuildError> {
        let context = Self::empty(parent)?;
        Ok(fs::rename(earlier, context.path()).is_ok().then_some(context))
    }

    /// Keeps the files for a later build.
    pub(crate) fn keep(&mut self, place: PathBuf) {
        self.kept = Some(place);
    }

    pub(crate) async fn receive(
        parent: &Path,
        limits: Limits,
        archive: impl AsyncRead + Send + Unpin,
    ) -> Result<Self, BuildError> {
        let context = Self::empty(parent)?;
        let (writer, mut reader) = channel();
        let unpack = stack_spawn::spawn_blocking(move || {
            let root = context.root()?;
            let plain = decoder(&mut reader).map_err(|error| BuildError::Context(error.into()))?;
            let into = Extraction { owner: Some((0, 0)), devices: true, ..Extraction::default() };
            Files::new(root.as_fd())
                .extract(plain, "/", limits.unpacking(context.path()), into)
                .map_err(|error| BuildError::Context(limits::unpack_problem(&error).into()))?;
            // Drain any data after the archive, so that the client reads the response.
            let _ = io::copy(&mut reader, &mut io::sink());
            Ok::<_, BuildError>(context)
        });
        let sent = pump(archive, writer).await;
        let context = unpack.await.map_err(|_| BuildError::Interrupted)??;
        sent.map_err(|error| BuildError::Context(error.into()))?;
        Ok(context)
    }

    /// The directory with the files.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn root(&self) -> Result<File, BuildError> {
        File::open(self.path()).map_err(BuildError::io("open the build context"))
    }

    /// Returns the digest cache for the context's files. Blocking.
    pub(crate) fn digests(&self) -> Digests {
        let read = || self.kept.as_deref().map(context_cache::digests).unwrap_or_default();
        self.digests.get_or_init(read).clone()
    }

    /// Reads a file from the context. `None` if it does not exist.
    pub fn text(&self, path: &str) -> Result<Option<Vec<u8>>, BuildError> {
        let root = self.root()?;
        let mut file = match Files::new(root.as_fd()).read(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(BuildError::Io { action: "open a file of the build context", source }),
        };
        let mut text = Vec::new();
        let length = io::Read::read_to_end(&mut io::Read::take(&mut file, TEXT_LIMIT + 1), &mut text)
            .map_err(BuildError::io("read a file of the build context"))?;
        if length as u64 > TEXT_LIMIT {
            return Err(BuildError::Dockerfile(format!("{path} is larger than {} MiB", TEXT_LIMIT >> 20)));
        }
        Ok(Some(text))
    }

    /// Removes the files that a `.dockerignore` file excludes.
    pub fn exclude(&self, ignore: &Ignore) -> Result<(), BuildError> {
        exclude(self.path(), "", ignore).map_err(BuildError::io("remove excluded files from the build context"))
    }

    /// Resolves a path in the context to a host path. Symlinks are confined to the context.
    pub(crate) fn place(&self, path: &str) -> io::Result<PathBuf> {
        let root = File::open(self.path())?;
        let found = Files::new(root.as_fd()).open(path)?;
        fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found)))
    }
}

fn exclude(directory: &Path, prefix: &str, ignore: &Ignore) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let (path, decision) = (entry.path(), ignore.decide(&name));
        if entry.file_type()?.is_dir() {
            if decision == Decision::ExcludeAll {
                fs::remove_dir_all(&path)?;
                continue;
            }
            exclude(&path, &format!("{name}/"), ignore)?;
            if decision == Decision::Exclude && fs::read_dir(&path)?.next().is_none() {
                fs::remove_dir(&path)?;
            }
        } else if decision != Decision::Include {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}
