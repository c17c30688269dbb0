//! `COPY`, `ADD` and `WORKDIR`. Files are written either directly into a layer, or into a mounted image whose changes
//! then become a layer.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;

use stack_dockerfile::{CopySource, CopyStep};
use stack_engine::copying::Files;
use stack_engine::{ImageFiles, ImageFilesError};
use stack_images::ImageStore;
use stack_images::compression::decoder;
use stack_images::pack::{PackError, Packer};
use stack_images::steps::{NewStep, bare_configuration};
use stack_images::unpack::Extraction;
use stack_oci::Digest;
use tempfile::TempDir;

use crate::Builder;
use crate::destination::{self, Target};
use crate::error::BuildError;
use crate::execute::{Job, StepFiles};
use crate::fresh::{self, Fresh, Made};
use crate::limits::unpack_problem;
use crate::sources::{self, Form, Match};
use crate::step::Source;

/// Runs disk I/O on a blocking thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BuildError> + Send + 'static,
) -> Result<T, BuildError> {
    stack_spawn::spawn_blocking(work).await.map_err(|_| BuildError::Interrupted)?
}

/// Mounts an image's file system in the given mode. Blocking.
fn mounted(
    builder: &Builder,
    image: &Digest,
    mount: impl FnOnce(&ImageStore, &Digest, TempDir) -> Result<ImageFiles, ImageFilesError>,
) -> Result<ImageFiles, BuildError> {
    let directory = TempDir::with_prefix_in("files-", builder.contexts());
    let directory = directory.map_err(BuildError::io("create a directory for the files of an image"))?;
    Ok(mount(builder.engine.images(), image, directory)?)
}

/// Runs a closure on an image's files.
pub async fn read<T: Send + 'static>(
    builder: &Builder,
    image: &Digest,
    work: impl FnOnce(Files<'_>) -> T + Send + 'static,
) -> Result<T, BuildError> {
    let (builder, image) = (builder.clone(), image.clone());
    blocking(move || Ok(work(mounted(&builder, &image, ImageFiles::read)?.files()))).await
}

/// Runs a closure on the files of a context, stage or image.
pub async fn on_files<T: Send + 'static>(
    job: &Job,
    place: &StepFiles,
    work: impl FnOnce(Files<'_>) -> T + Send + 'static,
) -> Result<T, BuildError> {
    match place {
        StepFiles::Context(context) => {
            let context = Arc::clone(context);
            blocking(move || Ok(work(Files::new(context.root()?.as_fd())))).await
        }
        StepFiles::Image(image) => read(&job.builder, image, work).await,
    }
}

/// Copies all sources and pins the result.
pub async fn copy(
    job: &Job,
    step: &CopyStep,
    root: &Digest,
    sources: &[&Source],
    (index, line): (usize, u32),
    (pin, description): (String, String),
) -> Result<Digest, BuildError> {
    let wrong = |problem| BuildError::Copy { line, problem };
    let matches: Vec<Match> = sources.iter().flat_map(|source| source.shape.matches.clone()).collect();
    let (known, count) = (step.clone(), matches.len());
    let find = move |files: Files<'_>| destination::find(files, &known, &matches);
    let mut target = read(&job.builder, root, find).await?.map_err(wrong)?;
    for name in &target.unknown {
        job.warn(index, &format!("line {line}: {name} does not exist in the image, so `--chown` ignores it")).await;
    }
    if target.name.is_some() && count > 1 {
        let path = &step.destination;
        let text =
            format!("line {line}: {path} is overwritten by each of {count} files; use `{path}/` for a directory");
        job.warn(index, &text).await;
    }
    if let (Some(fresh), [Source { place, shape }]) = (target.fresh.take(), sources)
        && let [one] = shape.matches.as_slice()
    {
        let new = New { root: root.clone(), pin: pin.clone(), description: description.clone() };
        let to = (fresh, target.name.clone(), target.owner);
        if let Some(image) = straight(job, (step, one, place), to, new).await?.map_err(wrong)? {
            return Ok(image);
        }
    }
    let (builder, image) = (job.builder.clone(), root.clone());
    let changed = Arc::new(blocking(move || mounted(&builder, &image, ImageFiles::change)).await?);
    let target = Arc::new(target);
    for (source, Source { place, shape }) in step.sources.iter().zip(sources) {
        let are_plain = |one: &Match, next: &Match| one.form != Form::Archive && next.form != Form::Archive;
        let batches: Vec<&[Match]> = match target.name {
            Some(_) => shape.matches.rchunks(1).take(1).collect(),
            None => shape.matches.chunk_by(are_plain).collect(),
        };
        for matches in batches {
            add(job, (step, source, place, matches), &changed, &target).await?.map_err(wrong)?;
        }
    }
    keep(job, changed, pin, description).await
}

