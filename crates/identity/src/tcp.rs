//! What kernels know about a path. They answer and measure in interrupts, so no busy or stopped process distorts that.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use stack_api::reach::Reach;
use tokio::net::TcpStream;

/// The most that Linux permits. The protocol on a connection decides when it ends.
const KEEPALIVE_PROBES: u32 = 127;

/// With the headers of IPv6 and TCP it makes 1,200 bytes, the smallest path MTU that networks follow.
const MAX_SEGMENT: u32 = 1140;

/// Limits the segments of a listener's connections, in both directions. On a path that drops large packets without ICMP, TLS
/// handshakes would hang, and with them heartbeats.
pub fn limit_segments(listener: &impl AsFd) -> io::Result<()> {
    Ok(setsockopt(listener, sockopt::TcpMaxSeg, &MAX_SEGMENT)?)
}

/// Opens a connection and closes it.
pub async fn reach(address: SocketAddr, timeout: Duration) -> Reach {
    match tokio::time::timeout(timeout, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Reach::Accepted,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Reach::Refused,
        Ok(Err(_)) | Err(_) => Reach::Silent,
    }
}

/// The round trip of a handshake.
pub async fn round_trip(address: SocketAddr, timeout: Duration) -> Option<Duration> {
    let stream = tokio::time::timeout(timeout, TcpStream::connect(address)).await.ok()?.ok()?;
    // Zero means that there is no sample, after a retransmission.
    Some(Duration::from_micros(info(&stream).ok()?.tcpi_rtt.into())).filter(|time| !time.is_zero())
}

/// Makes the kernel ask its peer for an acknowledgement in each idle second.
///
/// # Errors
/// Fails if this is no TCP socket.
pub fn start_keepalives(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::TcpKeepCount, &KEEPALIVE_PROBES)?;
    setsockopt(socket, sockopt::TcpKeepInterval, &1)?;
    setsockopt(socket, sockopt::KeepAlive, &true)?;
    // Last, because only then it counts the time that the connection has been idle already.
    Ok(setsockopt(socket, sockopt::TcpKeepIdle, &1)?)
}

/// The time since the peer's kernel has sent data or an acknowledgement.
///
/// # Errors
/// Fails if this is no TCP socket.
pub fn silence(socket: &impl AsFd) -> io::Result<Duration> {
    info(socket).map(|info| Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into()))
}

fn info(socket: &impl AsFd) -> io::Result<libc::tcp_info> {
    // SAFETY: all fields are integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).map_err(io::Error::other)?;
    let (socket, buffer) = (socket.as_fd().as_raw_fd(), (&raw mut info).cast());
    // SAFETY: the descriptor is open, and the kernel writes at most `length` bytes.
    let result = unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(info) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_kernel_answers_for_a_process_that_does_not() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(reach(address, TIMEOUT).await, Reach::Accepted);
        assert!(round_trip(address, TIMEOUT).await.is_some());

        let idle = TcpStream::connect(address).await.unwrap();
        let becomes = async |is_wanted: fn(Duration) -> bool| {
            while !is_wanted(silence(&idle).unwrap()) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, becomes(|silence| silence > Duration::from_millis(1200))).await.unwrap();
        start_keepalives(&idle).unwrap();
        tokio::time::timeout(TIMEOUT, becomes(|silence| silence < Duration::from_secs(1))).await.unwrap();

        drop(listener);
        assert_eq!(reach(address, TIMEOUT).await, Reach::Refused);
    }
}
