//! Socket helpers for relayed connections.

use std::io;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;

/// Enables `TCP_NODELAY` and keepalive on both sides of a relayed connection.
pub fn prepare(streams: [&TcpStream; 2]) -> io::Result<()> {
    for stream in streams {
        stream.set_nodelay(true)?;
        setsockopt(stream, sockopt::KeepAlive, &true)?;
    }
    Ok(())
}

/// Closes a connection with a TCP reset, as if the port were closed.
pub fn reset(stream: TcpStream) -> io::Result<()> {
    setsockopt(&stream, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
    drop(stream);
    Ok(())
}
