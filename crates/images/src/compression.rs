//! Archive compression: none, gzip, bzip2, xz or Zstandard, detected from the magic bytes. Decompression is streaming,
//! with bounded memory.

use std::io::{self, BufReader, Cursor, Read};

/// Number of leading bytes needed to detect the compression.
pub const MAGIC_LENGTH: u64 = 6;
/// Read buffer size for compressed input.
const INPUT_BUFFER: usize = 64 << 10;
/// Memory limit for xz decompression, in KiB. It is twice what `xz -9` output needs and fits a 128 MiB dictionary,
/// which is also the largest accepted Zstandard window.
const XZ_MEMORY_KIB: u32 = 136 << 10;

/// Compression format, detected from the magic bytes (RFC 1952, RFC 8878, and the bzip2 and xz formats).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    None,
    Gzip,
    Bzip2,
    Xz,
    Zstandard,
}

impl Compression {
    /// Detects the format from at least [`MAGIC_LENGTH`] leading bytes.
    #[must_use]
    pub fn of(start: &[u8]) -> Self {
        match start {
            [0x1f, 0x8b, ..] => Self::Gzip,
            // The block size digit is followed by a block or by the end-of-stream marker. Check both, because a tar
            // archive may start with a file named `BZh9`.
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, ..] | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72, ..] => {
                Self::Bzip2
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Self::Xz,
            // A Zstandard frame, or a skippable frame before one.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstandard,
            _ => Self::None,
        }
    }

    /// The user-facing name.
    fn name(self) -> &'static str {
        match self {
            Self::None => "no compression",
            Self::Gzip => "gzip",
            Self::Bzip2 => "bzip2",
            Self::Xz => "xz",
            Self::Zstandard => "Zstandard",
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum DecompressError {
    #[error("the {compression} stream is truncated: unexpected EOF", compression = .0.name())]
    Truncated(Compression),
    #[error("the {compression} stream is corrupt", compression = .compression.name())]
    Damaged { compression: Compression, source: io::Error },
    #[error(
        "the {compression} stream exceeds the memory limit for decompression; compress it with a dictionary of at \
         most 128 MiB",
        compression = .0.name()
    )]
    TooMuchMemory(Compression),
}

/// A compressing writer. `finish` returns the inner writer.
pub type Compressor<W> = zstd::Encoder<'static, W>;

/// Creates a compressor. It uses a fast compression level, because the container stays paused while its files are read.
///
/// # Errors
/// Fails if memory allocation fails.
pub fn compressor<W: io::Write>(writer: W) -> io::Result<Compressor<W>> {
    zstd::Encoder::new(writer, 1)
}

/// Returns a reader of the uncompressed content.
///
/// # Errors
/// Fails if the magic bytes cannot be read.
pub fn decoder<'a>(mut compressed: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut start = Vec::with_capacity(MAGIC_LENGTH as usize);
    (&mut compressed).take(MAGIC_LENGTH).read_to_end(&mut start)?;
    let compression = Compression::of(&start);
    let whole = Cursor::new(start).chain(compressed);
    let buffered = |whole| BufReader::with_capacity(INPUT_BUFFER, whole);
    let reader: Box<dyn Read + 'a> = match compression {
        Compression::None => return Ok(Box::new(whole)),
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(buffered(whole))),
        Compression::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(buffered(whole))),
        Compression::Xz => Box::new(lzma_rust2::XzReader::new_mem_limit(buffered(whole), true, XZ_MEMORY_KIB)),
        Compression::Zstandard => Box::new(zstd::stream::read::Decoder::new(whole)?),
    };
    Ok(Box::new(CheckedDecoder { compression, reader: Some(reader) }))
}

/// Normalizes errors across decompressors, and never reads from a decompressor again after it has failed.
struct CheckedDecoder<'a> {
    compression: Compression,
    reader: Option<Box<dyn Read + 'a>>,
}

impl Read for CheckedDecoder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(reader) = &mut self.reader else {
            return Err(io::Error::other(format!("the {} stream has already failed", self.compression.name())));
        };
        match reader.read(buffer) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                self.reader = None;
                Err(normalize_error(self.compression, error))
            }
            outcome => outcome,
        }
    }
}

fn normalize_error(compression: Compression, error: io::Error) -> io::Error {
    use io::ErrorKind::{InvalidData, InvalidInput, Other, OutOfMemory, UnexpectedEof, Unsupported};
    let kind = error.kind();
    // OS errors come from the underlying reader, so pass them through.
    if error.raw_os_error().is_some() {
        return error;
    }
    match kind {
        UnexpectedEof => io::Error::new(kind, DecompressError::Truncated(compression)),
        OutOfMemory => io::Error::new(kind, DecompressError::TooMuchMemory(compression)),
        InvalidData | InvalidInput | Unsupported | Other => {
            io::Error::new(InvalidData, DecompressError::Damaged { compression, source: error })
        }
        _ => error,
    }
}

#[cfg(test)]
#[path = "compression_tests.rs"]
mod tests;
