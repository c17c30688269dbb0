//! A proxy from a test's network namespace to the machine's. Its threads run in the latter.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{Sender, channel};
use std::thread;

/// Serves the listeners sent to it. Call it before the test leaves the machine's network namespace.
pub fn open() -> Sender<TcpListener> {
    let (sender, receiver) = channel::<TcpListener>();
    thread::spawn(move || {
        for listener in receiver {
            thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    // On failure, the client just sees its connection close.
                    thread::spawn(move || relay(client).ok());
                }
            });
        }
    });
    sender
}

fn relay(mut client: TcpStream) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        client.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let (first, headers) = head.split_once("\r\n").unwrap_or_default();
    let mut words = first.split(' ');
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let server = if method == "CONNECT" {
        let server = TcpStream::connect(target)?;
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        server
    } else {
        let rest = target.strip_prefix("http://").unwrap_or(target);
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let place = if host.contains(':') { host.to_owned() } else { format!("{host}:80") };
        let mut server = TcpStream::connect(place)?;
        // Allow one request per connection, so that each is routed to its own server.
        let headers: String = headers.split_inclusive("\r\n").filter(|line| !line.starts_with("Connection:")).collect();
        write!(server, "{method} /{path} HTTP/1.1\r\nConnection: close\r\n{headers}")?;
        server
    };
    let (mut from_client, mut to_server) = (client.try_clone()?, server.try_clone()?);
    thread::spawn(move || {
        let _ = io::copy(&mut from_client, &mut to_server);
        let _ = to_server.shutdown(Shutdown::Write);
    });
    let (mut from_server, mut to_client) = (server, client);
    io::copy(&mut from_server, &mut to_client)?;
    to_client.shutdown(Shutdown::Both)
}
