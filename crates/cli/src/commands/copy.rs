//! `stack cp`: copies files between this machine and a task, following the rules of `docker cp`.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};

use futures::{Stream, StreamExt as _};
use stack_api::tasks::{PathQuery, PathView, PutFilesQuery};
use stack_api::{Client, ClientError, routes};
use tokio::sync::mpsc;

use crate::arguments::CopyArguments;
use crate::commands::names::{Choice, NameResolver};
use crate::failure::{ExitCode, Failure, chain};
use crate::request::{QUICK, Session};

/// Maximum size of an archive chunk.
const CHUNK_SIZE: usize = 128 * 1024;
/// Maximum number of queued chunks.
const QUEUED_CHUNKS: usize = 8;

/// The source or destination of a copy.
#[derive(Debug, PartialEq, Eq)]
enum Side<'text> {
    Task(&'text str, &'text str),
    Local(&'text str),
}

/// Pure. An argument with a colon refers to a task, unless it starts like a path.
fn side(text: &str) -> Side<'_> {
    match text.split_once(':') {
        Some((task, path)) if !text.starts_with(['/', '.']) => Side::Task(task, path),
        _ => Side::Local(text),
    }
}

/// The source of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    name: String,
    is_directory: bool,
    /// Copy only the directory's contents: the path ended in `/.`.
    contents: bool,
}

impl Source {
    fn new(written: &str, is_directory: bool) -> Self {
        let name = written.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        Self { name: name.to_owned(), is_directory, contents: is_directory && matches!(name, "" | "." | "..") }
    }
}

/// Pure. Computes the final destination path. `found` is `Some(is_directory)` if the destination exists.
fn place(source: &Source, destination: &str, found: Option<bool>) -> Result<String, Failure> {
    let reject = |message: String| Err(Failure::new(ExitCode::Failed, message));
    let has_slash = destination.ends_with('/');
    match found {
        Some(true) if source.contents => Ok(destination.to_owned()),
        Some(true) => Ok(format!("{}/{}", destination.trim_end_matches('/'), source.name)),
        Some(false) if source.is_directory => reject(format!("`{destination}` is not a directory, but the source is")),
        Some(false) if has_slash => reject(format!("`{destination}` is not a directory")),
        None if has_slash && !source.is_directory => reject(format!("there is no directory `{destination}`")),
        Some(false) | None => Ok(destination.to_owned()),
    }
}

pub async fn copy(session: &Session, arguments: CopyArguments) -> Result<ExitCode, Failure> {
    let usage = |message: &str| {
        Failure::new(ExitCode::Usage, message).with_hint("one argument must be TASK:PATH and the other a local path")
    };
    let (task, path, is_from) = match (side(&arguments.source), side(&arguments.destination)) {
        (Side::Task(..), Side::Task(..)) => return Err(usage("copying between tasks is not supported")),
        (Side::Local(_), Side::Local(_)) => return Err(usage("neither argument refers to a task")),
        (Side::Task(task, path), Side::Local(_)) => (task, path, true),
        (Side::Local(_), Side::Task(task, path)) => (task, path, false),
    };
    if path.is_empty() {
        return Err(usage(&format!("`{task}:` has no path")));
    }
    let found = NameResolver::of(&session.reader()?).await?.task(task, Choice::Any)?.id.to_string();
    let there = Remote { client: session.client()?, task: found };
    if is_from {
        there.download(path, &arguments.destination, &arguments).await?;
    } else {
        there.upload(&arguments.source, path, &arguments).await?;
    }
    Ok(ExitCode::Done)
}

/// The remote end of a copy, inside a task.
struct Remote {
    client: Client,
    task: String,
}

fn failed(action: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(ExitCode::Failed, format!("cannot {action} {}: {error}", path.display()))
}

impl Remote {
    async fn stat(&self, path: &str) -> Result<PathView, ClientError> {
        let query = PathQuery { path: path.to_owned() };
        self.client.call(routes::TASK_PATH, &[&self.task], Some(&query), None::<&()>, QUICK).await
    }

    async fn archive(
        &self,
        path: String,
    ) -> Result<
        impl Stream<Item = Result<impl Into<Vec<u8>> + Send + use<>, ClientError>> + Send + Unpin + use<>,
        Failure,
    > {
        Ok(self.client.stream(routes::TASK_FILES, &[&self.task], Some(&PathQuery { path })).await?)
    }

