//! gzip on several cores. Chunks are deflated independently and end on a byte boundary, so together they are one deflate stream
//! (RFC 1951). The output depends only on the input, not on the number of cores.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::LazyLock;
use std::thread::{self, JoinHandle};

use flate2::Compression;
use flate2::write::DeflateEncoder;

const CHUNK_SIZE: usize = 1 << 20;
/// Bounds the memory. One thread cannot pack and hash faster than this many compress.
const MAX_THREADS: usize = 6;
/// RFC 1952: deflate, no name, no time, the fastest level, an unknown operating system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 255];

static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_THREADS)));

pub(crate) struct ParallelGzip<W> {
    output: W,
    chunk: Vec<u8>,
    /// In the order of the input.
    deflating: VecDeque<JoinHandle<io::Result<Vec<u8>>>>,
    checksum: flate2::Crc,
}

fn deflate(chunk: &[u8], is_last: bool) -> io::Result<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(chunk)?;
    if is_last {
        return encoder.finish();
    }
    encoder.flush()?;
    Ok(std::mem::take(encoder.get_mut()))
}

impl<W: Write> ParallelGzip<W> {
    pub(crate) fn new(mut output: W) -> io::Result<Self> {
        output.write_all(&HEADER)?;
        Ok(Self { output, chunk: Vec::new(), deflating: VecDeque::new(), checksum: flate2::Crc::new() })
    }

    pub(crate) fn finish(mut self) -> io::Result<W> {
        let last = deflate(&self.chunk, true)?;
        self.drain_to(0)?;
        for part in [&last[..], &self.checksum.sum().to_le_bytes(), &self.checksum.amount().to_le_bytes()] {
            self.output.write_all(part)?;
        }
        Ok(self.output)
    }

    fn drain_to(&mut self, length: usize) -> io::Result<()> {
        while self.deflating.len() > length
            && let Some(oldest) = self.deflating.pop_front()
        {
            let deflated = oldest.join().map_err(|_| io::Error::other("a compression thread panicked"))??;
            self.output.write_all(&deflated)?;
        }
        Ok(())
    }
}

impl<W: Write> Write for ParallelGzip<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_SIZE {
            self.drain_to(*THREADS - 1)?;
            let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_SIZE));
            self.deflating.push_back(thread::Builder::new().spawn(move || deflate(&chunk, false))?);
        }
        let taken = &bytes[..bytes.len().min(CHUNK_SIZE - self.chunk.len())];
        self.chunk.extend_from_slice(taken);
        self.checksum.update(taken);
        Ok(taken.len())
    }

    /// Does nothing, because an early end of a chunk would change the output.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn the_output_is_one_gzip_member_whatever_the_sizes_of_the_writes() {
        for length in [0, 1, CHUNK_SIZE, CHUNK_SIZE + 1, 3 * CHUNK_SIZE + 17] {
            let input: Vec<u8> = (0..length).map(|index| (index * index / 1009).to_le_bytes()[0]).collect();
            let [small, large] = [4099, usize::MAX].map(|size| {
                let mut gzip = ParallelGzip::new(Vec::new()).unwrap();
                input.chunks(size).for_each(|part| gzip.write_all(part).unwrap());
                gzip.finish().unwrap()
            });
            let mut output = Vec::new();
            flate2::read::GzDecoder::new(small.as_slice()).read_to_end(&mut output).unwrap();
            assert!(output == input && small == large, "{length} bytes");
        }
    }
}
