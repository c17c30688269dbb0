//! Uploads the files of relative bind mounts for `stack deploy`, and previews the upload for `stack plan`.

use std::collections::HashSet;
use std::io::IsTerminal as _;

use stack_api::error::full_text;
use stack_api::shipping::{MountHost, MountPreview, MountRequest, TaskPath, Upload};
use stack_api::{Client, ClientError, ErrorCode, routes};
use stack_model::shipping::{Conflict, ConflictKind, Entry, REPOSITORY, SINGLE_FILE, Shipment, ShippedFiles};
use stack_model::spec::MountSource;
use stack_model::{Digest, ServiceName, StackSpec};
use stack_shipping::{Source, SourceError};
use stack_stackfile::MountedPath;

use crate::commands::image::unnamed_file;
use crate::commands::image_push::push_packed;
use crate::failure::{ExitCode, Failure};
use crate::request::SLOW;
use crate::stack_files::with_home;
use crate::{output, prompt};

/// Maximum number of conflicts that a deploy prints; `stack plan` prints all.
const MAX_WARNINGS: usize = 20;

struct Previewed {
    path: MountedPath,
    /// `None` if the path does not exist locally.
    source: Option<Source>,
    request: MountRequest,
    preview: MountPreview,
}

/// A stack's relative mounts, each compared with the copy in the cluster.
pub struct Mounts(Vec<Previewed>);

fn cannot_ship(path: &MountedPath) -> impl Fn(SourceError) -> Failure {
    move |error| {
        Failure::new(ExitCode::StackFile, format!("cannot ship `{}`: {}", path.source, full_text(&error))).with_hint(
            format!(
                "mount only the files that the service needs. For a data directory, mount a named volume `{}` instead, \
             which keeps the existing data on the hosts",
                path.volume
            ),
        )
    }
}

/// Pure. The services that mount a volume, with their mount paths.
fn targets(spec: &StackSpec, volume: &str) -> Vec<(ServiceName, String)> {
    let all = spec
        .services
        .iter()
        .flat_map(|(name, service)| service.container.mounts.iter().map(move |mount| (name, mount)));
    all.filter(|(_, mount)| matches!(&mount.source, MountSource::Volume { name: Some(key), .. } if key == volume))
        .map(|(name, mount)| (name.clone(), mount.target.clone()))
        .collect()
}

/// Pure. Formats an entry's path as it would appear in the stack file.
fn shown(source: &str, entry: &str) -> String {
    if entry.is_empty() || entry == SINGLE_FILE {
        source.to_owned()
    } else {
        format!("{source}/{}", entry.escape_debug())
    }
}

/// Pure.
fn conflict_text(source: &str, node: &str, Conflict { path, kind }: &Conflict) -> String {
    let reason = match kind {
        ConflictKind::Modified => format!("a container on {node} has modified it"),
        ConflictKind::Created => format!("a container on {node} has created a file at the same path"),
        ConflictKind::Database => format!("it holds a database on {node}"),
        ConflictKind::Emptied => format!("it is empty locally, and its files on {node} may be application data"),
        ConflictKind::Type => format!("it changed between file and directory, and has data on {node}"),
    };
    format!("conflict: {} is not updated, because {reason}", shown(source, path))
}

impl Mounts {
    /// Scans the files and compares them with the cluster. Only names, sizes and digests are sent.
    pub async fn preview(client: &Client, spec: &StackSpec, paths: Vec<MountedPath>) -> Result<Self, Failure> {
        let mut mounts = Vec::new();
        for path in paths {
            let source = path.exists.then(|| Source::read(&with_home(&path.path)));
            let source = source.transpose().map_err(cannot_ship(&path))?;
            let request = MountRequest {
                volume: path.volume.clone(),
                targets: targets(spec, &path.volume),
                is_for_data: path.writable && source.as_ref().is_some_and(Source::is_placeholder),
                digest: source.as_ref().map(Source::digest),
                listing: source.as_ref().map(|source| source.listing.clone()),
            };
            let stack = [spec.name.as_str()];
            let preview = match client.call(routes::PREVIEW_MOUNT, &stack, None::<&()>, Some(&request), SLOW).await {
                Err(ClientError::Refused(body)) if body.code == ErrorCode::NotFound => {
                    let message = format!("the cluster runs an older release, which cannot ship `{}`", path.source);
                    return Err(
                        Failure::new(ExitCode::Failed, message).with_hint("upgrade `stackd` on all hosts first")
                    );
                }
                response => response?,
            };
            let mount = Previewed { path, source, request, preview };
            mount.print_notes();
            mounts.push(mount);
        }
        Ok(Self(mounts))
    }

    fn hosts(&self) -> impl Iterator<Item = (&str, &MountHost)> {
        self.0.iter().flat_map(|mount| mount.preview.hosts.iter().map(|host| (mount.path.source.as_str(), host)))
    }

    fn losses(&self) -> Vec<String> {
        let loss = |source: &str, TaskPath { task, path }: &TaskPath| {
            format!(
                "task {task} has data in a tmpfs at {path}, which this deploy discards; `{source}` is persistent \
                 from then on. To keep the data, copy it first: stack exec {task} -- tar -cC {path} . | tar -x \
                 --skip-old-files -C {source}"
            )
        };
        let of_host =
            self.hosts().map(|(source, host)| host.preview.tmpfs_with_data.iter().map(move |path| loss(source, path)));
        of_host.flatten().collect()
    }

