//! `stack backup`. Backups are decrypted on the client, so the secret key never reaches a host.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use stack_api::backups::{StoredBackupView, VerifiedBackupView};
use stack_api::routes;
use stack_api::volumes::{LastBackupView, RestoreQuery};
use stack_backup::{Address, BackupName, Bucket, ByteStream, Key, Place};
use stack_model::schedule::stamp;
use stack_model::{Milliseconds, Timestamp};

use crate::arguments::{BackupChoice, BackupCommand, BackupSource};
use crate::commands::cluster_backup::key;
use crate::commands::prefetch::{self, Prefetched};
use crate::commands::upload::{Archive, upload};
use crate::commands::volume_data::restore_archive;
use crate::failure::{ExitCode, Failure, chain};
use crate::output;
use crate::request::{SLOW, Session};

/// Generous, because backup time grows with the size of the volume.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const MAX_CLOCK_SKEW: Milliseconds = Milliseconds::from_seconds(900);

pub fn failed(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(ExitCode::Failed, chain(error))
}

/// Returns the backup location (directory or bucket) given by `--from`.
pub fn place(source: &BackupSource) -> Result<Option<Place>, Failure> {
    let Some(from) = &source.from else { return Ok(None) };
    if !from.starts_with("s3://") {
        if !std::path::Path::new(from).is_dir() {
            let failure = Failure::new(ExitCode::Usage, format!("`{from}` is not a local directory"));
            return Err(failure.with_hint("specify a bucket as `s3://BUCKET/PREFIX`"));
        }
        return Ok(Some(Place::Directory(from.into())));
    }
    let path = source.s3_credentials.as_deref().ok_or_else(|| {
        Failure::new(ExitCode::Usage, "a bucket requires credentials")
            .with_hint("pass `--s3-credentials` with a file that contains ACCESS_KEY:SECRET_KEY")
    })?;
    let address = Address { url: from.clone(), endpoint: source.s3_endpoint.clone(), region: source.s3_region.clone() };
    let bucket = Bucket::new(&address, &key(path, |text| Ok(text.trim_start_matches('\u{feff}').to_owned()))?);
    Ok(Some(Place::Bucket(Box::new(bucket.map_err(|error| failed(&error))?))))
}

/// Lists the backups whose names start with `prefix`.
pub async fn stored(place: &Place, prefix: &str) -> Result<Vec<StoredBackupView>, Failure> {
    let found = place.list(prefix).await.map_err(|error| failed(&error))?;
    let backups = found.into_iter().filter(|(name, _)| BackupName::parse(name).is_some());
    Ok(backups.map(|(name, size_bytes)| StoredBackupView { name, size_bytes }).collect())
}

async fn list(
    session: &Session,
    place: Option<&Place>,
    volume: Option<&str>,
) -> Result<Vec<StoredBackupView>, Failure> {
    let name = volume.unwrap_or_default();
    let mut found = match place {
        Some(place) => stored(place, name).await?,
        None => session.client()?.invoke(routes::VOLUME_BACKUPS, &[name], SLOW).await?,
    };
    found.retain(|backup| volume.is_none() || BackupName::parse(&backup.name).is_some_and(|parts| parts.is_of(name)));
    found.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(found)
}

