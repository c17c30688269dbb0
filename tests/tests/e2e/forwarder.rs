//! A TCP proxy that exposes a local registry to hosts in other namespaces. It can count bytes, pause and throttle.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Forwards connections from all local addresses to one target.
pub struct Forwarder {
    pub port: u16,
    passing: Arc<Mutex<Passing>>,
    sent: Arc<AtomicU64>,
}

#[derive(Default)]
struct Passing {
    paused: bool,
    connections: Vec<TcpStream>,
}

impl Forwarder {
    pub fn start(target: SocketAddr) -> Self {
        Self::start_with(target, None)
    }

    /// `bytes_per_second` limits the response rate of each connection.
    pub fn start_with(target: SocketAddr, bytes_per_second: Option<u32>) -> Self {
        let listener = TcpListener::bind("0.0.0.0:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let (passing, sent) = (Arc::new(Mutex::new(Passing::default())), Arc::new(AtomicU64::new(0)));
        let (shared, counted) = (Arc::clone(&passing), Arc::clone(&sent));
        std::thread::spawn(move || {
            for connection in listener.incoming().filter_map(Result::ok) {
                let Ok(other) = TcpStream::connect(target) else { continue };
                let mut passing = shared.lock().expect("no panic");
                if passing.paused {
                    continue;
                }
                let clone = |stream: &TcpStream| stream.try_clone().expect("cloned");
                let (from, to) = (clone(&connection), clone(&other));
                std::thread::spawn(move || copy(from, to, None, None));
                let (from, to, sent) = (clone(&other), clone(&connection), Arc::clone(&counted));
                std::thread::spawn(move || copy(from, to, Some(&sent), bytes_per_second));
                passing.connections.extend([connection, other]);
            }
        });
        Self { port, passing, sent }
    }

    /// Total response bytes so far.
    pub fn sent_bytes(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// While paused, open connections are dropped and new ones are closed immediately.
    pub fn pause(&self, paused: bool) {
        let mut passing = self.passing.lock().expect("no panic");
        passing.paused = paused;
        for connection in passing.connections.drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

fn copy(mut from: TcpStream, mut to: TcpStream, sent: Option<&AtomicU64>, bytes_per_second: Option<u32>) {
    let mut piece = vec![0; 64 * 1024];
    while let Ok(count @ 1..) = from.read(&mut piece) {
        if to.write_all(&piece[..count]).is_err() {
            break;
        }
        if let Some(sent) = sent {
            sent.fetch_add(count as u64, Ordering::Relaxed);
        }
        if let Some(speed) = bytes_per_second {
            std::thread::sleep(Duration::from_secs_f64(count as f64 / f64::from(speed)));
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