    fn conflicts(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (source, MountHost { node, preview, has_stranded_data, problem }) in self.hosts() {
            if *has_stranded_data {
                lines.push(format!(
                    "{node} still has unused data for {source} from before the node was lost. Save it with `stack \
                     volume backup --node {node}`, or delete it with `stack volume rm --node {node}`"
                ));
            }
            lines.extend(
                problem.iter().map(|problem| format!("cannot check {source} on {node} for conflicts: {problem}")),
            );
            lines.extend(preview.conflicts.iter().map(|conflict| conflict_text(source, node, conflict)));
        }
        lines
    }

    /// All warnings about data loss and conflicts.
    pub fn warnings(&self) -> Vec<String> {
        [self.losses(), self.conflicts()].concat()
    }

    /// Prints the warnings before anything changes. On a terminal, data loss requires confirmation.
    pub fn warn(&self) -> Result<(), Failure> {
        let (losses, conflicts) = (self.losses(), self.conflicts());
        for warning in losses.iter().chain(conflicts.iter().take(MAX_WARNINGS)) {
            output::data_warning(warning);
        }
        if conflicts.len() > MAX_WARNINGS {
            output::hint(&format!("`stack plan` lists all {} conflicts", conflicts.len()));
        }
        if !losses.is_empty()
            && std::io::stdin().is_terminal()
            && !prompt::is_confirmed("Deploy and lose this data?", "")?
        {
            return Err(Failure::new(ExitCode::Failed, "nothing was changed"));
        }
        Ok(())
    }

    /// An old task may have changed a file while it stopped.
    pub async fn warn_of_late_conflicts(mut self, client: &Client, stack: &str) {
        let known: HashSet<String> = self.conflicts().into_iter().collect();
        self.0.retain(|mount| mount.path.writable && mount.preview.stored.is_none() && !mount.preview.hosts.is_empty());
        for mount in &mut self.0 {
            match client.call(routes::PREVIEW_MOUNT, &[stack], None::<&()>, Some(&mount.request), SLOW).await {
                Ok(preview) => mount.preview = preview,
                Err(error) => {
                    output::warning(&format!("cannot check {} for conflicts: {}", mount.path.source, full_text(&error)))
                }
            }
        }
        let conflicts = self.conflicts();
        conflicts
            .iter()
            .filter(|line| !known.contains(*line))
            .take(MAX_WARNINGS)
            .for_each(|line| output::data_warning(line));
    }

    /// Uploads the files that the cluster lacks, and references them in the spec.
    pub async fn upload(&self, client: &Client, spec: &mut StackSpec) -> Result<(), Failure> {
        for mount in &self.0 {
            let mut image = None;
            if let (Some(source), None) = (&mount.source, &mount.preview.stored) {
                output::progress(&format!("shipping {} ({})", mount.path.source, output::bytes(source.bytes())));
                let layer = unnamed_file()?;
                let packed = source.pack(&layer).map_err(cannot_ship(&mount.path))?;
                image = Some(push_packed(client, REPOSITORY, layer, &packed).await?);
            }
            mount.pin(spec, image);
        }
        Ok(())
    }

    /// References the files in a plan's spec without uploading them. Returns the uploads that a deploy would need.
    pub fn plan(&self, spec: &mut StackSpec) -> Vec<Upload> {
        let upload = |mount: &Previewed| {
            // New files have no image yet. Use a placeholder digest, so that the plan shows a change.
            mount.pin(spec, mount.source.as_ref().map(Source::digest));
            let source = mount.source.as_ref()?;
            let entries = source.listing.iter().filter(|(path, _)| !path.is_empty() && *path != SINGLE_FILE);
            let name = |(path, entry): (&String, &Entry)| {
                format!("{path}{}", if matches!(entry, Entry::Directory { .. }) { "/" } else { "" })
            };
            Some(Upload {
                kind: "mount".to_owned(),
                source: mount.path.source.clone(),
                bytes: Some(source.bytes()),
                files: entries.map(name).collect(),
                stored: mount.preview.stored.is_some(),
            })
        };
        self.0.iter().filter_map(upload).collect()
    }
}

impl Previewed {
    fn print_notes(&self) {
        let name = &self.path.source;
        let Some(source) = &self.source else {
            if self.preview.stored.as_ref().is_some_and(|files| !files.placeholder) {
                output::note(&format!("{name} does not exist locally, so the files from the last deploy are kept"));
            }
            return;
        };
        for entry in &source.skipped {
            output::note(&format!("{} is a socket, FIFO or device, and is not shipped", shown(name, entry)));
        }
        for entry in source.escaping_links().take(MAX_WARNINGS) {
            output::note(&format!(
                "{} is a symbolic link that points outside {name}: its target is not shipped",
                shown(name, entry)
            ));
        }
    }

    /// References the mount's files in the spec. `image` is the digest of the image that contains the files, or `None`
    /// if the cluster already has them.
    fn pin(&self, spec: &mut StackSpec, image: Option<Digest>) {
        let new = || {
            let source = self.source.as_ref()?;
            Some(ShippedFiles { listing: source.digest(), image: image?, placeholder: source.is_placeholder() })
        };
        let files = self.preview.stored.clone().or_else(new).map_or(Shipment::Missing, Shipment::Uploaded);
        for service in spec.services.values_mut() {
            if let Some(mount) = service.container.relative_mounts.get_mut(&self.path.volume) {
                mount.files = files.clone();
            }
        }
    }
}