    async fn download(&self, path: &str, to: &str, arguments: &CopyArguments) -> Result<(), Failure> {
        if to == "-" {
            if io::stdout().is_terminal() {
                let failure = Failure::new(ExitCode::Usage, "refusing to write an archive to a terminal");
                return Err(failure.with_hint("redirect the output, or specify a file"));
            }
            let archive = self.archive(path.to_owned()).await?;
            return receive(archive, |mut archive| io::copy(&mut archive, &mut io::stdout().lock()).map(drop)).await;
        }
        let mut from = path.to_owned();
        let mut found = self.stat(&from).await?;
        if let Some(target) = found.link_target.take().filter(|_| arguments.follow_link) {
            from = target;
            found = self.stat(&from).await?;
        }
        let source = Source::new(path, found.is_directory());
        let there = fs::metadata(to).ok().map(|found| found.is_dir());
        let target = PathBuf::from(place(&source, to, there)?);
        let keeps = arguments.archive;
        if !source.is_directory {
            let archive = self.archive(from).await?;
            return receive(archive, move |archive| unpack_file(archive, &target, keeps)).await;
        }
        if let Err(error) = fs::create_dir(&target)
            && !target.is_dir()
        {
            return Err(failed("make", &target, &error));
        }
        let archive = self.archive(format!("{}/.", from.trim_end_matches('/'))).await?;
        receive(archive, move |archive| {
            let mut archive = tar::Archive::new(archive);
            archive.set_preserve_permissions(keeps);
            archive.set_preserve_ownerships(keeps);
            archive.unpack(&target)
        })
        .await
    }

    async fn upload(&self, from: &str, path: &str, arguments: &CopyArguments) -> Result<(), Failure> {
        let (pieces, receiver) = mpsc::channel(QUEUED_CHUNKS);
        let pieces = ChunkWriter(pieces);
        let mut directory = path.to_owned();
        let writing = if from == "-" {
            if io::stdin().is_terminal() {
                let failure = Failure::new(ExitCode::Usage, "refusing to read an archive from a terminal");
                return Err(failure.with_hint("specify a file, or redirect the input"));
            }
            std::thread::spawn(move || pieces.fill(|to| io::copy(&mut io::stdin().lock(), to).map(drop)))
        } else {
            let mut local = PathBuf::from(from);
            let found = if arguments.follow_link { fs::metadata(&local) } else { fs::symlink_metadata(&local) };
            let found = found.map_err(|error| failed("read", &local, &error))?;
            if arguments.follow_link {
                local = fs::canonicalize(&local).map_err(|error| failed("read", &local, &error))?;
            }
            let source = Source::new(from, found.is_dir());
            let mut to = path.to_owned();
            let mut there = self.stat_if_exists(&to).await?;
            if let Some(target) = there.as_mut().and_then(|there| there.link_target.take()) {
                to = target;
                there = self.stat_if_exists(&to).await?;
            }
            let there = there.map(|there| there.is_directory());
            let mut target = place(&source, &to, there)?;
            if source.contents && there == Some(true) {
                target.push_str("/.");
            }
            let target = target.trim_end_matches('/');
            // An archive is extracted into an existing directory.
            let (above, name) = target.rsplit_once('/').unwrap_or(("", target));
            directory = if above.is_empty() { "/".to_owned() } else { above.to_owned() };
            let name = name.to_owned();
            std::thread::spawn(move || pieces.fill(|to| pack(&local, &name, to)))
        };
        let query = PutFilesQuery { path: directory, as_container_user: arguments.archive, keeps_kinds: true };
        let archive = futures::stream::unfold(receiver, async |mut pieces| Some((pieces.recv().await?, pieces)));
        let body = reqwest::Body::wrap_stream(archive);
        let sent = self.client.upload::<_, ()>(routes::TASK_PUT_FILES, &[&self.task], Some(&query), body).await;
        match (sent, writing.is_finished().then(|| writing.join())) {
            // A local read error aborted the request, so report that error.
            (Err(_), Some(Ok(Err(error)))) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(Failure::new(ExitCode::Failed, format!("cannot read {from}: {error}")))
            }
            (sent, _) => Ok(sent?),
        }
    }

    async fn stat_if_exists(&self, path: &str) -> Result<Option<PathView>, Failure> {
        match self.stat(path).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.refused().is_some_and(|body| body.code == stack_api::ErrorCode::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// Reads an archive on a separate thread.
async fn receive(
    mut archive: impl Stream<Item = Result<impl Into<Vec<u8>>, ClientError>> + Unpin,
    read: impl FnOnce(Archive) -> io::Result<()> + Send + 'static,
) -> Result<(), Failure> {
    let (sender, pieces) = mpsc::channel(QUEUED_CHUNKS);
    let reading = stack_spawn::spawn_blocking(move || read(Archive { pieces, current: io::Cursor::default() }));
    let mut broken = None;
    while let Some(piece) = archive.next().await {
        let piece = piece.map(Into::into).map_err(|error| io::Error::other(chain(&error)));
        broken = piece.as_ref().err().map(ToString::to_string);
        // The reader has finished or failed.
        if sender.send(piece).await.is_err() || broken.is_some() {
            break;
        }
    }
    drop(sender);
    let read = reading.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    match (broken, read) {
        (Some(reason), _) => Err(Failure::new(ExitCode::Unreachable, format!("the copy was interrupted: {reason}"))
            .with_hint("the copy is incomplete; `stack ps` shows the state of the task and its host")),
        (None, Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        (None, read) => read.map_err(|error| Failure::new(ExitCode::Failed, chain(&error))),
    }
}

/// A blocking reader over an incoming archive stream.
struct Archive {
    pieces: mpsc::Receiver<io::Result<Vec<u8>>>,
    current: io::Cursor<Vec<u8>>,
}

impl Read for Archive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.current.read(buffer)? {
                0 if !buffer.is_empty() => {}
                length => return Ok(length),
            }
            match self.pieces.blocking_recv() {
                Some(piece) => self.current = io::Cursor::new(piece?),
                None => return Ok(0),
            }
        }
    }
}

