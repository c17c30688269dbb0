//! Pure. The framing of task streams: a kind (one byte), a length (four bytes, big endian) and a payload.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::{Stream, StreamExt as _};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Ended;

/// The size of a frame header in bytes.
const HEADER: usize = 5;
/// The maximum payload size. The largest payload is a request with a service's secrets and configs.
pub const MAX_PAYLOAD: usize = 16 * 1024 * 1024;
#[deprecated = "renamed to `MAX_PAYLOAD`"]
pub const LONGEST: usize = MAX_PAYLOAD;
/// Stream data is split into chunks of at most this size.
pub const PIECE: usize = 64 * 1024;

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WindowSize {
    pub rows: u16,
    pub columns: u16,
}

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The first frame, as JSON. To the host: the request. From the host, for an attach: a description of the process.
    Begin(Bytes),
    /// To the host: bytes for standard input, or for the connection.
    Input(Bytes),
    /// In both directions: the sender has reached EOF.
    EndOfInput,
    /// To the host: the client's terminal was resized.
    Resize(WindowSize),
    /// To the host: a signal for the process, by its Linux signal number.
    Signal(u8),
    /// To the host: the client detaches, and the process keeps running.
    Detach,
    /// From the host: bytes of standard output, of the terminal, or of the connection.
    Output(Bytes),
    /// From the host: bytes of standard error.
    Error(Bytes),
    /// From the host, as the last frame: the result, as JSON. If it is missing, the connection was lost.
    End(Bytes),
}

/// A malformed frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("unknown frame kind {kind}")]
    Kind { kind: u8 },
    #[error("a frame of {length} bytes is too long: the limit is {MAX_PAYLOAD}")]
    Long { length: usize },
    /// The payload length is invalid for the frame's kind.
    #[error("a frame of kind {kind} has an invalid length of {length} bytes")]
    Content { kind: u8, length: usize },
}

impl Frame {
    /// The last frame of a stream.
    #[must_use]
    pub fn end(ended: &Ended) -> Self {
        // Numbers and strings always serialize to JSON.
        Self::End(serde_json::to_vec(ended).unwrap_or_default().into())
    }

    const fn kind(&self) -> u8 {
        match self {
            Self::Begin(_) => 0,
            Self::Input(_) => 1,
            Self::EndOfInput => 2,
            Self::Resize(_) => 3,
            Self::Signal(_) => 4,
            Self::Detach => 5,
            Self::Output(_) => 16,
            Self::Error(_) => 17,
            Self::End(_) => 18,
        }
    }

    /// Encodes the frame. The caller must split payloads longer than [`MAX_PAYLOAD`].
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut size = [0; 4];
        let content: &[u8] = match self {
            Self::Begin(content)
            | Self::Input(content)
            | Self::Output(content)
            | Self::Error(content)
            | Self::End(content) => content,
            Self::EndOfInput | Self::Detach => &[],
            Self::Resize(WindowSize { rows, columns }) => {
                size[..2].copy_from_slice(&rows.to_be_bytes());
                size[2..].copy_from_slice(&columns.to_be_bytes());
                &size
            }
            Self::Signal(number) => {
                size[0] = *number;
                &size[..1]
            }
        };
        let mut bytes = BytesMut::with_capacity(HEADER + content.len());
        bytes.put_u8(self.kind());
        bytes.put_u32(u32::try_from(content.len()).unwrap_or(u32::MAX));
        bytes.put_slice(content);
        bytes.freeze()
    }

    fn decode(kind: u8, content: Bytes) -> Result<Self, FrameError> {
        let wrong = FrameError::Content { kind, length: content.len() };
        Ok(match (kind, &content[..]) {
            (0, _) => Self::Begin(content),
            (1, _) => Self::Input(content),
            (2, []) => Self::EndOfInput,
            (3, &[a, b, c, d]) => {
                Self::Resize(WindowSize { rows: u16::from_be_bytes([a, b]), columns: u16::from_be_bytes([c, d]) })
            }
            (4, &[number]) => Self::Signal(number),
            (5, []) => Self::Detach,
            (16, _) => Self::Output(content),
            (17, _) => Self::Error(content),
            (18, _) => Self::End(content),
            (2..=5, _) => return Err(wrong),
            _ => return Err(FrameError::Kind { kind }),
        })
    }
}

