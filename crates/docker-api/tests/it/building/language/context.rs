//! The build context for the table tests.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

/// An archive with one directory and its file.
fn archive(name: &str) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_uid(3);
    header.set_gid(4);
    header.set_mtime(981_173_106);
    header.set_entry_type(tar::EntryType::Directory);
    header.set_mode(0o755);
    header.set_size(0);
    archive.append_data(&mut header, format!("{name}/"), std::io::empty()).unwrap();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o640);
    header.set_size(7);
    archive.append_data(&mut header, format!("{name}/y"), &b"packed\n"[..]).unwrap();
    archive.into_inner().unwrap()
}

pub fn make(directory: &Path) {
    let write = |path: &str, content: &[u8], mode| {
        let path = directory.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    };
    for (path, text) in [("a.txt", "a\n"), ("b.txt", "b\n"), ("with space.txt", "s\n"), ("[x].txt", "x\n")] {
        write(path, text.as_bytes(), 0o644);
    }
    write("dir/c.md", b"c\n", 0o644);
    write("dir/more/e.txt", b"e\n", 0o644);
    write("dir/run.sh", b"#!/bin/sh\n", 0o755);
    write("setuid", b"s\n", 0o4755);
    write("text.tar", b"text\n", 0o644);
    fs::create_dir(directory.join("empty")).unwrap();
    for (target, link) in [("a.txt", "link"), ("../a.txt", "dir/link"), ("dir", "dirlink")] {
        symlink(target, directory.join(link)).unwrap();
    }
    let gzip = |content: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    };
    write("plain.tar", &archive("x"), 0o644);
    write("named.txt", &archive("gz"), 0o644);
    write("archives/plain.tar", &archive("x"), 0o644);
    write("gz.tar.gz", &gzip(&archive("gz")), 0o644);
    write("one.gz", &gzip(b"one\n"), 0o644);
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzip2.write_all(&archive("bz")).unwrap();
    write("bz.tar.bz2", &bzip2.finish().unwrap(), 0o644);
    let mut xz = lzma_rust2::XzWriter::new(Vec::new(), lzma_rust2::XzOptions::with_preset(1)).unwrap();
    xz.write_all(&archive("xz")).unwrap();
    write("xz.tar.xz", &xz.finish().unwrap(), 0o644);
    write("zst.tar.zst", &zstd(&archive("zst")), 0o644);
}

/// A single-segment zstd frame with uncompressed blocks.
fn zstd(content: &[u8]) -> Vec<u8> {
    let size = u32::try_from(content.len()).unwrap();
    let mut frame = vec![0x28, 0xB5, 0x2F, 0xFD, 0xA0];
    frame.extend(size.to_le_bytes());
    let blocks = content.chunks(100 << 10);
    let last = blocks.len() - 1;
    for (index, block) in blocks.enumerate() {
        let header = u32::try_from(block.len()).unwrap() << 3 | u32::from(index == last);
        frame.extend(&header.to_le_bytes()[..3]);
        frame.extend(block);
    }
    frame
}
