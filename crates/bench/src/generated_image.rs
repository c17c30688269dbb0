//! A deterministic image. Most files are small, a few are large, and the data compresses to about a third, like a typical application.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use anyhow::Result;
use serde_json::json;
use sha2::{Digest, Sha256};

#[derive(Clone, Copy, clap::Args)]
pub struct Shape {
    /// Layers of the image.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..))]
    pub layers: u64,
    /// Its files.
    #[arg(long, default_value_t = 17_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub files: u64,
    /// Their size before compression.
    #[arg(long, default_value_t = 867)]
    pub megabytes: u64,
}

const WORDS: [&str; 16] = [
    "return ", "static ", "const ", "struct ", "value", "index", "error", " = ", "(", ");\n", "{\n", "}\n", "    ",
    "if ", "length", ", ",
];

/// Seeded pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
}

/// A writer that hashes the data passing through it.
struct HashingWriter<W> {
    writer: W,
    hasher: Sha256,
    bytes: u64,
}

impl<W: Write> HashingWriter<W> {
    fn new(writer: W) -> Self {
        Self { writer, hasher: Sha256::new(), bytes: 0 }
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.writer.write(buffer)?;
        self.hasher.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

fn content(numbers: &mut Rng, size: usize) -> Vec<u8> {
    let mut content = Vec::with_capacity(size + 256);
    while content.len() < size {
        // Mix poorly compressible data (like machine code) with compressible text.
        if numbers.next().is_multiple_of(4) {
            for _ in 0..16 {
                content.extend_from_slice(&numbers.next().to_le_bytes());
            }
        } else {
            for _ in 0..64 {
                content.extend_from_slice(WORDS[(numbers.next() % 16) as usize].as_bytes());
            }
        }
    }
    content.truncate(size);
    content
}

fn finish(hasher: Sha256) -> String {
    format!("sha256:{}", hex::encode(hasher.finalize()))
}

/// Writes the blobs and `manifest.json`. Returns the name of each blob with its digest.
pub fn write(directory: &Path, &Shape { layers, files, megabytes }: &Shape) -> Result<Vec<(String, String)>> {
    fs::create_dir_all(directory)?;
    let mut blobs = Vec::new();
    let mut numbers = Rng(42);
    // Log-uniform sizes between 100 bytes and a few megabytes.
    let mut sizes: Vec<u64> = (0..files).map(|_| 100 << (numbers.next() % 15)).collect();
    let sum: u64 = sizes.iter().sum();
    for size in &mut sizes {
        *size = (*size as f64 * megabytes as f64 * 1e6 / sum as f64) as u64 + numbers.next() % 100;
    }
    let mut diff_ids = Vec::new();
    let mut descriptors = Vec::new();
    for (layer, sizes) in (1..=layers).zip(sizes.chunks(files.div_ceil(layers) as usize)) {
        let name = format!("layer{layer}.tar.gz");
        let compressed = HashingWriter::new(io::BufWriter::new(File::create(directory.join(&name))?));
        let gzip = flate2::write::GzEncoder::new(compressed, flate2::Compression::default());
        let mut archive = tar::Builder::new(HashingWriter::new(gzip));
        if layer == 1 {
            archive.append_file("busybox", &mut File::open(stack_testenv::busybox())?)?;
        }
        for (file, size) in sizes.iter().enumerate() {
            let mut header = tar::Header::new_gnu();
            header.set_size(*size);
            header.set_mode(0o644);
            header.set_mtime(1_700_000_000 + file as u64);
            let path = format!("usr/lib/package{}/{}/file{file}", file % 40, file % 7 + layer as usize * 10);
            archive.append_data(&mut header, path, content(&mut numbers, *size as usize).as_slice())?;
        }
        let plain = archive.into_inner()?;
        diff_ids.push(finish(plain.hasher));
        let compressed = plain.writer.finish()?;
        compressed.writer.into_inner()?.sync_all()?;
        let digest = finish(compressed.hasher);
        blobs.push((name, digest.clone()));
        descriptors.push(json!({
            "mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip", "size": compressed.bytes, "digest": digest
        }));
    }
    let config = serde_json::to_vec(&json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": {},
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    }))?;
    let digest = finish(Sha256::new_with_prefix(&config));
    blobs.push(("config.json".to_owned(), digest.clone()));
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.docker.distribution.manifest.v2+json",
        "config": {
            "mediaType": "application/vnd.docker.container.image.v1+json", "size": config.len(), "digest": digest
        },
        "layers": descriptors,
    });
    fs::write(directory.join("config.json"), config)?;
    fs::write(directory.join("manifest.json"), serde_json::to_vec(&manifest)?)?;
    Ok(blobs)
}