/// An incremental frame decoder.
#[derive(Debug, Default)]
pub struct Frames(BytesMut);

impl Frames {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The next frame, or `None` until it is complete.
    ///
    /// # Errors
    /// Fails on a malformed frame, after which the stream is unusable.
    pub fn take(&mut self) -> Result<Option<Frame>, FrameError> {
        let Some(&[kind, a, b, c, d]) = self.0.first_chunk::<HEADER>() else { return Ok(None) };
        let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        if length > MAX_PAYLOAD {
            return Err(FrameError::Long { length });
        }
        if self.0.len() < HEADER + length {
            return Ok(None);
        }
        self.0.advance(HEADER);
        Frame::decode(kind, self.0.split_to(length).freeze()).map(Some)
    }

    /// The bytes after the last frame.
    #[must_use]
    pub fn into_rest(self) -> Bytes {
        self.0.freeze()
    }
}

/// Why no frame could be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadFrameError<E: std::error::Error + 'static> {
    #[error("the connection was lost")]
    Broken(#[source] E),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// Reads frames from a stream of bytes.
#[derive(Debug)]
pub struct FrameReader<S> {
    stream: S,
    frames: Frames,
}

impl<S, E> FrameReader<S>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: std::error::Error + 'static,
{
    pub fn new(stream: S) -> Self {
        Self { stream, frames: Frames::default() }
    }

    /// The next frame, or `None` at the end of the stream. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Frame>, ReadFrameError<E>> {
        loop {
            if let Some(frame) = self.frames.take()? {
                return Ok(Some(frame));
            }
            match self.stream.next().await {
                Some(Ok(bytes)) => self.frames.push(&bytes),
                Some(Err(error)) => return Err(ReadFrameError::Broken(error)),
                None => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all() -> Vec<Frame> {
        vec![
            Frame::Begin(Bytes::from_static(b"{}")),
            Frame::Input(Bytes::from_static(b"in")),
            Frame::EndOfInput,
            Frame::Resize(WindowSize { rows: 50, columns: 300 }),
            Frame::Signal(15),
            Frame::Detach,
            Frame::Output(Bytes::new()),
            Frame::Error(Bytes::from_static(b"err")),
            Frame::end(&Ended { exit_code: Some(3), error: None }),
        ]
    }

    proptest! {
        #[test]
        fn frames_are_reassembled_from_any_chunking(cut in 1usize..40) {
            let bytes: Vec<u8> = all().iter().flat_map(|frame| frame.encode().to_vec()).collect();
            let mut frames = Frames::default();
            let mut seen = Vec::new();
            for part in bytes.chunks(cut) {
                frames.push(part);
                while let Some(frame) = frames.take().unwrap() {
                    seen.push(frame);
                }
            }
            prop_assert_eq!(seen, all());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let mut frames = Frames::default();
            frames.push(&bytes);
            while let Ok(Some(_)) = frames.take() {}
        }
    }

    #[test]
    fn malformed_frames_are_rejected() {
        let rejected = |bytes: &[u8]| {
            let mut frames = Frames::default();
            frames.push(bytes);
            frames.take().unwrap_err()
        };
        assert_eq!(rejected(&[1, 0xff, 0, 0, 0]), FrameError::Long { length: 0xff00_0000 });
        assert_eq!(rejected(&[9, 0, 0, 0, 0]), FrameError::Kind { kind: 9 });
        assert_eq!(rejected(&[3, 0, 0, 0, 1, 7]), FrameError::Content { kind: 3, length: 1 });
    }
}
