//! Sends files to the client with `FileSend.DiffCopy`, as a directory or a single file.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Write};
use std::os::fd::{AsRawFd as _, OwnedFd};

use bollard_buildkit_proto::fsutil::types::packet::PacketType;
use bollard_buildkit_proto::fsutil::types::{Packet, Stat};
use bollard_buildkit_proto::moby::filesync::packet::file_send_client::FileSendClient as DirectoryClient;
use bollard_buildkit_proto::moby::filesync::v1::BytesMessage;
use bollard_buildkit_proto::moby::filesync::v1::file_send_client::FileSendClient as FileClient;
use nix::fcntl::{AtFlags, readlinkat};
use nix::sys::stat::{SFlag, fstatat};
use stack_build::{BuildError, Builder, Built};
use stack_engine::copying::Files;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use crate::session::Session;

/// The header that carries the output index.
const OUTPUT: &str = "buildkit-attachable-exporter-id";
/// Capacity of the send queue.
const QUEUE_CAPACITY: usize = 16;
/// Payload size per message.
const CHUNK_SIZE: usize = 128 << 10;

fn refused(status: &Status) -> BuildError {
    BuildError::Client { problem: format!("the client rejected the result: {}", status.message()) }
}

fn request<T>(stream: T, output: usize) -> Request<T> {
    let mut request = Request::new(stream);
    request.metadata_mut().insert(OUTPUT, output.into());
    request
}

/// Writes to a file on the client.
pub struct FileWriter(mpsc::Sender<BytesMessage>);

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = bytes.get(..CHUNK_SIZE).unwrap_or(bytes);
        let message = BytesMessage { data: piece.to_vec() };
        self.0.blocking_send(message).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends a single file. `write` runs on a separate thread.
