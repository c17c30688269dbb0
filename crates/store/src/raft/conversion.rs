//! Converts the log and the snapshots of a stopped controller to the current key of their directory.

use std::io;
use std::path::Path;

use openraft::EntryPayload;
use stack_keyring::Keyring;

use super::log::record::{self, Record};
use super::log::{Disk as _, HostDisk, journal};
use super::snapshot;
use super::types::Payload;

/// Each file is replaced atomically, and each record names its key, so the conversion can be interrupted and repeated. `converted`
/// is called after each file.
pub fn convert(directory: &Path, converted: &dyn Fn()) -> io::Result<()> {
    let (log, keyring) = (directory.join("log"), stack_keyring::of(directory));
    if log.is_dir() {
        // Opening it erases an incomplete end, which may contain a part of a secret.
        let disk = std::sync::Arc::new(HostDisk::new(&log));
        journal::Journal::open(std::sync::Arc::clone(&disk)).map_err(io::Error::other)?;
        for number in disk.list()? {
            let segment = convert_segment(&disk.read(number)?, &keyring)?;
            stack_durable::write(&disk.path(number), stack_durable::PRIVATE, &segment)?;
            converted();
        }
    }
    snapshot::convert(&directory.join("snapshots"))?;
    converted();
    Ok(())
}

fn convert_segment(segment: &[u8], keyring: &Keyring) -> io::Result<Vec<u8>> {
    let (header, mut rest) = segment.split_at_checked(journal::SEGMENT_HEADER).ok_or(io::ErrorKind::UnexpectedEof)?;
    let mut converted = header.to_vec();
    while let Some(framed) = record::unframe(rest) {
        let mut record = Record::decode(framed.body).map_err(io::Error::other)?;
        if let Record::Entry { encoded, .. } = &mut record {
            let mut entry = record::decode_entry(encoded).map_err(io::Error::other)?;
            if let EntryPayload::Normal(Payload(payload)) = &mut entry.payload
                && let Some(new) = keyring.convert(payload)?
            {
                *payload = new.into();
                *encoded = record::encode_entry(&entry).map_err(io::Error::other)?;
            }
        }
        record::frame(&mut converted, &record, framed.sequence, framed.synced).map_err(io::Error::other)?;
        rest = rest.get(framed.size..).unwrap_or_default();
    }
    Ok(converted)
}
