//! Backup storage in a directory or an S3 bucket. A backup gets its final name only once it is complete, and old
//! backups are pruned.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt as _;
use reqwest::StatusCode;
use tokio::io::{AsyncRead, AsyncWriteExt as _};
use tokio_util::io::ReaderStream;

use crate::bucket::{Bucket, BucketError};
use crate::name::is_time;
use crate::{ByteStream, ENCRYPTED};

const PARTIAL: &str = ".partial-";
/// Minimum age (by mtime) at which a partial file is removed. A newer one may belong to a running backup on another
/// host.
const ABANDONED_AFTER: Duration = Duration::from_secs(6 * 3600);

/// Where backups are stored.
#[derive(Debug)]
pub enum Place {
    /// A local directory, created if needed.
    Directory(PathBuf),
    Bucket(Box<Bucket>),
}

/// What happened to old backups.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Their space is free.
    pub removed: Vec<String>,
    /// No longer listed, but the bucket keeps their data as noncurrent versions. With the reason.
    pub hidden: Vec<(String, String)>,
}

#[derive(Debug, thiserror::Error)]
pub enum PlaceError {
    #[error("cannot write to {path}")]
    Directory { path: PathBuf, source: io::Error },
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

impl PlaceError {
    /// Whether the backup or the bucket does not exist.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        match self {
            Self::Read { source, .. } => source.kind() == io::ErrorKind::NotFound,
            Self::Bucket(error) => matches!(error, BucketError::Refused { status: StatusCode::NOT_FOUND, .. }),
            Self::Directory { .. } => false,
        }
    }
}

impl Place {
    fn failed(path: &Path) -> impl FnOnce(io::Error) -> PlaceError {
        let path = path.to_owned();
        move |source| PlaceError::Directory { path, source }
    }

    /// Whether a backup exists.
    pub async fn has(&self, name: &str) -> Result<bool, PlaceError> {
        match self {
            Self::Directory(path) => tokio::fs::try_exists(path.join(name)).await.map_err(Self::failed(path)),
            Self::Bucket(bucket) => Ok(bucket.list(name).await?.iter().any(|(found, _)| found == name)),
        }
    }

    /// Checks that backups can be written. Creates the directory if needed.
    pub async fn check(&self) -> Result<(), PlaceError> {
        match self {
            Self::Directory(path) => {
                let created = create_directory(path).await;
                created.and_then(|()| tempfile::tempfile_in(path)).map(drop).map_err(Self::failed(path))
            }
            Self::Bucket(bucket) => Ok(bucket.check().await?),
        }
    }

    /// Lists the names that start with `prefix`, with their sizes in bytes.
    pub async fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, PlaceError> {
        let path = match self {
            Self::Directory(path) => path,
            Self::Bucket(bucket) => return Ok(bucket.list(prefix).await?),
        };
        let names = match names(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|source| PlaceError::Read { path: path.clone(), source })?,
        };
        let mut found = Vec::new();
        for name in names.into_iter().filter(|name| name.starts_with(prefix)) {
            // Retention pruning may have removed the file concurrently.
            found.extend(tokio::fs::metadata(path.join(&name)).await.map(|metadata| (name, metadata.len())));
        }
        Ok(found)
    }

    /// Streams the raw content of a backup.
    pub async fn read(&self, name: &str) -> Result<ByteStream, PlaceError> {
        let path = match self {
            Self::Directory(directory) => directory.join(name),
            Self::Bucket(bucket) => return Ok(bucket.read(name).await?),
        };
        let file = tokio::fs::File::open(&path).await.map_err(|source| PlaceError::Read { path, source })?;
        Ok(ReaderStream::with_capacity(file, 256 << 10).boxed())
    }

    /// Writes a backup atomically: nothing appears under the name until it is complete. A bucket needs `size` for
    /// backups over 78 GiB.
    pub async fn write(
        &self,
        name: &str,
        content: &mut (impl AsyncRead + Unpin + Send),
        size: Option<u64>,
    ) -> Result<(), PlaceError> {
        match self {
            Self::Directory(path) => write_file(path, name, content).await.map_err(Self::failed(path)),
            Self::Bucket(bucket) => Ok(bucket.write(name, content, size.unwrap_or(0)).await?),
        }
    }

    /// Removes all but the newest `keep` backups with this prefix and suffix. `written` has just been saved. Backups with a later
    /// time come from a wrong clock, so they neither count nor are removed.
    pub async fn remove_old(&self, series: (&str, &str), written: &str, keep: usize) -> Result<Pruned, PlaceError> {
        let mut old: Vec<String> = self.list(series.0).await?.into_iter().map(|(name, _)| name).collect();
        old.retain(|name| is_in_series(name, series) && name.as_str() <= written);
        // The rest of each name is its timestamp.
        old.sort();
        // While backups are missing, a hidden version may be what saves the user from an accident.
        let Some(surplus) = old.len().checked_sub(keep) else { return Ok(Pruned::default()) };
        let kept = old.split_off(surplus);
        match self {
            Self::Directory(path) => {
                for name in &old {
                    tokio::fs::remove_file(path.join(name)).await.map_err(Self::failed(path))?;
                }
                Ok(Pruned { removed: old, hidden: Vec::new() })
            }
            Self::Bucket(bucket) => {
                let is_expired =
                    |name: &str| is_in_series(name, series) && kept.iter().all(|kept| name < kept.as_str());
                Ok(bucket.remove(old, series.0, &is_expired).await?)
            }
        }
    }
}

