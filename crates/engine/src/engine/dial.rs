//! Connects to ports from inside a container's network namespace, as its own processes would.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use tokio::net::{TcpSocket, TcpStream};

use super::Networking;
use crate::container::{ContainerId, ContainerState, DialError};

/// Connect timeout, after which the container's next address is tried.
const CONNECT: Duration = Duration::from_secs(5);

impl Networking<'_> {
    /// Connects to a container's port, published or not: on its loopback first, then on its other addresses.
    ///
    /// # Errors
    /// Fails if it is not running or nothing listens on the port.
    pub async fn dial(self, id: &ContainerId, port: u16) -> Result<TcpStream, DialError> {
        let container = self.engine.inspect(id).ok_or_else(|| DialError::NotRunning { id: id.clone() })?;
        let ContainerState::Running { pid, .. } = container.state else {
            return Err(DialError::NotRunning { id: id.clone() });
        };
        let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
        let mut last = io::Error::from(io::ErrorKind::ConnectionRefused);
        for address in loopback.into_iter().chain(container.addresses) {
            let opened = stack_spawn::spawn_blocking(move || socket(pid, address)).await;
            let socket = match opened.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(socket) => socket,
                // The container has exited.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(DialError::NotRunning { id: id.clone() });
                }
                Err(source) => return Err(DialError::Namespace { id: id.clone(), source }),
            };
            match tokio::time::timeout(CONNECT, socket.connect(SocketAddr::new(address, port))).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last = error,
                Err(_elapsed) => last = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(DialError::Refused { id: id.clone(), port, source: last })
    }
}

/// Creates a socket in the network namespace of `pid`. It stays in that namespace on any thread.
fn socket(pid: i32, address: IpAddr) -> io::Result<TcpSocket> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    let open = move || {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
    };
    // Use a throwaway thread, so that no other work runs in that namespace.
    let thread = std::thread::Builder::new().name("in-container-net".to_owned()).spawn(open)?;
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread in the network namespace panicked")))
}
