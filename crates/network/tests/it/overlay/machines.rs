//! Network namespaces as hosts, with test servers and clients.
#![expect(clippy::unwrap_used, reason = "only tests call these; what fails here fails the test")]

use std::fs::File;
use std::future::Future;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;

use crate::namespace;

/// Timeout for operations that should be instant.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a response that should not arrive.
const SILENCE: Duration = Duration::from_millis(700);

/// A network namespace. It is destroyed with its last socket and handle.
pub struct Machine {
    pub netns: File,
}

impl Machine {
    pub fn new() -> Self {
        Self { netns: namespace::make() }
    }

    /// Runs `work` on a thread inside the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        namespace::run(&self.netns, work)
    }

    /// Runs a future on a thread inside the namespace. The runtime is shared, so sockets and tasks outlive the call.
    pub fn wait<T: Send, F: Future<Output = T>>(&self, work: impl FnOnce() -> F + Send) -> T {
        static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
        });
        self.run(|| RUNTIME.block_on(work()))
    }

    /// Runs a command inside the namespace and asserts success.
    pub fn command(&self, program: &str, arguments: &[&str]) -> String {
        self.run(|| {
            let output = Command::new(program).args(arguments).output().unwrap();
            assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
            String::from_utf8(output.stdout).unwrap()
        })
    }

    /// Starts a dual-stack TCP and UDP server that sends its name and the client's address, and then echoes.
    pub fn serve(&self, name: &str, port: u16) {
        let any = (Ipv6Addr::UNSPECIFIED, port);
        let (listener, socket) = self.run(|| (TcpListener::bind(any).unwrap(), UdpSocket::bind(any).unwrap()));
        let tcp_name = name.to_owned();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { return };
                let name = tcp_name.clone();
                std::thread::spawn(move || {
                    let peer = stream.peer_addr()?.ip().to_canonical();
                    writeln!(stream, "{name} {peer}")?;
                    let mut reader = stream.try_clone()?;
                    io::copy(&mut reader, &mut stream)
                });
            }
        });
        let udp_name = name.to_owned();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 65536];
            while let Ok((length, peer)) = socket.recv_from(&mut buffer) {
                let mut response = format!("{udp_name} {}\n", peer.ip().to_canonical()).into_bytes();
                // Echo large payloads in full.
                response.extend(buffer.get(..length).unwrap_or_default());
                if socket.send_to(&response, peer).is_err() {
                    return;
                }
            }
        });
    }

    /// Connects and returns the server's name and the client address that it saw.
    pub fn ask(&self, address: IpAddr, port: u16) -> io::Result<(String, String)> {
        self.connect(address, port, TIMEOUT).map(|(response, _)| response)
    }

    /// Like `ask`, but also returns the open connection.
    pub fn open(&self, address: IpAddr, port: u16) -> io::Result<((String, String), TcpStream)> {
        self.connect(address, port, TIMEOUT)
    }

    /// Whether no server responds.
    pub fn is_silent(&self, address: IpAddr, port: u16) -> bool {
        self.connect(address, port, SILENCE).is_err()
    }

    fn connect(&self, address: IpAddr, port: u16, timeout: Duration) -> io::Result<((String, String), TcpStream)> {
        self.run(|| {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, port), timeout)?;
            stream.set_read_timeout(Some(timeout))?;
            let mut line = Vec::new();
            let mut byte = [0];
            while stream.read(&mut byte)? == 1 && byte != *b"\n" {
                line.push(byte[0]);
            }
            Ok((split(&String::from_utf8_lossy(&line)), stream))
        })
    }

    /// A UDP socket of this machine.
    pub fn udp(&self, family_of: IpAddr) -> UdpSocket {
        let any = if family_of.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        self.run(|| UdpSocket::bind(any)).unwrap()
    }

    /// Like `ask`, over UDP from a new socket. Sends `length` bytes, which must be echoed.
    pub fn ask_udp(&self, address: IpAddr, port: u16, length: usize) -> io::Result<(String, String)> {
        ask_udp(&self.udp(address), address, port, length)
    }
}

/// Sends a UDP request from an existing socket. Retries like any UDP client, since path MTU discovery loses the first
/// large packet.
pub fn ask_udp(socket: &UdpSocket, address: IpAddr, port: u16, length: usize) -> io::Result<(String, String)> {
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let sent: Vec<u8> = (0..=u8::MAX).cycle().take(length).collect();
    let mut buffer = vec![0; 65536];
    let until = Instant::now() + TIMEOUT;
    let received = loop {
        socket.send_to(&sent, (address, port))?;
        match socket.recv(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < until => {}
            received => break received?,
        }
    };
    let response = buffer.get(..received).unwrap_or_default();
    let end = response.iter().position(|byte| *byte == b'\n').ok_or(io::ErrorKind::InvalidData)?;
    let (head, body) = response.split_at(end);
    if body.get(1..) != Some(&sent) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "another datagram came back"));
    }
    Ok(split(&String::from_utf8_lossy(head)))
}

/// Whether an open connection still carries data both ways.
pub fn still_echoes(stream: &mut TcpStream) -> bool {
    carries(stream, 5)
}

/// Whether a connection carries `length` bytes both ways.
pub fn carries(stream: &mut TcpStream, length: usize) -> bool {
    let sent: Vec<u8> = (0..=u8::MAX).cycle().take(length).collect();
    let mut response = vec![0; length];
    let Ok(mut writer) = stream.try_clone() else { return false };
    let writing = {
        let sent = sent.clone();
        std::thread::spawn(move || writer.write_all(&sent))
    };
    let read = stream.read_exact(&mut response);
    writing.join().unwrap().is_ok() && read.is_ok() && response == sent
}

fn split(text: &str) -> (String, String) {
    let (name, peer) = text.split_once(' ').unwrap_or((text, ""));
    (name.to_owned(), peer.to_owned())
}

/// Waits until the condition holds.
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let until = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < until, "it did not come about that {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