/// Pure. Returns the newest backup. If there are several backup series, the user must choose, because the newest backup
/// could be of an empty volume. One with a time in the future could be of any age.
pub fn newest<'a>(backups: &'a [StoredBackupView], of: &str, now: Timestamp) -> Result<&'a StoredBackupView, Failure> {
    let (mut series, latest) = (BTreeMap::new(), stamp(now + MAX_CLOCK_SKEW));
    for (name, backup) in backups.iter().filter_map(|backup| Some((BackupName::parse(&backup.name)?, backup))) {
        if name.time > latest.as_str() {
            let message = format!("the time of {} is in the future, so the newest backup is unknown", backup.name);
            return Err(
                Failure::new(ExitCode::Usage, message).with_hint("name a backup, or check this machine's clock")
            );
        }
        let newest = series.entry((name.volume, name.series)).or_insert((name.time, backup));
        if name.time > newest.0 {
            *newest = (name.time, backup);
        }
    }
    match series.into_values().map(|(_, backup)| backup).collect::<Vec<_>>().as_slice() {
        [] => Err(Failure::new(ExitCode::Failed, format!("there is no backup of {of}"))),
        [only] => Ok(only),
        several => {
            let line = |backup: &&StoredBackupView| format!("{} ({})", backup.name, output::bytes(backup.size_bytes));
            let newest = several.iter().map(line).collect::<Vec<_>>().join(", ");
            let failure = Failure::new(
                ExitCode::Usage,
                format!("the backups of {of} belong to {} different series", several.len()),
            );
            Err(failure.with_hint(format!("name a backup; the latest of each series are: {newest}")))
        }
    }
}

/// Pure. `VOLUME.SUFFIX` is the copy of a host, or another volume with a dot in its name, so only the user chooses it.
fn newest_of_volume<'a>(backups: &'a [StoredBackupView], volume: &str, now: Timestamp) -> Result<&'a str, Failure> {
    let name = &newest(backups, &format!("volume `{volume}`"), now)?.name;
    let suffix = BackupName::parse(name).and_then(|parts| parts.volume?.strip_prefix(volume)?.strip_prefix('.'));
    if suffix.is_some_and(|suffix| suffix.parse::<u32>().is_err()) {
        return Err(Failure::new(ExitCode::Usage, format!("no backup has the exact name of volume `{volume}`"))
            .with_hint(format!("if {name} is one of it, specify that after the volume")));
    }
    Ok(name)
}

/// Opens a backup and returns its content as stored.
async fn open(session: &Session, choice: &BackupChoice) -> Result<(Backup, ByteStream), Failure> {
    let (place, volume) = (place(&choice.source)?, choice.volume.as_str());
    let name = match &choice.backup {
        Some(name) => name.clone(),
        None => {
            newest_of_volume(&list(session, place.as_ref(), Some(volume)).await?, volume, output::now())?.to_owned()
        }
    };
    let parts = BackupName::parse(&name).filter(|parts| parts.volume.is_some()).ok_or_else(|| {
        Failure::new(ExitCode::Usage, format!("`{name}` is not the name of a volume backup"))
            .with_hint("`stack backup ls` lists the backups; use `stack volume restore` for other archives")
    })?;
    if !parts.is_of(volume) {
        output::warning(&format!("{name} is a backup of another volume than `{volume}`"));
    }
    let read_key = |path| key(path, |text| Key::identities(text).map(|_| text.to_owned()));
    let identity = choice.identity_file.as_deref().map(read_key).transpose()?.filter(|_| parts.is_encrypted);
    if parts.is_encrypted && identity.is_none() {
        let failure = Failure::new(ExitCode::Usage, format!("{name} is encrypted"));
        return Err(failure.with_hint("pass the secret key with `--identity-file`"));
    }
    let content = match &place {
        Some(place) => place.read(&name).await.map_err(|error| failed(&error))?,
        None => {
            let stream = session.client()?.stream(routes::VOLUME_BACKUP, &[volume, &name], None::<&()>).await?;
            stream.map_err(io::Error::other).boxed()
        }
    };
    Ok((Backup { name, identity }, content))
}

struct Backup {
    name: String,
    /// The text of the key file, if the backup is encrypted. That file may be a pipe, so it is read once.
    identity: Option<String>,
}

async fn decrypt(Backup { name, identity }: &Backup, mut content: ByteStream) -> Result<Archive, Failure> {
    if let Some(text) = identity {
        let identity = Key::identities(text).map_err(|error| failed(&error))?;
        let opened = stack_backup::open_stream(content, identity).await;
        content = opened.map_err(|error| Failure::new(ExitCode::Failed, format!("{name}: {}", chain(&error))))?;
    }
    Ok(Archive { name: name.clone(), content, bytes: 0 })
}

