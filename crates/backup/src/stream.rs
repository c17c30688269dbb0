//! Streaming encryption and decryption for backups that do not fit in memory.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::{Key, Lock, SealError, decrypt, encryptor};

/// The content of a backup. The stream ends at the first error.
pub type ByteStream = BoxStream<'static, io::Result<Bytes>>;

const CHUNK_BYTES: u64 = 256 << 10;

/// Collects age's output, because age does not give access to its writer.
#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl SharedBuffer {
    fn take(&self) -> Bytes {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner)).into()
    }
}

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Encrypts a stream. The output is finalized only if the input ends without an error.
pub async fn seal_stream(content: ByteStream, lock: &Lock) -> Result<ByteStream, SealError> {
    let (output, lock) = (SharedBuffer::default(), lock.clone());
    // scrypt takes seconds on a busy host. Meanwhile the connection of `content` must answer pings.
    let encryptor = stack_spawn::spawn_blocking(move || encryptor(&lock)).await.map_err(io::Error::other)??;
    let writer = encryptor.wrap_output(output.clone())?;
    let sealed = futures::stream::try_unfold((content, Some(writer), output), async |(mut content, writer, output)| {
        let Some(mut writer) = writer else { return Ok(None) };
        let writer = match content.try_next().await? {
            Some(chunk) => writer.write_all(&chunk).map(|()| Some(writer))?,
            None => writer.finish().map(|_| None)?,
        };
        Ok(Some((output.take(), (content, writer, output))))
    });
    Ok(sealed.boxed())
}

/// Adapts a stream for use on a blocking thread.
struct BlockingReader {
    stream: ByteStream,
    chunk: Bytes,
    runtime: Handle,
    /// The stream's own error, which age would otherwise report as a corrupt file.
    failure: Arc<Mutex<Option<io::Error>>>,
}

impl Read for BlockingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.runtime.block_on(self.stream.try_next()) {
                Ok(Some(chunk)) => self.chunk = chunk,
                Ok(None) => {
                    self.stream = futures::stream::empty().boxed();
                    return Ok(0);
                }
                Err(error) => {
                    self.stream = futures::stream::empty().boxed();
                    *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
                    return Err(io::ErrorKind::BrokenPipe.into());
                }
            }
        }
        self.chunk.split_to(self.chunk.len().min(buffer.len())).as_ref().read(buffer)
    }
}

/// Decrypts a stream. Each chunk is authenticated, and a truncated stream ends with an error.
///
/// # Errors
/// Fails if the key is wrong or the header cannot be read.
pub async fn open_stream(sealed: ByteStream, key: Key) -> io::Result<ByteStream> {
    let failure = Arc::new(Mutex::new(None));
    let reader = BlockingReader {
        stream: sealed,
        chunk: Bytes::new(),
        runtime: Handle::current(),
        failure: Arc::clone(&failure),
    };
    let cause = move |error: SealError| {
        failure.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or_else(|| io::Error::other(error))
    };
    let ((opened, is_open), (sender, mut chunks)) = (oneshot::channel(), mpsc::channel(2));
    stack_spawn::spawn_blocking(move || {
        let mut plain = match decrypt(reader, &key) {
            Ok(plain) => plain,
            Err(error) => return drop(opened.send(Err(cause(error)))),
        };
        let _ = opened.send(Ok(()));
        loop {
            let mut chunk = Vec::new();
            let read = (&mut plain).take(CHUNK_BYTES).read_to_end(&mut chunk);
            let is_last = !matches!(read, Ok(1..));
            let read = read.map(|_| Bytes::from(chunk)).map_err(|error| cause(SealError::Damaged(error)));
            if sender.blocking_send(read).is_err() || is_last {
                return;
            }
        }
    });
    is_open.await.map_err(io::Error::other)??;
    Ok(futures::stream::poll_fn(move |context| chunks.poll_recv(context)).boxed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(content: &[u8]) -> ByteStream {
        let chunks: Vec<_> = content.chunks(70_001).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
        futures::stream::iter(chunks).boxed()
    }

    async fn collect(stream: ByteStream) -> io::Result<Vec<u8>> {
        Ok(stream.try_collect::<Vec<Bytes>>().await?.concat())
    }

    #[tokio::test]
    async fn a_passphrase_has_a_fixed_work_factor_and_blocks_no_other_task() {
        let other = stack_spawn::spawn(async {});
        let sealed = seal_stream(stream(b"state"), &Lock::passphrase("a passphrase for this test").unwrap()).await;
        assert!(other.is_finished());
        let sealed = collect(sealed.unwrap()).await.unwrap();
        let header = String::from_utf8_lossy(&sealed);
        assert!(header.lines().any(|line| line.starts_with("-> scrypt ") && line.ends_with(" 18")), "{header}");
    }

    #[tokio::test]
    async fn stream_decrypts_only_if_complete() {
        #[expect(deprecated, reason = "the keys that users have")]
        let identity = age::x25519::Identity::generate();
        let (lock, key) = (Lock::Recipients(vec![identity.to_public()]), || Key::Identities(vec![identity.clone()]));
        let content: Vec<u8> = (0..=250).cycle().take(600_000).collect();
        let sealed = collect(seal_stream(stream(&content), &lock).await.unwrap()).await.unwrap();
        assert_eq!(*crate::open(&sealed, &key()).unwrap(), content);
        assert_eq!(collect(open_stream(stream(&sealed), key()).await.unwrap()).await.unwrap(), content);

        let cut = collect(open_stream(stream(&sealed[..sealed.len() - 1]), key()).await.unwrap()).await;
        assert_eq!(cut.unwrap_err().to_string(), "the backup is corrupt or truncated");
        #[expect(deprecated, reason = "the keys that users have")]
        let other = Key::Identities(vec![age::x25519::Identity::generate()]);
        assert!(open_stream(stream(&sealed), other).await.err().unwrap().to_string().contains("a different key"));
        let broken =
            || stream(&sealed[..200_000]).chain(futures::stream::iter([Err(io::Error::other("reset"))])).boxed();
        assert_eq!(collect(open_stream(broken(), key()).await.unwrap()).await.unwrap_err().to_string(), "reset");
        assert!(collect(seal_stream(broken(), &lock).await.unwrap()).await.is_err());
    }
}
