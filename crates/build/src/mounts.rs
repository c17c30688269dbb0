//! The mounts of `RUN`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::PathBuf;

use stack_dockerfile::{Access, Mount, RunStep, Sharing};
use stack_engine::config::Relabel;
use stack_engine::container::{ContainerMount, ContainerMountSource};
use stack_oci::Digest;
use tempfile::TempDir;
use tokio::sync::OwnedMutexGuard;

use crate::cache_mounts::{Used, legacy_key};
use crate::copy;
use crate::error::BuildError;
use crate::execute::{Job, StepFiles};
use crate::secrets::Private;
use crate::step::{Source, key};

/// Resources that a command's mounts hold until it exits.
#[derive(Default)]
pub struct Held {
    turns: Vec<OwnedMutexGuard<()>>,
    directories: Vec<TempDir>,
    caches: Vec<Used>,
    /// Created for the first secret or agent.
    private: Option<Private>,
    /// Secret environment variables and the files that hold their values.
    pub secret_variables: BTreeMap<String, PathBuf>,
    /// Variables for optional secrets that were not provided.
    pub empty_variables: Vec<String>,
    /// The socket of the first agent.
    pub agent_socket: Option<String>,
}

impl Held {
    fn private(&mut self, job: &Job) -> Result<&mut Private, BuildError> {
        if self.private.is_none() {
            let made =
                Private::new(&job.builder.secrets()).map_err(BuildError::io("create a directory for secrets"))?;
            self.private = Some(made);
        }
        self.private.as_mut().ok_or(BuildError::Interrupted)
    }
}

/// Prepares a command's mounts. `sources` holds the files for each mount.
pub async fn mounts(
    job: &Job,
    step: &RunStep,
    sources: &[Option<&Source>],
    line: u32,
    held: &mut Held,
) -> Result<Vec<ContainerMount>, BuildError> {
    let rejected = |what: String| BuildError::NotSupported { line, what };
    let bind = |path: PathBuf| ContainerMountSource::Bind {
        path,
        create_host_path: false,
        propagation: None,
        non_recursive: false,
        writable_below: false,
        mapped: true,
    };
    // Lock in sorted order to avoid deadlocks between steps.
    let alone: BTreeSet<Digest> = step
        .mounts
        .iter()
        .filter_map(|mount| match mount {
            Mount::Cache { id, sharing: Sharing::Locked | Sharing::Private, .. } => Some(Digest::of(id.as_bytes())),
            _ => None,
        })
        .collect();
    for name in &alone {
        held.turns.push(job.builder.cache.turn(name).await);
    }
    let mut all = Vec::new();
    for (mount, files) in step.mounts.iter().zip(sources) {
        let (target, read_only, source) = match mount {
            Mount::Tmpfs { target, size } => {
                let source = ContainerMountSource::Tmpfs { size: *size, mode: None, options: vec!["exec".to_owned()] };
                (target, false, source)
            }
            Mount::Bind { source, target, read_only, .. } => {
                let source = match &files.ok_or(BuildError::Interrupted)?.place {
                    // A writable mount uses a copy of the source files.
                    place if !read_only => {
                        let (copy, path) = copy::duplicate(job, place, source, line).await?;
                        held.directories.push(copy);
                        bind(path)
                    }
                    StepFiles::Context(context) => {
                        let place = context.place(source);
                        bind(place.map_err(|error| BuildError::Copy { line, problem: format!("{source}: {error}") })?)
                    }
                    StepFiles::Image(image) => ContainerMountSource::Image {
                        reference: image.to_string(),
                        subpath: Some(source.trim_matches('/').to_owned()).filter(|path| !path.is_empty()),
                    },
                };
                (target, *read_only, source)
            }
            Mount::Cache { id, source, target, read_only, access, .. } => {
                let used = cache(job, id, *access, files.map(|files| (files, source.as_str())), line).await?;
                let path = used.path.clone();
                held.caches.push(used);
                (target, *read_only, bind(path))
            }
            Mount::Secret { id, target, environment, required, access } => {
                let Some(content) = job.client.secret(id).await? else {
                    if *required {
                        let hint = "pass it with `--secret`; the classic builder does not support secrets";
                        return Err(rejected(format!("the build has no secret `{id}` ({hint})")));
                    }
                    held.empty_variables.extend(environment.clone());
                    continue;
                };
                let path = held.private(job)?.secret(&content, *access);
                let path = path.map_err(BuildError::io("write a secret"))?;
                if let Some(name) = environment {
                    held.secret_variables.insert(name.clone(), path.clone());
                }
                let Some(target) = target else { continue };
                (target, true, bind(path))
            }
            Mount::Ssh { id, target, required, access } => {
                if !job.client.has_agent(id).await? {
                    if *required {
                        let hint = "pass it with `--ssh`; the classic builder does not support SSH agents";
                        return Err(rejected(format!("the build has no SSH agent `{id}` ({hint})")));
                    }
                    continue;
                }
                let path = held.private(job)?.agent(&job.client, id, *access);
                let path = path.map_err(BuildError::io("create the socket of an SSH agent"))?;
                held.agent_socket.get_or_insert_with(|| target.clone());
                (target, false, bind(path))
            }
        };
        all.push(ContainerMount { target: target.clone(), read_only, relabel: relabel(&source), source });
    }
    if let Some(script) = &step.script {
        let write = || {
            let directory = TempDir::with_prefix_in("script-", job.builder.contexts())?;
            let path = directory.path().join("script");
            fs::write(&path, &script.content)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
            Ok((directory, path))
        };
        let (directory, path) = write().map_err(BuildError::io("write the script of a here-document"))?;
        held.directories.push(directory);
        let target = format!("/dev/pipes/{}", script.name);
        all.push(ContainerMount { target, read_only: true, relabel: Some(Relabel::Shared), source: bind(path) });
    }
    Ok(all)
}