/// Commits the changed files as an image.
async fn keep(job: &Job, changed: Arc<ImageFiles>, pin: String, description: String) -> Result<Digest, BuildError> {
    let images = job.builder.engine.images().clone();
    blocking(move || Ok(changed.make_step(&images, (&pin, &description))?)).await
}

/// Copies the files matched by a source into an image's file system.
async fn add(
    job: &Job,
    (step, source, place, matches): (&CopyStep, &CopySource, &StepFiles, &[Match]),
    changed: &Arc<ImageFiles>,
    target: &Arc<Target>,
) -> Result<Result<(), String>, BuildError> {
    let (reader, writer) = io::pipe().map_err(BuildError::io("create a pipe"))?;
    let (step, source, name, matches) = (step.clone(), source.clone(), target.name.clone(), matches.to_vec());
    let unpacks = matches.iter().any(|one| one.form == Form::Archive);
    let read = on_files(job, place, move |files| {
        sources::write(
            io::BufWriter::with_capacity(64 << 10, writer),
            files,
            (&step, &source),
            &matches,
            name.as_deref(),
        )
    });
    let limits = job.builder.limits.unpacking(&job.builder.directory);
    let (changed, target) = (Arc::clone(changed), Arc::clone(target));
    let write = blocking(move || {
        let (files, Target { owner, directory, mode, .. }) = (changed.files(), &*target);
        let extract = || {
            // Archives carry their own modes.
            let made = files.make_directory(directory, *owner, if unpacks { 0o755 } else { *mode });
            made.map_err(|error| format!("cannot create the directory {directory}: {error}"))?;
            // Without `--chown`, files from archives, stages and images keep their owners, and files from contexts
            // belong to root.
            let mut reader = reader;
            let plain = decoder(&mut reader).map_err(|error| error.to_string())?;
            // As with `tar`, archives may replace directories with files and vice versa.
            let into = Extraction { owner: *owner, keeps_kinds: !unpacks, devices: true, ..Extraction::default() };
            files.extract(plain, directory, limits, into).map_err(|error| unpack_problem(&error))?;
            // Drain the pipe so that the writer can finish.
            io::copy(&mut reader, &mut io::sink()).map(drop).map_err(|error| error.to_string())
        };
        Ok(extract())
    });
    let (read, written) = tokio::join!(read, write);
    // A failure on either side closes the pipe and fails the other, so report the root cause.
    Ok(match (read?, written?) {
        (Err(read), Err(_)) if !read.contains("Broken pipe") => Err(read),
        (read, written) => written.and(read),
    })
}

/// The image that a copy produces.
struct New {
    root: Digest,
    pin: String,
    description: String,
}

/// Fast path for a destination that does not exist yet: writes the copied files directly into a layer. Returns `None`
/// if a file name has a special meaning in layers.
async fn straight(
    job: &Job,
    (step, one, place): (&CopyStep, &Match, &StepFiles),
    (fresh, name, owner): (Fresh, Option<String>, Option<(u32, u32)>),
    New { root, pin, description }: New,
) -> Result<Result<Option<Digest>, String>, BuildError> {
    let (step, one) = (step.clone(), one.clone());
    let images = job.builder.engine.images().clone();
    let make = move |files: Files<'_>| {
        let mut problem = Ok(true);
        let mut layer = |packer: &mut Packer<&mut dyn Write>| {
            fresh.begin(packer).map_err(PackError::from)?;
            let place = (fresh.path.as_str(), name.as_deref());
            problem = sources::write_fresh(packer, files, &step, &one, place, owner);
            // Return an error so that the layer of a failed copy is discarded.
            if matches!(problem, Ok(true)) { Ok(()) } else { Err(PackError::Write(io::ErrorKind::Other.into()).into()) }
        };
        let new = NewStep { pin: &pin, description: &description, parts: &[root], configuration: &bare_configuration };
        let made = images.make_step(&new, Some(&mut layer));
        match problem {
            Ok(true) => made.map(|image| Ok(Some(image))),
            Ok(false) => Ok(Ok(None)),
            Err(problem) => Ok(Err(problem)),
        }
    };
    Ok(on_files(job, place, make).await??)
}