async fn verify(session: &Session, archive: Archive) -> Result<VerifiedBackupView, Failure> {
    Ok(upload(&session.client()?, (routes::VERIFY_BACKUP, &[]), None::<&()>, archive).await?)
}

/// Downloads and verifies a backup while its services still run.
async fn prepare_restore(session: &Session, choice: &BackupChoice) -> Result<Archive, Failure> {
    let (backup, content) = open(session, choice).await?;
    let name = &backup.name;
    let unreadable = |error: io::Error| Failure::new(ExitCode::Failed, format!("{name}: {}", chain(&error)));
    output::progress(&format!("fetching {name}"));
    let content = match prefetch::prefetch(name, content).await.map_err(unreadable)? {
        Prefetched::Whole(mut file) => {
            let first = prefetch::read(&mut file).await.map_err(unreadable)?;
            verify(session, decrypt(&backup, first).await?).await?;
            prefetch::read(&mut file).await.map_err(unreadable)?
        }
        Prefetched::Partial(content) => content,
    };
    decrypt(&backup, content).await
}

pub async fn run(session: &Session, command: BackupCommand) -> Result<ExitCode, Failure> {
    match command {
        BackupCommand::Ls { volume, source, format } => {
            let backups = list(session, place(&source)?.as_ref(), volume.as_deref()).await?;
            output::listing(format, &backups, &["NAME", "SIZE"], |backup| {
                vec![backup.name.clone(), output::bytes(backup.size_bytes)]
            })?;
        }
        BackupCommand::Run { volume } => {
            let _: LastBackupView = session.client()?.invoke(routes::RUN_BACKUP, &[&volume], BACKUP_TIMEOUT).await?;
            output::progress(&format!("{volume} is backed up; `stack backup ls {volume}` lists its backups"));
        }
        BackupCommand::Verify(choice) => {
            let (backup, content) = open(session, &choice).await?;
            let name = &backup.name;
            let verified = verify(session, decrypt(&backup, content).await?).await?;
            let digest = if verified.has_digest { "its digest matches" } else { "it has no digest" };
            output::progress(&format!("{name} is complete: {} entries, {digest}", verified.entries));
        }
        BackupCommand::Restore { choice, node } => {
            let archive = prepare_restore(session, &choice).await?;
            let (name, query) = (&archive.name, RestoreQuery { node, stop: true });
            output::progress(&format!(
                "restoring {name}; a service that is using the volume stops for that, with all its replicas"
            ));
            restore_archive(&session.client()?, &choice.volume, &query, archive).await?;
        }
    }
    Ok(ExitCode::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In January 2027.
    const NOW: Timestamp = Timestamp(1_800_000_000_000);

    #[test]
    fn the_newest_backup_is_chosen_only_within_one_series() {
        let backup = |name: &str| StoredBackupView { name: name.to_owned(), size_bytes: 1 };
        let mut all = vec![backup("rows-20261224T030000Z-aa.tar.zst.age"), backup("rows-20261223T030000Z-aa.tar.zst")];
        assert_eq!(newest(&all, "rows", NOW).ok(), all.first());
        let future = [&all[..], &[backup("rows-20281224T030000Z-aa.tar.zst")]].concat();
        assert!(newest(&future, "rows", NOW).unwrap_err().message.contains("in the future"));
        all.push(backup("rows-20261225T030000Z-bb.tar.zst"));
        assert!(newest(&all, "rows", NOW).unwrap_err().message.contains("2 different series"));
        assert!(newest(&[], "rows", NOW).is_err());
    }

    #[test]
    fn the_backup_of_a_volume_with_a_longer_name_is_not_chosen() {
        for (stem, is_chosen) in [("rows", true), ("rows.1", true), ("rows.cache", false)] {
            let all = [StoredBackupView { name: format!("{stem}-20261224T030000Z-aa.tar.zst"), size_bytes: 1 }];
            assert_eq!(newest_of_volume(&all, "rows", NOW).is_ok(), is_chosen, "{stem}");
        }
    }
}