/// Returns the SELinux relabeling mode for a mount source. Build directories are shared by all containers of a build.
fn relabel(source: &ContainerMountSource) -> Option<Relabel> {
    matches!(source, ContainerMountSource::Bind { .. }).then_some(Relabel::Shared)
}

/// The directory for a cache mount. Mounts with the same id share it only if their initial owner, mode and files match.
async fn cache(
    job: &Job,
    id: &str,
    access: Access,
    seed: Option<(&Source, &str)>,
    line: u32,
) -> Result<Used, BuildError> {
    let (cache, Access { uid, gid, mode }) = (&job.builder.cache, access);
    let content = seed.map_or("", |(files, _)| files.shape.digest.as_str());
    let initial = key(&["mount", id, &format!("{uid}:{gid} {mode}"), content]);
    let used = cache.mount(id, &initial);
    let _turn = cache.turn(&initial).await;
    if used.path.is_dir() {
        return Ok(used);
    }
    let legacy = cache.mounts.join(legacy_key(id));
    let fits = |found: fs::Metadata| (found.uid(), found.gid(), found.mode() & 0o7777) == (uid, gid, mode);
    if seed.is_none() && fs::metadata(&legacy).is_ok_and(fits) && fs::rename(&legacy, &used.path).is_ok() {
        return Ok(used);
    }
    let (_directory, first) = match seed {
        Some((files, path)) => copy::duplicate(job, &files.place, path, line).await?,
        None => copy::duplicate(job, &StepFiles::Context(job.blank.clone()), "/", line).await?,
    };
    if !first.is_dir() {
        return Err(BuildError::Copy {
            line,
            problem: format!("the source of the cache mount `{id}` is not a directory"),
        });
    }
    // Rename the directory into place last, so that a crash cannot leave it with the wrong owner.
    let publish = || {
        if seed.is_none_or(|(_, path)| path == "/") {
            chown(&first, Some(uid), Some(gid))?;
            fs::set_permissions(&first, fs::Permissions::from_mode(mode))?;
        }
        fs::create_dir_all(&cache.mounts)?;
        fs::rename(&first, &used.path)
    };
    publish().map_err(BuildError::io("create the directory of a cache mount"))?;
    Ok(used)
}
