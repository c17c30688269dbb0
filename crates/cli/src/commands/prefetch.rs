//! A restore stops services. Downloading its backup first keeps a slow source and a damaged archive out of that time.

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

pub enum Prefetched {
    /// For [`read`].
    Whole(File),
    /// All bytes, some of which are still to come from the source.
    Partial(ByteStream),
}

/// Downloads into a temporary file, as far as there is room.
pub async fn prefetch(name: &str, content: ByteStream) -> io::Result<Prefetched> {
    match temporary_file().await {
        Ok((file, limit)) => spool(name, content, file, limit).await,
        Err(error) => Ok(partial(&error.to_string(), content)),
    }
}

/// Reads from the start. The streams of one file share its offset, so an earlier one must have ended.
pub async fn read(file: &mut File) -> io::Result<ByteStream> {
    file.flush().await?;
    file.rewind().await?;
    Ok(ReaderStream::with_capacity(file.try_clone().await?, 256 << 10).boxed())
}

/// An unlinked file, and how many bytes it may take.
async fn temporary_file() -> io::Result<(File, u64)> {
    // `/tmp` is often in memory.
    let directory = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let file = File::options().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(directory).await?;
    let space = nix::sys::statvfs::fstatvfs(&file)?;
    Ok((file, space.blocks_available() * space.fragment_size() / 100 * MAX_PERCENT_OF_FREE_SPACE))
}

async fn spool(name: &str, mut content: ByteStream, mut file: File, limit: u64) -> io::Result<Prefetched> {
    let (mut size, transfers) = (0, Transfers::default());
    while let Some(chunk) = content.try_next().await? {
        size += chunk.len() as u64;
        if size > limit {
            let all = read(&mut file).await?.chain(futures::stream::iter([Ok(chunk)])).chain(content);
            return Ok(partial("too little free space", all.boxed()));
        }
        file.write_all(&chunk).await?;
        transfers.add(name, chunk.len(), 0);
    }
    Ok(Prefetched::Whole(file))
}

fn partial(reason: &str, content: ByteStream) -> Prefetched {
    output::warning(&format!(
        "cannot fetch the whole backup first ({reason}), so the restore waits for its source; TMPDIR selects another directory"
    ));
    Prefetched::Partial(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_bytes_arrive_whatever_room_there_is() {
        for limit in 0..8 {
            let content = futures::stream::iter(["ab", "cde", "f"].map(|part| Ok(part.into()))).boxed();
            let spooled = match spool("rows", content, tempfile::tempfile().unwrap().into(), limit).await.unwrap() {
                Prefetched::Whole(mut file) => read(&mut file).await.unwrap(),
                Prefetched::Partial(content) => content,
            };
            assert_eq!(spooled.try_collect::<Vec<_>>().await.unwrap().concat(), b"abcdef");
        }
    }

    #[tokio::test]
    async fn a_source_fails_before_anything_is_returned() {
        let content = futures::stream::iter([Ok("ab".into()), Err(io::Error::other("gone"))]).boxed();
        assert!(spool("rows", content, tempfile::tempfile().unwrap().into(), 100).await.is_err());
    }
}
