//! A restore stops services. Downloading its backup first keeps a slow or failing source out of that time.

use std::io;
use std::path::PathBuf;

use futures::{StreamExt as _, TryStreamExt as _};
use stack_backup::ByteStream;
use tokio::fs::File;
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};
use tokio_util::io::ReaderStream;

use crate::commands::transfers::Transfers;
use crate::output;

/// This machine may be the host of the volume, which needs room for the restored data.
const MAX_PERCENT_OF_FREE_SPACE: u64 = 10;

/// Returns the same bytes, from a temporary file as far as there is room.
pub async fn prefetch(name: &str, content: ByteStream) -> io::Result<ByteStream> {
    match temporary_file().await {
        Ok((file, limit)) => spool(name, content, file, limit).await,
        Err(error) => Ok(streamed(&error.to_string(), content)),
    }
}

/// An unlinked file, and how many bytes it may take.
async fn temporary_file() -> io::Result<(File, u64)> {
    // `/tmp` is often in memory.
    let directory = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let file = File::options().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(directory).await?;
    let space = nix::sys::statvfs::fstatvfs(&file)?;
    Ok((file, space.blocks_available() * space.fragment_size() / 100 * MAX_PERCENT_OF_FREE_SPACE))
}

async fn spool(name: &str, content: ByteStream, mut file: File, limit: u64) -> io::Result<ByteStream> {
    let (mut rest, mut size, transfers) = (content.fuse().boxed(), 0, Transfers::default());
    while let Some(chunk) = rest.try_next().await? {
        size += chunk.len() as u64;
        if size > limit {
            rest = streamed("too little free space", futures::stream::iter([Ok(chunk)]).chain(rest).boxed());
            break;
        }
        file.write_all(&chunk).await?;
        transfers.add(name, chunk.len(), 0);
    }
    file.flush().await?;
    file.rewind().await?;
    Ok(ReaderStream::with_capacity(file, 256 << 10).chain(rest).boxed())
}

fn streamed(reason: &str, content: ByteStream) -> ByteStream {
    output::warning(&format!(
        "cannot fetch the whole backup first ({reason}), so the restore waits for its source; TMPDIR selects another directory"
    ));
    content
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_bytes_arrive_whatever_room_there_is() {
        for limit in 0..8 {
            let content = futures::stream::iter(["ab", "cde", "f"].map(|part| Ok(part.into()))).boxed();
            let spooled = spool("rows", content, tempfile::tempfile().unwrap().into(), limit).await.unwrap();
            assert_eq!(spooled.try_collect::<Vec<_>>().await.unwrap().concat(), b"abcdef");
        }
    }

    #[tokio::test]
    async fn a_source_fails_before_anything_is_returned() {
        let content = futures::stream::iter([Ok("ab".into()), Err(io::Error::other("gone"))]).boxed();
        assert!(spool("rows", content, tempfile::tempfile().unwrap().into(), 100).await.is_err());
    }
}
