//! Compresses rotated log files on a separate thread, so that the container does not block.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use flate2::Compression;
use flate2::write::GzEncoder;
use stack_shim::log_record::{compressed_name, file_name};

use crate::log_files::numbers;

/// Runs at most one compression thread.
#[derive(Default)]
pub struct Compressor {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Compressor {
    /// Starts compressing the files before `number`. If a compression is already running, the next call catches up.
    pub fn compress_before(&mut self, directory: &Path, number: u64) {
        if self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let (directory, stop) = (directory.to_owned(), Arc::clone(&self.stop));
        let work = std::thread::Builder::new().name("stack-shim-gz".to_owned()).stack_size(256 * 1024);
        // Ignore failures: uncompressed files stay readable, and the file count bounds their disk usage.
        self.thread = work.spawn(move || drop(compress_all(&directory, number, &stop))).ok();
    }

    /// Cancels a running compression.
    pub fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The thread cannot have panicked, since that would have aborted the process.
            let _ = thread.join();
        }
    }
}

fn partial(directory: &Path, number: u64) -> PathBuf {
    directory.join(compressed_name(number)).with_extension("gz.partial")
}

/// Removes partial files left by an interrupted compression.
fn remove_partial_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "partial") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn compress_all(directory: &Path, before: u64, stop: &AtomicBool) -> io::Result<()> {
    remove_partial_files(directory)?;
    for number in numbers(directory)?.into_iter().filter(|&number| number < before) {
        let (plain, compressed) = (directory.join(file_name(number)), directory.join(compressed_name(number)));
        if !plain.exists() {
            continue;
        }
        // The compressed file only appears once it is complete. If both exist, a previous run stopped before removing
        // the plain one.
        if !compressed.exists() {
            let partial = partial(directory, number);
            let made = compress(&plain, &partial, stop).and_then(|whole| match whole {
                true => fs::rename(&partial, &compressed).map(|()| true),
                false => fs::remove_file(&partial).map(|()| false),
            });
            match made {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(error) => {
                    // The likely cause is a full disk, so free the space.
                    let _ = fs::remove_file(&partial);
                    return Err(error);
                }
            }
        }
        // Do this even when cancelled, or both copies would remain.
        match fs::remove_file(&plain) {
            // The file was rotated out meanwhile, so remove the compressed copy too.
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::remove_file(&compressed).or_else(absent)?,
            done => done?,
        }
        if stop.load(Ordering::Relaxed) {
            return Ok(());
        }
    }
    Ok(())
}

fn absent(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

/// Returns false if cancelled.
fn compress(from: &Path, to: &Path, stop: &AtomicBool) -> io::Result<bool> {
    let mut from = File::open(from)?;
    let mut to = GzEncoder::new(File::create(to)?, Compression::fast());
    let mut buffer = vec![0; 64 * 1024];
    loop {
        if stop.load(Ordering::Relaxed) {
            return Ok(false);
        }
        match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => to.write_all(&buffer[..length])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    to.finish()?.sync_data()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut all: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        all.sort();
        all
    }

    #[test]
    fn rotated_files_are_compressed_and_leftovers_are_removed() {
        let place = tempfile::tempdir().unwrap();
        let path = |name: &str| place.path().join(name);
        for number in 1..=4 {
            fs::write(path(&file_name(number)), format!("what is in {number}").repeat(1000)).unwrap();
        }
        // Simulate one crash before the plain file was removed, and one during compression.
        compress(&path(&file_name(1)), &path(&compressed_name(1)), &AtomicBool::new(false)).unwrap();
        fs::write(partial(place.path(), 2), "half").unwrap();
        fs::write(partial(place.path(), 0), "of a file that is gone").unwrap();
        compress_all(place.path(), 4, &AtomicBool::new(false)).unwrap();
        let expected = ["0000000001.log.gz", "0000000002.log.gz", "0000000003.log.gz", "0000000004.log"];
        assert_eq!(names(place.path()), expected);
        for number in 1..=3 {
            let mut text = String::new();
            let file = File::open(path(&compressed_name(number))).unwrap();
            GzDecoder::new(file).read_to_string(&mut text).unwrap();
            assert_eq!(text, format!("what is in {number}").repeat(1000));
        }
    }

    #[test]
    fn cancelled_compression_leaves_the_file_unchanged() {
        let place = tempfile::tempdir().unwrap();
        fs::write(place.path().join(file_name(1)), "kept").unwrap();
        compress_all(place.path(), 2, &AtomicBool::new(true)).unwrap();
        assert_eq!(names(place.path()), ["0000000001.log"]);
        // An already complete compressed file still replaces the plain one.
        fs::write(place.path().join(compressed_name(1)), "whole").unwrap();
        compress_all(place.path(), 2, &AtomicBool::new(true)).unwrap();
        assert_eq!(names(place.path()), ["0000000001.log.gz"]);
    }
}
