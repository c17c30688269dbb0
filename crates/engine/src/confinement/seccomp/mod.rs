//! System call filters. `profile` decides, `program` compiles with the numbers of `table`, and this file stores the result for
//! the shim.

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

/// Why a filter could not be made.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// The profile.
    #[error(transparent)]
    Profile(#[from] ProfileError),
    /// The kernel would not take it.
    #[error(
        "the seccomp profile has more rules than a kernel takes in one filter: put calls with the same action into fewer rules, with fewer conditions"
    )]
    TooLong,
    /// The compiled filter could not be kept.
    #[error("could not keep the compiled seccomp filter at {path}")]
    Keep {
        /// Its path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// Changes with what is made of the same rules.
const FORM: &str = "2";
/// How a filter's file is called until it is whole.
const UNNAMED: &str = ".filter-";

/// Takes away what a process that was killed had begun to write below `directory`.
///
/// # Errors
/// When something of it cannot be removed.
pub fn sweep(directory: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(UNNAMED.as_bytes()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// The compiled filter's file below `directory`, compiled first if it is not there.
///
/// # Errors
/// When it cannot be compiled or written.
pub fn cached(directory: &Path, filter: &Filter) -> Result<PathBuf, FilterError> {
    let key = serde_json::to_vec(filter).map_err(ProfileError::Form)?;
    // A newer engine may compile the same rules to something better.
    let mut hash = Sha256::new();
    hash.update(FORM);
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
    let file = Replacement::concurrent(&path, stack_durable::PRIVATE, UNNAMED)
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
    use crate::confinement::capability;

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
    fn sockets_that_reach_beyond_the_container_are_refused() {
        let place = tempfile::tempdir().unwrap();
        let filter = default_profile(capability::resolve(&[], &[], false).unwrap(), std::env::consts::ARCH);
        let bytes = fs::read(cached(place.path(), &filter).unwrap()).unwrap();
        // A filter is for the thread that asks for it, and ends with it.
        let (refused, disguised, newer) = std::thread::spawn(move || {
            let instruction = |bytes: &[u8]| libc::sock_filter {
                code: u16::from_ne_bytes([bytes[0], bytes[1]]),
                jt: bytes[2],
                jf: bytes[3],
                k: u32::from_ne_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
            };
            let mut filter: Vec<libc::sock_filter> = bytes.chunks_exact(8).map(instruction).collect();
            let program = libc::sock_fprog { len: filter.len().try_into().unwrap(), filter: filter.as_mut_ptr() };
            // SAFETY: the kernel copies the program, which is there until the call returns.
            let set = unsafe {
                libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
                    | libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program)
            };
            assert_eq!(set, 0, "{}", std::io::Error::last_os_error());
            let is_refused = |family: &i32| {
                // SAFETY: it takes numbers alone. The descriptor is closed with the process.
                let socket = unsafe { libc::socket(*family, libc::SOCK_SEQPACKET, 0) };
                socket < 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EPERM)
            };
            // The kernel takes the lower half of the argument alone.
            // SAFETY: both take numbers alone.
            let disguised =
                unsafe { libc::syscall(libc::SYS_socket, i64::from(libc::AF_ALG) | 1 << 32, libc::SOCK_SEQPACKET, 0) };
            let disguised = (disguised, std::io::Error::last_os_error().raw_os_error());
            // SAFETY: no kernel has such a call.
            let newer = unsafe { libc::syscall(4000) };
            let newer = (newer, std::io::Error::last_os_error().raw_os_error());
            ((1..=44).filter(is_refused).collect::<Vec<i32>>(), disguised, newer)
        })
        .join()
        .unwrap();
        assert_eq!(disguised, (-1, Some(libc::EPERM)), "a number above 32 bits hides the family");
        assert_eq!(newer, (-1, Some(libc::ENOSYS)), "a program does without calls that are newer than the profile");
        assert!(refused.contains(&libc::AF_ALG) && refused.contains(&libc::AF_VSOCK), "{refused:?}");
        assert!(!refused.contains(&libc::AF_UNIX) && !refused.contains(&(libc::AF_ALG + 1)), "{refused:?}");
    }
}