pub async fn file(
    session: &Session,
    output: usize,
    write: impl FnOnce(io::BufWriter<FileWriter>) -> Result<(), BuildError> + Send + 'static,
) -> Result<(), BuildError> {
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let mut client = FileClient::new(session.channel.clone());
    let writing =
        stack_spawn::spawn_blocking(move || write(io::BufWriter::with_capacity(CHUNK_SIZE, FileWriter(sender))));
    let sending = async {
        let mut responses = client.diff_copy(request(ReceiverStream::new(receiver), output)).await?.into_inner();
        // The client closes the stream once it has written the file.
        while responses.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    let (sent, written) = tokio::join!(sending, writing);
    // If the client rejects the file, the writer fails too, so report the client's error first.
    sent.map_err(|status| refused(&status))?;
    written.map_err(|_| BuildError::Interrupted)?
}

/// Sends a result's files to a directory on the client.
pub async fn directory(session: &Session, output: usize, builder: &Builder, built: &Built) -> Result<(), BuildError> {
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let mut client = DirectoryClient::new(session.channel.clone());
    let (asked, mut asking) = mpsc::channel::<Packet>(QUEUE_CAPACITY);
    let sending = async {
        let mut responses = client.diff_copy(request(ReceiverStream::new(receiver), output)).await?.into_inner();
        while let Some(packet) = responses.message().await? {
            if asked.send(packet).await.is_err() {
                break;
            }
        }
        drop(asked);
        Ok::<_, Status>(())
    };
    let reading = builder.with_files(&built.image.digest, move |files| {
        let mut sender = Sender { files, packets: sender, paths: HashMap::new(), linked: HashMap::new(), next: 0 };
        sender.describe("")?;
        sender.send(Packet { r#type: PacketType::PacketStat as i32, ..Packet::default() })?;
        while let Some(packet) = asking.blocking_recv() {
            match packet.r#type() {
                PacketType::PacketReq => sender.content(packet.id)?,
                PacketType::PacketFin => {
                    return sender.send(Packet { r#type: PacketType::PacketFin as i32, ..Packet::default() });
                }
                PacketType::PacketErr => {
                    return Err(io::Error::other(String::from_utf8_lossy(&packet.data).into_owned()));
                }
                PacketType::PacketStat | PacketType::PacketData => {}
            }
        }
        Err(io::ErrorKind::BrokenPipe.into())
    });
    let (sent, read) = tokio::join!(sending, reading);
    let read = read?;
    sent.map_err(|status| refused(&status))?;
    read.map_err(|source| BuildError::Io { action: "send the files of the result", source })
}

/// Sends file metadata, and the content that the client requests.
struct Sender<'a> {
    files: Files<'a>,
    packets: mpsc::Sender<Packet>,
    /// Paths by stat packet id.
    paths: HashMap<u32, String>,
    /// The first path of each hard-linked file, by device and inode.
    linked: HashMap<(u64, u64), String>,
    next: u32,
}

impl Sender<'_> {
    fn send(&self, packet: Packet) -> io::Result<()> {
        self.packets.blocking_send(packet).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Sends the metadata of everything in a directory, sorted by name.
    fn describe(&mut self, directory: &str) -> io::Result<()> {
        let place = if directory.is_empty() { "/" } else { directory };
        let opened = self.files.open(place)?;
        for name in self.files.names(place)? {
            let path = if directory.is_empty() { name.clone() } else { format!("{directory}/{name}") };
            let Some(stat) = stat(&opened, &name, &path, &mut self.linked)? else { continue };
            let is_file = stat.mode & !0o777 & !(1 << 23 | 1 << 22 | 1 << 20) == 0;
            let is_directory = stat.mode & 1 << 31 != 0;
            self.send(Packet { r#type: PacketType::PacketStat as i32, stat: Some(stat), ..Packet::default() })?;
            if is_file {
                self.paths.insert(self.next, path.clone());
            }
            self.next += 1;
            if is_directory {
                self.describe(&path)?;
            }
        }
        Ok(())
    }

    fn content(&mut self, id: u32) -> io::Result<()> {
        let path = self.paths.remove(&id).ok_or_else(|| io::Error::other("the client asked for an unknown file"))?;
        let mut file = self.files.read(&path)?;
        let part = |data| Packet { r#type: PacketType::PacketData as i32, id, data, ..Packet::default() };
        let mut piece = vec![0; CHUNK_SIZE];
        loop {
            let count = file.read(&mut piece)?;
            // An empty chunk marks the end of the file.
            self.send(part(piece.get(..count).unwrap_or_default().to_vec()))?;
            if count == 0 {
                return Ok(());
            }
        }
    }
}

/// File metadata with a Go-style mode. `None` for devices, FIFOs and sockets.
fn stat(
    directory: &OwnedFd,
    name: &str,
    path: &str,
    linked: &mut HashMap<(u64, u64), String>,
) -> io::Result<Option<Stat>> {
    let found = fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
    let mut linkname = String::new();
    let kind = match SFlag::from_bits_truncate(found.st_mode & SFlag::S_IFMT.bits()) {
        SFlag::S_IFDIR => 1 << 31,
        SFlag::S_IFREG if found.st_nlink > 1 => {
            let first = linked.entry((found.st_dev, found.st_ino)).or_insert_with(|| path.to_owned());
            if first != path {
                linkname.clone_from(first);
            }
            0
        }
        SFlag::S_IFREG => 0,
        SFlag::S_IFLNK => {
            linkname = readlinkat(directory, name)?.to_string_lossy().into_owned();
            1 << 27
        }
        _ => return Ok(None),
    };
    let bit = |from: u32, to: u32| if found.st_mode & from == 0 { 0 } else { to };
    Ok(Some(Stat {
        path: path.to_owned(),
        mode: kind | found.st_mode & 0o777 | bit(0o4000, 1 << 23) | bit(0o2000, 1 << 22) | bit(0o1000, 1 << 20),
        uid: found.st_uid,
        gid: found.st_gid,
        size: found.st_size,
        mod_time: found.st_mtime.saturating_mul(1_000_000_000).saturating_add(found.st_mtime_nsec),
        linkname,
        ..Stat::default()
    }))
}

/// Writes an archive of all files in a result.
pub fn archive(files: Files<'_>, to: impl Write) -> io::Result<()> {
    let root = files.open("/")?;
    let root = File::open(format!("/proc/self/fd/{}", root.as_raw_fd()))?;
    let mut packer = stack_images::pack::Packer::new(to);
    packer.contents(std::os::fd::AsFd::as_fd(&root), b"").map_err(io::Error::other)?;
    packer.finish().map_err(io::Error::other)?.flush()
}
