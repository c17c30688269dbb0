//! Crash points: positions between two steps at which tests kill the process, like `kill -9`. `tests/tests/crashes`
//! finds their names in the sources, and fails if one is not covered.
//!
//! Release builds ignore [`crash_point!`]. Other builds use files in the directory `STACK_CRASH_POINTS`:
//!
//! | file | effect |
//! |---|---|
//! | `reached` | gets a line for each point reached |
//! | `armed` | `start.spawned 1`: the process kills itself the first time it reaches this point |
//! | `held` | the same format: the process writes `holding` and waits until `held` is removed, while the test kills another process |
//! | `panic.NAME` | `panic_point!` of that name removes the file and panics |
//! | `off.NAME` | [`is_switched_off`] is true for that name |

/// Marks a place at which tests can cause a panic.
#[macro_export]
macro_rules! panic_point {
    ($name:expr) => {
        #[cfg(debug_assertions)]
        $crate::panic_if_armed($name);
    };
}

/// Marks the point right after a step that changes this host's state.
#[macro_export]
macro_rules! crash_point {
    ($name:literal) => {
        #[cfg(debug_assertions)]
        $crate::reached($name);
    };
}

/// Whether a test has switched a safeguard off, to show that it fails without it. Never in a release build.
#[must_use]
pub fn is_switched_off(_name: &str) -> bool {
    #[cfg(debug_assertions)]
    return debug::CONTROL_DIRECTORY.as_deref().is_some_and(|place| place.join(format!("off.{_name}")).exists());
    #[cfg(not(debug_assertions))]
    false
}

#[cfg(debug_assertions)]
pub use debug::{panic_if_armed, reached};

#[cfg(debug_assertions)]
mod debug {
    use std::fs;
    use std::io::Write as _;
    use std::path::{Path, PathBuf};
    use std::sync::{LazyLock, Mutex, PoisonError};
    use std::time::{Duration, Instant};

    /// The directory with the test's control files. Unset in production.
    pub(super) static CONTROL_DIRECTORY: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os("STACK_CRASH_POINTS").map(PathBuf::from));

    /// A control file's content, and how often its crash point has been reached since.
    type HitCounter = Mutex<(String, u32)>;

    static ARMED: HitCounter = Mutex::new((String::new(), 0));
    static HELD: HitCounter = Mutex::new((String::new(), 0));

    /// Maximum time that a test may hold this process.
    const MAX_HOLD: Duration = Duration::from_secs(60);

    /// The implementation of [`crash_point!`](crate::crash_point).
    pub fn reached(name: &str) {
        if let Some(place) = CONTROL_DIRECTORY.as_deref() {
            note(place, name);
            if is_triggered(place, "held", &HELD, name) {
                hold(place, name);
            }
            if is_triggered(place, "armed", &ARMED, name) {
                // No thread of this process runs after this.
                let _ = nix::sys::signal::kill(nix::unistd::Pid::this(), nix::sys::signal::Signal::SIGKILL);
                loop {
                    std::thread::park();
                }
            }
        }
    }

    /// The implementation of [`panic_point!`](crate::panic_point).
    ///
    /// # Panics
    /// If a test has asked for that.
    pub fn panic_if_armed(name: &str) {
        let is_armed = |place: &Path| fs::remove_file(place.join(format!("panic.{name}"))).is_ok();
        assert!(!CONTROL_DIRECTORY.as_deref().is_some_and(is_armed), "injected by a test");
    }

    fn note(place: &Path, name: &str) {
        if let Ok(mut file) = fs::OpenOptions::new().append(true).open(place.join("reached")) {
            let _ = file.write_all(format!("{name}\n").as_bytes());
        }
    }

    fn hold(place: &Path, name: &str) {
        let until = Instant::now() + MAX_HOLD;
        let reported = fs::write(place.join("holding"), name);
        while reported.is_ok() && place.join("held").exists() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn is_triggered(place: &Path, file: &str, meant: &HitCounter, name: &str) -> bool {
        let text = fs::read_to_string(place.join(file)).unwrap_or_default();
        let mut armed = meant.lock().unwrap_or_else(PoisonError::into_inner);
        if armed.0 != text {
            *armed = (text, 0);
        }
        let mut words = armed.0.split_whitespace();
        if words.next() != Some(name) {
            return false;
        }
        let times = words.next().and_then(|count| count.parse().ok()).unwrap_or(1);
        armed.1 += 1;
        armed.1 == times
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn armed_point_triggers_on_the_nth_hit() {
            let place = tempfile::tempdir().unwrap();
            note(place.path(), "a.b");
            assert!(!place.path().join("reached").exists(), "nobody asked");
            fs::write(place.path().join("reached"), "").unwrap();
            note(place.path(), "a.b");
            assert_eq!(fs::read_to_string(place.path().join("reached")).unwrap(), "a.b\n");
            assert!(!is_triggered(place.path(), "armed", &ARMED, "a.b"));
            fs::write(place.path().join("armed"), "a.b 2").unwrap();
            assert!(!is_triggered(place.path(), "armed", &ARMED, "a.c"));
            assert_eq!(
                [
                    is_triggered(place.path(), "armed", &ARMED, "a.b"),
                    is_triggered(place.path(), "armed", &ARMED, "a.b")
                ],
                [false, true]
            );
            fs::write(place.path().join("armed"), "a.b 1").unwrap();
            assert!(is_triggered(place.path(), "armed", &ARMED, "a.b"));
        }
    }
}
