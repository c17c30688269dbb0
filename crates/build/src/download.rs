//! `ADD` from a URL. Every build fetches the file or repository, and its digest goes into the cache key.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt as _;

use stack_dockerfile::{Download, GitSource};
use stack_oci::{Digest, Hasher};

use crate::StepEvent;
use crate::context::Context;
use crate::error::BuildError;
use crate::execute::Job;
use crate::git::{self, Access};

/// Downloads a file into a new directory.
pub async fn fetch(job: &Job, download: &Download, line: u32) -> Result<Context, BuildError> {
    let wrong = |problem| BuildError::Copy { line, problem };
    let context = Context::empty(&job.builder.contexts())?;
    let path = context.path().join(&download.name);
    let mut file = File::create_new(&path).map_err(BuildError::io("create the download file"))?;
    let fetched = job.builder.engine.images().fetch(&download.url, &mut file).await;
    fetched.map_err(|error| wrong(format!("cannot fetch {}: {}", download.name, stack_faults::full_text(&error))))?;
    file.flush()
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o600)))
        .map_err(BuildError::io("write the downloaded file"))?;
    if let Some(expected) = &download.checksum {
        let checked = path.clone();
        let actual = stack_spawn::spawn_blocking(move || digest(&checked)).await;
        let actual =
            actual.map_err(|_| BuildError::Interrupted)?.map_err(BuildError::io("read the downloaded file"))?;
        if actual != *expected {
            return Err(wrong(format!("{} has digest {actual}, expected {expected}", download.name)));
        }
    }
    Ok(context)
}

/// Fetches a repository's files into a new directory.
pub async fn repository(job: &Job, source: &GitSource, index: usize, line: u32) -> Result<Context, BuildError> {
    let context = Context::empty(&job.builder.contexts())?;
    let access = Access::new(job.builder.engine.images(), Some(&*job.client), &job.builder.known_hosts);
    let fetched = git::fetch(&access, source, context.path()).await;
    let notes = access.notes();
    if !notes.is_empty() {
        job.emit(index, StepEvent::Output { bytes: notes.into_bytes(), is_stderr: false }).await;
    }
    fetched.map_err(|error| BuildError::Copy { line, problem: stack_faults::full_text(&error) })?;
    Ok(context)
}

fn digest(path: &std::path::Path) -> io::Result<Digest> {
    let (mut file, mut hasher, mut piece) = (File::open(path)?, Hasher::new(), vec![0; 128 << 10]);
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(hasher.finish()),
            count => hasher.update(piece.get(..count).unwrap_or_default()),
        }
    }
}
