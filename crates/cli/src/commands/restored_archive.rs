//! Warnings about a restored archive whose volume will not have the files that its user expects.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use stack_api::views::{StackDetail, VolumeView};
use stack_api::{Client, routes};

use crate::request::QUICK;
use crate::{lookup, output};

/// GNU tar pads an archive to 10 KiB.
const HEAD_BYTES: usize = 32 * 1024;
/// The comment at the start of a backup. Only a backup has the record of the files that were shipped.
const BACKUP_COMMENT: &[u8] = b"stack sealed volume ";

/// The first bytes of an archive. Clones share them.
#[derive(Clone, Default)]
pub(super) struct ArchiveHead(Arc<Mutex<Vec<u8>>>);

impl ArchiveHead {
    pub(super) fn extend(&self, piece: &[u8]) {
        let mut head = self.0.lock();
        let room = HEAD_BYTES.saturating_sub(head.len());
        head.extend(piece.iter().take(room));
    }

    pub(super) async fn warn(&self, client: &Client, volume: &str) {
        let head = self.0.lock().clone();
        if has_no_files(&head) {
            output::data_warning(&format!(
                "the archive has no files, so {volume} is empty. `docker run -v NAME` creates an empty volume if the name is wrong"
            ));
        }
        if !head.windows(BACKUP_COMMENT.len()).any(|bytes| bytes == BACKUP_COMMENT) {
            warn_of_shipped_files(client, volume).await;
        }
    }
}

/// Pure. Whether these bytes are a whole tar archive with at most its root directory.
fn has_no_files(head: &[u8]) -> bool {
    let is_no_file = |entry: io::Result<tar::Entry<'_, &[u8]>>| {
        entry.is_ok_and(|entry| {
            entry.header().entry_type().is_pax_global_extensions() || matches!(&*entry.path_bytes(), b"." | b"./")
        })
    };
    head.len() < HEAD_BYTES && tar::Archive::new(head).entries().is_ok_and(|mut all| all.all(is_no_file))
}

/// Whether they belong there only the user knows: they may be the application's code, or its data from an earlier day.
async fn warn_of_shipped_files(client: &Client, name: &str) {
    let volumes: Vec<VolumeView> =
        lookup::for_warnings(client.invoke(routes::VOLUMES, &[], QUICK).await).unwrap_or_default();
    let users = volumes.iter().filter(|volume| volume.name == name).flat_map(|volume| &volume.services);
    for stack in users.map(|key| &key.stack).collect::<BTreeSet<_>>() {
        let detail = lookup::for_warnings(client.invoke(routes::STACK, &[stack.as_str()], QUICK).await);
        let Some(StackDetail { spec, .. }) = detail else { continue };
        let mut mounts = spec.services.values().flat_map(|service| &service.container.relative_mounts);
        let shipped = mounts.find(|(key, mount)| {
            stack.full_name(None, key) == name && mount.shipped().is_some_and(|files| !files.placeholder)
        });
        if let Some((_, mount)) = shipped {
            output::data_warning(&format!(
                "files that a deploy has shipped from {0} are added to {name} again if the archive lacks them. To have only the \
                 archive: `stack rm {stack}`, restore again, and deploy without the directory {0}",
                mount.source
            ));
        }
    }
}
