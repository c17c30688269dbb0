//! Reads the programs of a release from its tarball or from a directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use stack_model::Hasher;
use stack_model::upgrade::{PROGRAMS, ProgramFile, Programs};

use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::remote::architecture_of;
use crate::temporary::Temporary;

const CHECKSUMS: &str = "SHA256SUMS";

pub struct Release {
    /// It has the programs.
    pub directory: PathBuf,
    pub programs: Programs,
    _unpacked: Option<Temporary>,
}

/// By the architecture, as nodes name it.
pub type Releases = BTreeMap<String, Release>;

pub fn read_all(paths: &[PathBuf]) -> Result<Releases, Failure> {
    let mut releases = Releases::new();
    for path in paths {
        let unusable = |reason: String| Failure::new(ExitCode::Failed, format!("{}: {reason}", path.display()));
        let (architecture, release) = read(path).map_err(|error| unusable(error.to_string()))?;
        if releases.insert(architecture.to_owned(), release).is_some() {
            return Err(unusable(format!("it is the second release for {architecture}")));
        }
    }
    Ok(releases)
}

fn read(path: &Path) -> io::Result<(&'static str, Release)> {
    let (directory, unpacked) = if path.metadata()?.is_dir() {
        (Some(path.join("bin")).filter(|bin| bin.is_dir()).unwrap_or_else(|| path.to_owned()), None)
    } else {
        verify(path)?;
        let unpacked = Temporary::directory()?;
        unpack(path, unpacked.path()).map_err(|error| io::Error::other(format!("cannot unpack it: {error}")))?;
        (unpacked.path().to_owned(), Some(unpacked))
    };
    let (mut files, mut architectures) = (BTreeMap::new(), Vec::new());
    for name in PROGRAMS {
        let program = directory.join(name);
        if !program.is_file() {
            return Err(io::Error::other(format!(
                "it has no {name}: expected the tarball of a release, or its directory"
            )));
        }
        architectures.push(match architecture_of(&program) {
            Ok(Some("x86_64")) => "amd64",
            Ok(Some("aarch64")) => "arm64",
            Err(error) => return Err(io::Error::other(format!("cannot read {name}: {error}"))),
            Ok(_) => return Err(io::Error::other(format!("{name} is no program for x86_64 or aarch64"))),
        });
        files.insert(name.to_owned(), describe(&program)?);
    }
    architectures.dedup();
    let [architecture] = architectures[..] else {
        return Err(io::Error::other("its programs are for different architectures"));
    };
    Ok((architecture, Release { directory, programs: Programs { files }, _unpacked: unpacked }))
}

fn describe(path: &Path) -> io::Result<ProgramFile> {
    let mut hasher = Hasher::new();
    let bytes = io::copy(&mut BufReader::with_capacity(1 << 18, File::open(path)?), &mut hasher)?;
    Ok(ProgramFile { digest: hasher.finish(), bytes })
}

/// Compares a tarball with the list of digests that is published beside it.
fn verify(tarball: &Path) -> io::Result<()> {
    let list = match fs::read_to_string(tarball.with_file_name(CHECKSUMS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            output::warning(&format!("there is no {CHECKSUMS} beside {}, so it is not verified", tarball.display()));
            return Ok(());
        }
        list => list?,
    };
    let name = tarball.file_name().unwrap_or_default().to_string_lossy();
    let listed =
        listed_digest(&list, &name).ok_or_else(|| io::Error::other(format!("{CHECKSUMS} does not list it")))?;
    let found = describe(tarball)?.digest;
    if found.hex().eq_ignore_ascii_case(listed) {
        return Ok(());
    }
    Err(io::Error::other(format!("its digest is {}, but {CHECKSUMS} has {listed}. Download it again", found.hex())))
}

/// Pure. `list` is the output of `sha256sum`.
fn listed_digest<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = list.lines().filter_map(|line| line.split_once(' '));
    lines
        .find(|(_, file)| file.trim_start_matches([' ', '*']).trim_start_matches("./") == name)
        .map(|(digest, _)| digest)
}

/// Takes only the programs in `bin`, and uses no path of the archive.
fn unpack(tarball: &Path, directory: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(flate2::read::MultiGzDecoder::new(File::open(tarball)?));
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let name = PROGRAMS.iter().find(|name| path.ends_with(Path::new("bin").join(name)));
        if let Some(name) = name.filter(|_| entry.header().entry_type().is_file()) {
            io::copy(&mut BufReader::with_capacity(1 << 18, &mut entry), &mut File::create_new(directory.join(name))?)?;
        }
    }
    // The checksum of gzip follows the end of the archive.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tarball(directory: &Path, machine: u8, names: &[&str]) -> PathBuf {
        let path = directory.join(format!("stack-{machine}.tar.gz"));
        let packed = flate2::write::GzEncoder::new(File::create(&path).unwrap(), flate2::Compression::fast());
        let (mut archive, mut header) = (tar::Builder::new(packed), tar::Header::new_gnu());
        let program = [&b"\x7fELF"[..], &[0; 14], &[machine], &[0; 45]].concat();
        for name in names {
            header.set_size(program.len() as u64);
            archive.append_data(&mut header, format!("stack-0.4.0/bin/{name}"), &program[..]).unwrap();
        }
        archive.into_inner().unwrap().finish().unwrap();
        path
    }

    fn rejection(paths: &[&PathBuf]) -> String {
        read_all(&paths.iter().copied().cloned().collect::<Vec<_>>()).err().unwrap().message
    }

    #[test]
    fn each_architecture_has_one_complete_release() {
        let place = tempfile::tempdir().unwrap();
        let both = [62, 183].map(|machine| tarball(place.path(), machine, &PROGRAMS));
        assert_eq!(read_all(&both).unwrap().keys().collect::<Vec<_>>(), ["amd64", "arm64"]);
        assert!(rejection(&[&both[0], &both[0]]).contains("second release for amd64"));
        assert!(rejection(&[&tarball(place.path(), 62, &PROGRAMS[..4])]).contains("no stack-proxy"));
        assert!(rejection(&[&tarball(place.path(), 3, &PROGRAMS)]).contains("no program for"));
    }

    #[test]
    fn a_damaged_tarball_is_rejected() {
        let place = tempfile::tempdir().unwrap();
        let (path, list) = (tarball(place.path(), 62, &PROGRAMS), place.path().join(CHECKSUMS));
        fs::write(&list, format!("{}  stack-62.tar.gz\n", describe(&path).unwrap().digest.hex())).unwrap();
        assert!(read(&path).is_ok());
        let mut bytes = fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(rejection(&[&path]).contains("Download it again"));
        fs::write(&list, "").unwrap();
        assert!(rejection(&[&path]).contains("does not list it"));
        fs::remove_file(list).unwrap();
        assert!(rejection(&[&path]).contains("cannot unpack it"));
    }
}
