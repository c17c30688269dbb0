//! Sends datagrams of one size to one peer with one pass through the kernel (UDP GSO).

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;

use gotatun::packet::Packet;
use gotatun::udp::socket::{UdpSocket, UdpSocketFactory};
use gotatun::udp::{UdpSend, UdpTransportFactory, UdpTransportFactoryParams};
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use tokio::io::Interest;

use crate::segments::run_length;

/// Send and receive buffer size of the socket, in bytes. Sized for simultaneous bursts from several hosts.
const BUFFER: usize = 4 * 1024 * 1024;
const MAX_BATCH: usize = 256;

pub struct Factory;

impl UdpTransportFactory for Factory {
    type Send = Sender;
    type Recv = UdpSocket;

    async fn bind(&mut self, params: &UdpTransportFactoryParams) -> io::Result<(Sender, UdpSocket)> {
        let mut factory = UdpSocketFactory { recv_buffer_size: Some(BUFFER), send_buffer_size: Some(BUFFER) };
        let (sender, receiver) = factory.bind(params).await?;
        Ok((Sender(sender), receiver))
    }
}

#[derive(Clone)]
pub struct Sender(UdpSocket);

impl Sender {
    async fn send_segmented(&self, run: &[(Packet, SocketAddr)]) -> io::Result<()> {
        let Some((first, to)) = run.first() else { return Ok(()) };
        let (size, to) = (u16::try_from(first.len()).map_err(io::Error::other)?, SockaddrStorage::from(*to));
        let (socket, parts) = (self.0.socket(), run.iter().map(|(packet, _)| IoSlice::new(packet)).collect::<Vec<_>>());
        let send = || {
            let segments = [ControlMessage::UdpGsoSegments(&size)];
            Ok(sendmsg(socket.as_raw_fd(), &parts, &segments, MsgFlags::MSG_DONTWAIT, Some(&to))?)
        };
        socket.async_io(Interest::WRITABLE, send).await.map(drop)
    }
}

impl UdpSend for Sender {
    type SendManyBuf = ();

    async fn send_to(&self, packet: Packet, destination: SocketAddr) -> io::Result<()> {
        self.0.send_to(packet, destination).await
    }

    fn max_number_of_packets_to_send(&self) -> usize {
        MAX_BATCH
    }

    async fn send_many_to(&self, (): &mut (), packets: &mut Vec<(Packet, SocketAddr)>) -> io::Result<()> {
        let mut rest = packets.as_slice();
        while !rest.is_empty() {
            let run;
            (run, rest) = rest.split_at(run_length(rest.iter().map(|(packet, to)| (to, packet.len()))));
            // The kernel segments nothing that needs fragments, nor before 6.11 for an interface without checksum offload.
            if run.len() == 1 || self.send_segmented(run).await.is_err() {
                for (packet, to) in run {
                    // A peer without a route must not cost the others their packets.
                    let _ = self.0.socket().send_to(packet, to).await;
                }
            }
        }
        packets.clear();
        Ok(())
    }

    fn local_addr(&self) -> io::Result<Option<SocketAddr>> {
        self.0.local_addr().map(Some)
    }
}