/// Pure. Whether a name is a timestamp between this prefix and suffix.
fn is_in_series(name: &str, (prefix, suffix): (&str, &str)) -> bool {
    // Encrypted and unencrypted backups count toward the same series, because encryption may be turned on or off.
    let ends = [Some(name), name.strip_suffix(ENCRYPTED)];
    ends.into_iter()
        .flatten()
        .any(|name| name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix)).is_some_and(is_time))
}

async fn names(directory: &Path) -> io::Result<Vec<String>> {
    let (mut entries, mut names) = (tokio::fs::read_dir(directory).await?, Vec::new());
    while let Some(entry) = entries.next_entry().await? {
        names.extend(entry.file_name().into_string());
    }
    Ok(names)
}

/// Removes partial backups left by a crash or power failure.
async fn remove_abandoned(directory: &Path) -> io::Result<()> {
    for name in names(directory).await?.iter().filter(|name| name.starts_with(PARTIAL)) {
        let path = directory.join(name);
        let modified = tokio::fs::metadata(&path).await.and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)) {
            // Another host may have removed it first.
            let _ = tokio::fs::remove_file(path).await;
        }
    }
    Ok(())
}

async fn create_directory(directory: &Path) -> io::Result<()> {
    tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).await
}

async fn write_file(directory: &Path, name: &str, content: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    create_directory(directory).await?;
    remove_abandoned(directory).await?;
    // The temporary file is readable only by its owner, and is removed on failure.
    let partial = tempfile::Builder::new().prefix(PARTIAL).tempfile_in(directory)?;
    let (file, path) = partial.into_parts();
    let mut file = tokio::fs::File::from_std(file);
    tokio::io::copy(content, &mut file).await?;
    file.flush().await?;
    file.sync_all().await?;
    path.persist(directory.join(name)).map_err(|error| error.error)?;
    tokio::fs::File::open(directory).await?.sync_all().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_keeps_the_newest_backups() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::Directory(directory.path().join("new/backups"));
        let name = |day: u32| format!("shop_rows-202612{day:02}T030000Z.tar.zst");
        for day in 1..=5 {
            place.write(&name(day), &mut format!("day {day}").as_bytes(), None).await.unwrap();
        }
        // The directory also contains unrelated files.
        for other in ["shop_rows-2.tar.zst", "shop_rows-old-20261201T030000Z.tar.zst", "shop_rows-20261201T030000Z.age"]
        {
            place.write(other, &mut &b""[..], None).await.unwrap();
        }
        let removed = place.remove_old(("shop_rows-", ".tar.zst"), &name(5), 2).await.unwrap().removed;
        assert_eq!(removed, [name(1), name(2), name(3)]);
        assert!(place.has(&name(4)).await.unwrap() && !place.has(&name(3)).await.unwrap());
        let kept = std::fs::read(directory.path().join("new/backups").join(name(5))).unwrap();
        assert_eq!(kept, b"day 5");
        assert_eq!(std::fs::read_dir(directory.path().join("new/backups")).unwrap().count(), 5);
    }

    #[tokio::test]
    async fn backups_from_the_future_displace_none() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::Directory(directory.path().to_owned());
        let name = |year: u32| format!("rows-{year}1201T030000Z.tar.zst");
        for year in 2024..=2028 {
            place.write(&name(year), &mut &b""[..], None).await.unwrap();
        }
        assert_eq!(place.remove_old(("rows-", ".tar.zst"), &name(2026), 2).await.unwrap().removed, [name(2024)]);
    }

    #[tokio::test]
    async fn interrupted_backup_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::Directory(directory.path().to_owned());
        let pieces = [Ok(&b"half"[..]), Err(io::Error::other("gone"))];
        let mut broken = tokio_util::io::StreamReader::new(futures::stream::iter(pieces));
        assert!(place.write("half", &mut broken, None).await.is_err());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn only_abandoned_partial_files_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        for (name, age) in [(".partial-old", 2 * ABANDONED_AFTER), (".partial-new", Duration::ZERO)] {
            let file = std::fs::File::create(directory.path().join(name)).unwrap();
            file.set_modified(std::time::SystemTime::now() - age).unwrap();
        }
        Place::Directory(directory.path().to_owned()).write("rows", &mut &b""[..], None).await.unwrap();
        let mut left = names(directory.path()).await.unwrap();
        left.sort();
        assert_eq!(left, [".partial-new", "rows"]);
    }
}
