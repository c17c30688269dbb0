//! A slow link between two namespaces that also records its frames. Many kernels have no netem.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, setns};

/// In each direction, so a round trip takes 80 ms and up to 10 more.
const DELAY: Duration = Duration::from_millis(40);
const MAX_JITTER_MICROSECONDS: u64 = 5_000;
const LOSS_PERCENT: u64 = 1;

pub struct Line {
    stop: Arc<AtomicBool>,
    frames: Arc<Mutex<Vec<Vec<u8>>>>,
}

/// Moves the calling thread.
pub fn enter(namespace: &str) {
    setns(File::open(format!("/run/netns/{namespace}")).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
}

/// Creates a TAP device, which lasts as long as the file.
fn tap((namespace, name): (&str, &str)) -> Arc<File> {
    let make = || {
        enter(namespace);
        let device = File::options().read(true).write(true).open("/dev/net/tun").unwrap();
        // SAFETY: all fields are plain data for which zero is valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        request
            .ifr_name
            .iter_mut()
            .zip(name.bytes())
            .for_each(|(place, byte)| *place = libc::c_char::from_ne_bytes([byte]));
        request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI).try_into().unwrap();
        // SAFETY: the request outlives the call.
        assert_eq!(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw const request) }, 0);
        device
    };
    Arc::new(std::thread::scope(|scope| scope.spawn(make).join().unwrap()))
}

impl Line {
    /// Each end is a namespace and the name of a new interface in it.
    pub fn between(one: (&str, &str), other: (&str, &str)) -> Self {
        let (line, one, other) = (Self { stop: Arc::default(), frames: Arc::default() }, tap(one), tap(other));
        line.carry(Arc::clone(&one), Arc::clone(&other), 1);
        line.carry(other, one, 2);
        line
    }

    fn carry(&self, from: Arc<File>, to: Arc<File>, mut random: u64) {
        let (stop, frames) = (Arc::clone(&self.stop), Arc::clone(&self.frames));
        let (queue, queued) = mpsc::channel::<(Instant, Vec<u8>)>();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 65_536];
            while !stop.load(Ordering::Relaxed) {
                if poll(&mut [PollFd::new(from.as_fd(), PollFlags::POLLIN)], 100_u8) != Ok(1) {
                    continue;
                }
                let Ok(length) = from.as_ref().read(&mut buffer) else { return };
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                frames.lock().unwrap().push(buffer[..length].to_vec());
                if (random >> 33) % 100 >= LOSS_PERCENT {
                    let jitter = Duration::from_micros((random >> 44) % MAX_JITTER_MICROSECONDS);
                    queue.send((Instant::now() + DELAY + jitter, buffer[..length].to_vec())).unwrap();
                }
            }
        });
        std::thread::spawn(move || {
            for (due, frame) in queued {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                // The interface may be down.
                let _ = to.as_ref().write(&frame);
            }
        });
    }

    pub fn has_carried(&self, text: &str) -> bool {
        self.frames.lock().unwrap().iter().any(|frame| frame.windows(text.len()).any(|part| part == text.as_bytes()))
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
