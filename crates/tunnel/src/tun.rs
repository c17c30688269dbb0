//! The TUN device, whose packets this process reads and writes.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::iter;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;

use gotatun::packet::{Ip, Packet, PacketBufPool};
use gotatun::tun::{IpRecv, IpSend, MtuWatcher};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, watch};

use crate::segments::{HEADERS, VIRTIO_HEADER, flow_of, joined_headers, run_length};

/// The packets of one read or write of the queue.
const MAX_BATCH: usize = 256;

/// Retry interval while the device is down.
const DOWN_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// From linux/if_tun.h: IP packets, no packet information header, a virtio header, exclusive creation.
const FLAGS: u16 = 0x0001 | 0x1000 | 0x4000 | 0x8000;

// Binds an open `/dev/net/tun` to a device (`TUNSETIFF` in linux/if_tun.h).
nix::ioctl_write_ptr_bad!(set_interface, nix::request_code_write!(b'T', 202, size_of::<libc::c_int>()), libc::ifreq);

/// A TUN device. It exists until the last clone is dropped.
#[derive(Clone)]
pub struct Tun {
    device: Arc<AsyncFd<File>>,
    queue: mpsc::Sender<Packet>,
    mtu: watch::Receiver<u16>,
}

impl Tun {
    /// Creates the device `name` in the calling thread's network namespace. `mtu` supplies its MTU.
    ///
    /// # Errors
    /// Fails if `/dev/net/tun` is missing, the name is invalid or taken, or permission is denied.
    pub fn make(name: &str, mtu: watch::Receiver<u16>) -> io::Result<Self> {
        let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
        // SAFETY: all fields are plain data, for which all zeros is valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        if name.len() >= request.ifr_name.len() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "an interface name is limited to 15 bytes"));
        }
        for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *place = libc::c_char::from_ne_bytes([byte]);
        }
        request.ifr_ifru.ifru_flags = libc::c_short::from_ne_bytes(FLAGS.to_ne_bytes());
        // SAFETY: the request outlives the call, and the kernel accesses nothing beyond it.
        unsafe { set_interface(device.as_raw_fd(), &raw const request) }?;
        // SAFETY: the file owns its descriptor, which stays the same and open until the file is dropped.
        let device = Arc::new(unsafe { AsyncFd::register(device) }.map_err(io::Error::from)?);
        let (queue, queued) = mpsc::channel(MAX_BATCH);
        stack_spawn::spawn(write_queue(Arc::clone(&device), queued));
        Ok(Self { device, queue, mtu })
    }
}

impl IpSend for Tun {
    async fn send(&mut self, packet: Packet<Ip>) -> io::Result<()> {
        self.queue.send(packet.into_bytes()).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Writes the queued packets. It ends with the device or the last sender.
async fn write_queue(device: Arc<AsyncFd<File>>, mut queue: mpsc::Receiver<Packet>) -> io::Result<()> {
    let (mut packets, mut can_segment) = (Vec::new(), true);
    while queue.recv_many(&mut packets, MAX_BATCH).await > 0 {
        let mut rest = packets.as_slice();
        while !rest.is_empty() {
            let run;
            (run, rest) =
                rest.split_at(if can_segment { run_length(rest.iter().map(|packet| flow_of(packet))) } else { 1 });
            let payloads = || run.iter().filter_map(|packet| packet.get(HEADERS..));
            if let [first, _, ..] = run
                && let Some(headers) = joined_headers(first, payloads().map(<[u8]>::len).sum())
            {
                match write(&device, &iter::once(&headers[..]).chain(payloads()).map(IoSlice::new).collect::<Vec<_>>())
                    .await
                {
                    Err(error) if error.raw_os_error() == Some(libc::EINVAL) => can_segment = false,
                    Err(error) if !is_packet_error(&error) => return Err(error),
                    Ok(()) | Err(_) => continue,
                }
            }
            for packet in run {
                // Drop a packet that the kernel rejects (e.g. while the device is down), as any link would.
                let written = write(&device, &[IoSlice::new(&[0; VIRTIO_HEADER]), IoSlice::new(packet)]).await;
                written.or_else(|error| if is_packet_error(&error) { Ok(()) } else { Err(error) })?;
            }
        }
        packets.clear();
    }
    Ok(())
}

async fn write(device: &AsyncFd<File>, parts: &[IoSlice<'_>]) -> io::Result<()> {
    device.async_io(Interest::WRITABLE, |mut device| device.write_vectored(parts)).await.map(drop)
}

/// Whether the error only affects one packet, leaving the device usable.
fn is_packet_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EINVAL | libc::ENOBUFS | libc::ENOMEM))
}

impl IpRecv for Tun {
    /// Returns all packets that are waiting, so that they stay together on their way to the socket.
    async fn recv<'a>(
        &'a mut self,
        pool: &mut PacketBufPool,
    ) -> io::Result<impl Iterator<Item = Packet<Ip>> + Send + 'a> {
        let mut packets = Vec::new();
        while packets.is_empty() {
            let mut ready = self.device.readable().await?;
            while packets.len() < MAX_BATCH {
                // No offload is on, so the header is empty.
                let (mut header, mut packet) = ([0; VIRTIO_HEADER], pool.get());
                // A jumbo frame does not fit into a buffer of the pool.
                let size = packet.len().max((*self.mtu.borrow()).into());
                packet.buf_mut().resize(size, 0);
                let mut parts = [IoSliceMut::new(&mut header), IoSliceMut::new(&mut packet)];
                match ready.try_io(|device| device.get_ref().read_vectored(&mut parts)) {
                    // While the device is down there is nothing to read.
                    Ok(Err(error)) if error.raw_os_error() == Some(libc::EIO) => {
                        tokio::time::sleep(DOWN_RETRY_INTERVAL).await;
                        break;
                    }
                    Ok(length) => packet.truncate(length?.saturating_sub(VIRTIO_HEADER)),
                    Err(_would_block) => break,
                }
                // Skip non-IP packets, which a tunnel cannot carry.
                packets.extend(packet.try_into_ip().ok());
            }
        }
        Ok(packets.into_iter())
    }

    fn mtu(&self) -> MtuWatcher {
        self.mtu.clone().into()
    }
}