/// Copies a file or directory with its owner and mode, for a command that may modify it. Also returns the path of the
/// copy.
pub async fn duplicate(job: &Job, place: &StepFiles, path: &str, line: u32) -> Result<(TempDir, PathBuf), BuildError> {
    const NAME: &str = "source";
    let wrong = |problem| BuildError::Copy { line, problem };
    let make = || TempDir::with_prefix_in("copy-", job.builder.contexts());
    let directory = make().map_err(BuildError::io("create a directory for a mount"))?;
    let root = File::open(directory.path()).map_err(BuildError::io("open the directory of a mount"))?;
    let (reader, writer) = io::pipe().map_err(BuildError::io("create a pipe"))?;
    let path = path.to_owned();
    let limits = job.builder.limits.unpacking(&job.builder.directory);
    let read = on_files(job, place, move |files| {
        let found = files.open(&path).map_err(|error| format!("{path}: {error}"))?;
        let mut packer = Packer::new(io::BufWriter::new(writer));
        let packed = packer.tree(found.as_fd(), NAME.as_bytes()).and_then(|()| packer.finish());
        packed.map(drop).map_err(|error| stack_faults::full_text(&error))
    });
    let write = stack_spawn::spawn_blocking(move || {
        let mut reader = reader;
        let into = Extraction { devices: true, ..Extraction::default() };
        Files::new(root.as_fd()).extract(&mut reader, "/", limits, into).map_err(|error| unpack_problem(&error))?;
        io::copy(&mut reader, &mut io::sink()).map(drop).map_err(|error| error.to_string())
    });
    let (read, written) = tokio::join!(read, write);
    read?.map_err(wrong)?;
    written.map_err(|_| BuildError::Interrupted)?.map_err(wrong)?;
    let path = directory.path().join(NAME);
    Ok((directory, path))
}

/// Creates a directory and pins the result.
pub async fn directory(
    job: &Job,
    root: &Digest,
    (path, owner): (&str, Option<&str>),
    line: u32,
    (pin, description): (String, String),
) -> Result<Digest, BuildError> {
    let (known, owner) = (path.to_owned(), owner.map(str::to_owned));
    let look = move |files: Files<'_>| {
        let owner = owner.map(|owner| destination::owner(files, &owner).0);
        let known = destination::resolve(files, &known);
        let fresh = match files.is_directory(&known) {
            true => Some(Fresh::default()),
            false => fresh::check_destination(files, &known, None, Made { owner, mode: 0o755 }),
        };
        (known, owner, fresh)
    };
    let (path, owner, fresh) = read(&job.builder, root, look).await?;
    let (builder, root) = (job.builder.clone(), root.clone());
    if let Some(fresh) = fresh {
        return blocking(move || {
            let mut layer = |packer: &mut Packer<&mut dyn Write>| Ok(fresh.begin(packer).map_err(PackError::from)?);
            let new =
                NewStep { pin: &pin, description: &description, parts: &[root], configuration: &bare_configuration };
            Ok(builder.engine.images().make_step(&new, Some(&mut layer))?)
        })
        .await;
    }
    let make = move || {
        let changed = mounted(&builder, &root, ImageFiles::change)?;
        let made = changed.files().make_directory(&path, owner, 0o755);
        let problem = |error| format!("cannot create the directory {path}: {error}");
        made.map_err(|error| BuildError::Copy { line, problem: problem(error) })?;
        Ok(Arc::new(changed))
    };
    keep(job, blocking(make).await?, pin, description).await
}
