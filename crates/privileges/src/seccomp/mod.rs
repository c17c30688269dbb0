//! Seccomp filters. `profile` selects the rules, `program` compiles them with the numbers from `table`, and this file
//! caches the result for the shim.

mod profile;
mod program;
#[cfg(test)]
mod program_tests;
mod table;

use std::fs;
use std::io::{self};
use std::path::{Path, PathBuf};

pub use profile::{Action, Comparison, Condition, Filter, ProfileError, Rule, default_profile, parse};
use sha2::{Digest, Sha256};
use stack_durable::Replacement;
use stack_faults::crash_point;

/// An error building a filter.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    #[error(transparent)]
    Profile(#[from] ProfileError),
    /// The program exceeds the kernel's size limit.
    #[error(
        "the seccomp profile has too many rules for one kernel filter: merge calls with the same action into fewer \
         rules, with fewer conditions"
    )]
    TooLong,
    #[error("could not save the compiled seccomp filter to {path}")]
    Keep { path: PathBuf, source: io::Error },
}

/// The cache format version. Bump it when the same rules compile differently.
const CACHE_VERSION: &str = "2";
/// The prefix of a filter file that is still being written.
const TEMPORARY_PREFIX: &str = ".filter-";

/// Removes partial files that a killed process left in `directory`.
pub fn sweep(directory: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(TEMPORARY_PREFIX.as_bytes()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the compiled filter's path in `directory`, compiling it on a cache miss.
pub fn cached(directory: &Path, filter: &Filter) -> Result<PathBuf, FilterError> {
    let key = serde_json::to_vec(filter).map_err(ProfileError::Form)?;
    // Include the format version, since a newer engine may compile the same rules better.
    let mut hash = Sha256::new();
    hash.update(CACHE_VERSION);
    hash.update(std::env::consts::ARCH);
    hash.update(key);
    let path = directory.join(format!("{}.bpf", hex::encode(hash.finalize())));
    if path.exists() {
        return Ok(path);
    }
    let program = program::compile(filter, std::env::consts::ARCH).ok_or(FilterError::TooLong)?;
    let bytes = program::bytes(&program);
    let keep = |source| FilterError::Keep { path: path.clone(), source };
    fs::create_dir_all(directory).map_err(keep)?;
    let file = Replacement::concurrent(&path, stack_durable::PRIVATE, TEMPORARY_PREFIX)
        .and_then(|file| file.with(&bytes))
        .map_err(keep)?;
    file.file().sync_all().map_err(keep)?;
    crash_point!("filter.written");
    file.rename().map_err(keep)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::capability;

    #[test]
    fn the_default_compiles_once() {
        let place = tempfile::tempdir().unwrap();
        let filter = default_profile(capability::resolve(&[], &[], false).unwrap(), std::env::consts::ARCH);
        let path = cached(place.path(), &filter).unwrap();
        let bytes = fs::read(&path).unwrap();
        assert!(bytes.len() > 800 && bytes.len().is_multiple_of(8), "{}", bytes.len());
        let made = fs::metadata(&path).unwrap().modified().unwrap();
        assert_eq!(cached(place.path(), &filter).unwrap(), path);
        assert_eq!(fs::metadata(&path).unwrap().modified().unwrap(), made);
    }

    #[test]
    fn socket_families_that_escape_the_container_are_denied() {
        let place = tempfile::tempdir().unwrap();
        let filter = default_profile(capability::resolve(&[], &[], false).unwrap(), std::env::consts::ARCH);
        let bytes = fs::read(cached(place.path(), &filter).unwrap()).unwrap();
        // A filter only applies to the thread that loads it.
        let (rejected, disguised, newer) = std::thread::spawn(move || {
            let instruction = |bytes: &[u8; 8]| libc::sock_filter {
                code: u16::from_ne_bytes([bytes[0], bytes[1]]),
                jt: bytes[2],
                jf: bytes[3],
                k: u32::from_ne_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
            };
            let mut filter: Vec<libc::sock_filter> = bytes.as_chunks::<8>().0.iter().map(instruction).collect();
            let program = libc::sock_fprog { len: filter.len().try_into().unwrap(), filter: filter.as_mut_ptr() };
            // SAFETY: the kernel copies the program, which outlives the call.
            let set = unsafe {
                libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
                    | libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program)
            };
            assert_eq!(set, 0, "{}", std::io::Error::last_os_error());
            let is_rejected = |family: &i32| {
                // SAFETY: no pointers. The descriptor is closed when the process exits.
                let socket = unsafe { libc::socket(*family, libc::SOCK_SEQPACKET, 0) };
                socket < 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EPERM)
            };
            // The kernel only uses the lower half of the argument. SAFETY: neither call takes pointers.
            let disguised =
                unsafe { libc::syscall(libc::SYS_socket, i64::from(libc::AF_ALG) | 1 << 32, libc::SOCK_SEQPACKET, 0) };
            let disguised = (disguised, std::io::Error::last_os_error().raw_os_error());
            // SAFETY: no kernel has this system call.
            let newer = unsafe { libc::syscall(4000) };
            let newer = (newer, std::io::Error::last_os_error().raw_os_error());
            ((1..=44).filter(is_rejected).collect::<Vec<i32>>(), disguised, newer)
        })
        .join()
        .unwrap();
        assert_eq!(disguised, (-1, Some(libc::EPERM)), "a number above 32 bits hides the family");
        assert_eq!(newer, (-1, Some(libc::ENOSYS)), "a program does without calls that are newer than the profile");
        assert!(rejected.contains(&libc::AF_ALG) && rejected.contains(&libc::AF_VSOCK), "{rejected:?}");
        assert!(!rejected.contains(&libc::AF_UNIX) && !rejected.contains(&(libc::AF_ALG + 1)), "{rejected:?}");
    }
}