/// Extracts a single-file archive to `target`, ignoring the file name in the archive.
fn unpack_file(archive: Archive, target: &Path, keeps: bool) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt as _;

    let mut archive = tar::Archive::new(archive);
    archive.set_preserve_ownerships(keeps);
    let mut entry = archive.entries()?.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    if !entry.header().entry_type().is_file() {
        return entry.unpack(target).map(drop);
    }
    // A symlink at the destination is followed.
    let mut file = File::create(target)?;
    io::copy(&mut entry, &mut file)?;
    file.set_permissions(fs::Permissions::from_mode(entry.header().mode()? & 0o777))?;
    if keeps {
        let id = |id: u64| u32::try_from(id).ok();
        std::os::unix::fs::fchown(&file, id(entry.header().uid()?), id(entry.header().gid()?))?;
    }
    let modified = std::time::UNIX_EPOCH + std::time::Duration::from_secs(entry.header().mtime()?);
    file.set_modified(modified)
}

/// Archives a file, or a directory recursively, under `name`.
fn pack(local: &Path, name: &str, to: &mut dyn Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(to);
    archive.follow_symlinks(false);
    if fs::symlink_metadata(local)?.is_dir() {
        archive.append_dir_all(name, local)?;
    } else {
        archive.append_path_with_name(local, name)?;
    }
    archive.finish()
}

/// A writer that sends an outgoing archive in chunks.
struct ChunkWriter(mpsc::Sender<io::Result<Vec<u8>>>);

impl ChunkWriter {
    fn fill(self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let sender = self.0.clone();
        let mut buffered = io::BufWriter::with_capacity(CHUNK_SIZE, self);
        let written = write(&mut buffered).and_then(|()| buffered.flush());
        if let Err(error) = &written {
            // Abort the stream so the host does not treat a truncated archive as complete.
            let _ = sender.blocking_send(Err(io::Error::new(error.kind(), error.to_string())));
        }
        written
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(bytes.to_vec()));
        sent.map(|()| bytes.len()).map_err(|_closed| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_side_names_a_task() {
        assert_eq!(side("shop/web.1:/etc"), Side::Task("shop/web.1", "/etc"));
        assert_eq!(side("web:a:b"), Side::Task("web", "a:b"));
        for local in ["-", "file", "./a:b", "/a:b", "../a:b"] {
            assert_eq!(side(local), Side::Local(local));
        }
    }

    #[test]
    fn copies_go_where_docker_puts_them() {
        let (file, directory) = (Source::new("/a/f", false), Source::new("a/d/", true));
        let contents = Source::new("/a/d/.", true);
        assert!(contents.contents && !directory.contents);
        let to = |source: &Source, destination: &str, found| place(source, destination, found).ok();
        assert_eq!(to(&file, "/b", None).as_deref(), Some("/b"));
        assert_eq!(to(&file, "/b/", None), None);
        assert_eq!(to(&file, "/b", Some(false)).as_deref(), Some("/b"));
        assert_eq!(to(&file, "/b/", Some(false)), None);
        assert_eq!(to(&file, "/b/", Some(true)).as_deref(), Some("/b/f"));
        assert_eq!(to(&directory, "/b", None).as_deref(), Some("/b"));
        assert_eq!(to(&directory, "/b", Some(false)), None);
        assert_eq!(to(&directory, "/", Some(true)).as_deref(), Some("/d"));
        assert_eq!(to(&contents, "/b", Some(true)).as_deref(), Some("/b"));
        assert_eq!(to(&contents, "/b", None).as_deref(), Some("/b"));
    }
}
