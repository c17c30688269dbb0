//! Relative mounts within each other, such as `./data` and `./data/up`. As in Compose they are one tree: the inner path is a
//! directory in the volume of the outer one.

use std::path::Path;

use stack_api::shipping::{MountPreview, MountRequest};
use stack_api::{Client, ErrorCode, routes};
use stack_model::StackSpec;
use stack_model::spec::MountSource;
use stack_stackfile::MountedPath;

use crate::failure::Failure;
use crate::request::SLOW;
use crate::stack_files::with_home;

/// Pure. The innermost path around another, if writes to either would show in the other.
fn enclosing<'a>(paths: &'a [MountedPath], inner: &MountedPath) -> Option<&'a MountedPath> {
    let is_within = |one: &MountedPath, other: &MountedPath| Path::new(&one.path).starts_with(&other.path);
    let is_written = paths.iter().any(|other| other.writable && (is_within(inner, other) || is_within(other, inner)));
    let around = paths.iter().filter(|outer| is_written && outer.path != inner.path && is_within(inner, outer));
    around.max_by_key(|outer| outer.path.len())
}

/// Pure. Turns the mounts of `inner` into mounts of a directory in the volume of `outer`.
fn nest(spec: &mut StackSpec, inner: &MountedPath, outer: &MountedPath, directory: &str) {
    let of_outer = spec.relative_mounts().find(|(key, _)| **key == outer.volume).map(|(_, mount)| mount.clone());
    let Some(mut tree) = of_outer else { return };
    tree.writable = true;
    for container in spec.services.values_mut().map(|service| &mut service.container) {
        for mount in &mut container.mounts {
            if let MountSource::Volume { name: Some(key), subpath, .. } = &mut mount.source
                && *key == inner.volume
            {
                (*key, *subpath) = (outer.volume.clone(), Some(directory.to_owned()));
            }
        }
        if container.relative_mounts.remove(&inner.volume).is_some()
            || container.relative_mounts.contains_key(&outer.volume)
        {
            container.relative_mounts.insert(outer.volume.clone(), tree.clone());
        }
    }
    spec.volumes.remove(&inner.volume);
}

/// The place of `inner` in `outer`. `None` if a symbolic link leads out of the tree, because links are shipped as links.
fn directory_in(outer: &MountedPath, inner: &MountedPath) -> Option<String> {
    let (root, directory) = (with_home(&outer.path), Path::new(&inner.path).strip_prefix(&outer.path).ok()?);
    let has_link = directory.ancestors().any(|part| !part.as_os_str().is_empty() && root.join(part).is_symlink());
    (!has_link && !root.is_file()).then(|| directory.to_str().map(str::to_owned))?
}

async fn can_nest(client: &Client, spec: &StackSpec, inner: &MountedPath) -> Result<bool, Failure> {
    let request = MountRequest {
        volume: inner.volume.clone(),
        targets: Vec::new(),
        is_for_data: false,
        digest: None,
        listing: None,
    };
    match client.call(routes::PREVIEW_MOUNT, &[spec.name.as_str()], None::<&()>, Some(&request), SLOW).await {
        Ok(MountPreview { can_nest, .. }) => Ok(can_nest),
        // The preview of the files explains that the cluster is too old.
        Err(error) if error.refused().is_some_and(|body| body.code == ErrorCode::NotFound) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Warnings about paths that only symbolic links connect.
fn linked(paths: &[MountedPath]) -> Vec<String> {
    let resolved: Vec<_> =
        paths.iter().filter_map(|one| Some((one, with_home(&one.path).canonicalize().ok()?))).collect();
    let mut warnings = Vec::new();
    for (index, (one, place)) in resolved.iter().enumerate() {
        for (other, other_place) in resolved.iter().skip(index + 1) {
            if (one.writable || other.writable) && (place.starts_with(other_place) || other_place.starts_with(place)) {
                let is_nested =
                    Path::new(&one.path).starts_with(&other.path) || Path::new(&other.path).starts_with(&one.path);
                warnings.extend((!is_nested).then(|| {
                    format!(
                        "`{}` and `{}` have separate volumes, although a symbolic link connects them. To share their files, mount \
                         the target of the link",
                        one.source, other.source
                    )
                }));
            }
        }
    }
    warnings
}

/// Joins nested paths, and drops the inner ones from `paths`. Returns warnings about those that keep a volume of their own.
pub async fn join(client: &Client, spec: &mut StackSpec, paths: &mut Vec<MountedPath>) -> Result<Vec<String>, Failure> {
    let (mut all, mut warnings) = (paths.clone(), linked(paths));
    all.sort_by_key(|path| path.path.len());
    for inner in all.iter().filter(|inner| enclosing(&all, inner).is_some()) {
        let is_around =
            |outer: &&mut MountedPath| outer.path != inner.path && Path::new(&inner.path).starts_with(&outer.path);
        let Some(outer) = paths.iter_mut().filter(is_around).max_by_key(|outer| outer.path.len()) else { continue };
        let Some(directory) = directory_in(outer, inner) else { continue };
        if can_nest(client, spec, inner).await? {
            outer.writable = true;
            nest(spec, inner, outer, &directory);
            paths.retain(|path| path.volume != inner.volume);
        } else {
            warnings.push(format!(
                "`{}` keeps its own volume {}_{}, so it does not share its files with `{}`. For one tree, save its files \
                 (`stack volume backup`), then remove the stack and that volume. All hosts need the current release",
                inner.source, spec.name, inner.volume, outer.source
            ));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_a_link_connects_get_a_warning() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("data/up")).unwrap();
        std::os::unix::fs::symlink("data", root.path().join("link")).unwrap();
        let count = |sources: [&str; 2], writable: bool| {
            let path = |source: &str| {
                let path = root.path().join(source).display().to_string();
                MountedPath { volume: source.to_owned(), source: source.to_owned(), path, exists: true, writable }
            };
            linked(&sources.map(path)).len()
        };
        assert_eq!([count(["data", "link"], true), count(["link/up", "data"], true)], [1, 1]);
        assert_eq!([count(["data", "link"], false), count(["data", "data/up"], true)], [0, 0]);
    }

    #[test]
    fn only_paths_that_are_written_join_the_innermost_one_around_them() {
        let path = |(path, writable): (&str, bool)| {
            let path = path.to_owned();
            MountedPath { volume: path.clone(), source: path.clone(), path, exists: true, writable }
        };
        let paths =
            [("/p", false), ("/p/conf", false), ("/p/data", true), ("/p/data/up", false), ("/p/database", false)]
                .map(path);
        let outer = paths.each_ref().map(|inner| enclosing(&paths, inner).map(|outer| outer.path.as_str()));
        assert_eq!(outer, [None, None, Some("/p"), Some("/p/data"), None]);
    }
}
