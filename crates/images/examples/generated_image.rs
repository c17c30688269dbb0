//! Generates a deterministic image for benchmarks: `generated_image DIRECTORY [LAYERS FILES MEGABYTES]`.
//!
//! Writes `layer1.tar.gz` and so on, `config.json` and `manifest.json`, and prints each name with its digest. Most
//! files are small, a few are large, and the data compresses to about a third, like a typical application image.
#![allow(clippy::print_stdout, reason = "its output is read by a script")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use serde_json::json;
use stack_oci::{Digest, Hasher};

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
    hasher: Hasher,
    bytes: u64,
}

impl<W: Write> HashingWriter<W> {
    fn new(writer: W) -> Self {
        Self { writer, hasher: Hasher::new(), bytes: 0 }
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

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let directory = PathBuf::from(arguments.next().ok_or("usage: generated_image DIRECTORY [LAYERS FILES MEGABYTES]")?);
    let mut number = |default: u64| arguments.next().map_or(Ok(default), |text| text.parse());
    let (layers, files, megabytes) = (number(8)?, number(17_000)?, number(867)?);
    fs::create_dir_all(&directory)?;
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
        for (file, size) in sizes.iter().enumerate() {
            let mut header = tar::Header::new_gnu();
            header.set_size(*size);
            header.set_mode(0o644);
            header.set_mtime(1_700_000_000 + file as u64);
            let path = format!("usr/lib/package{}/{}/file{file}", file % 40, file % 7 + layer as usize * 10);
            archive.append_data(&mut header, path, content(&mut numbers, *size as usize).as_slice())?;
        }
        let plain = archive.into_inner()?;
        diff_ids.push(plain.hasher.finish().to_string());
        let compressed = plain.writer.finish()?;
        compressed.writer.into_inner()?.sync_all()?;
        let digest = compressed.hasher.finish().to_string();
        println!("{name} {digest}");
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
    let digest = Digest::of(&config).to_string();
    println!("config.json {digest}");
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
    Ok(())
}
