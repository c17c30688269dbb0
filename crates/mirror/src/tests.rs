//! A primary and its replica in threads, with real files and sockets. The test stands in for the kernel's loop device.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fs, io};

use crate::bitmap::REGION;
use crate::control::{self, Mode, Status};
use crate::disk::{self, CHUNK, Disk};
use crate::fuse::{Client, Operation};
use crate::link::{self, Message};
use crate::primary::Primary;
use crate::replica::{Epoch, Orders, Replica};
use crate::{Image, Keys, SIZE_STEP, field};

const SIZE: u64 = 4 * REGION;
const FLUSH: u64 = u64::MAX;
const RELEASE: u64 = u64::MAX - 1;

/// A request is an offset and the bytes to write there, or one of the constants. Its response is the same number.
struct Device(UnixDatagram);

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Client for Device {
    fn next<'a>(&mut self, buffer: &'a mut [u8]) -> io::Result<Option<(u64, Operation<'a>)>> {
        let length = self.0.recv(buffer)?;
        match u64::from_le_bytes(field(buffer, 0)) {
            FLUSH => Ok(Some((FLUSH, Operation::Flush))),
            RELEASE => Err(io::ErrorKind::NotConnected.into()),
            offset => Ok(Some((offset, Operation::Write { offset, bytes: &buffer[8..length] }))),
        }
    }

    fn complete(&mut self, id: u64, _: &[u8]) -> io::Result<()> {
        self.0.send(&id.to_le_bytes()).map(drop)
    }

    fn complete_write(&mut self, id: u64, _: usize) -> io::Result<()> {
        self.complete(id, &[])
    }

    fn reject(&mut self, id: u64, _: i32) -> io::Result<()> {
        self.complete(!id, &[])
    }
}

fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0)
}

fn open(directory: &Path) -> Disk {
    fs::create_dir_all(directory).unwrap();
    let file = fs::File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(directory.join(disk::FILE))
        .unwrap();
    file.set_len(SIZE).unwrap();
    Disk { file, size: SIZE }
}

struct Pair {
    directory: tempfile::TempDir,
    image: Image,
    device: UnixDatagram,
    primary: JoinHandle<io::Result<()>>,
    connection: Option<(TcpStream, JoinHandle<io::Result<()>>)>,
}

impl Pair {
    fn start(directory: tempfile::TempDir, epoch: Option<u64>) -> Self {
        let (path, (device, served)) = (directory.path().join("primary"), UnixDatagram::pair().unwrap());
        let (disk, socket) = (open(&path), control::listen(&path).unwrap());
        device.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let (image, primary) = (Image::find(&path).unwrap(), Primary::open(&path, disk, Device(served)).unwrap());
        let pair = Self {
            directory,
            image,
            device,
            primary: std::thread::spawn(move || primary.run(&socket)),
            connection: None,
        };
        pair.ask(|image| image.set_epoch(epoch));
        pair
    }

    /// With the replica of epoch 1 in sync.
    fn mirrored() -> Self {
        let mut pair = Self::start(tempfile::tempdir().unwrap(), None);
        pair.write(REGION + 5, b"before the replica");
        pair.flush();
        pair.ask(|image| image.set_epoch(Some(1)));
        pair.connect(1);
        pair
    }

    fn restart(mut self, epoch: Option<u64>) -> Self {
        self.disconnect();
        self.device.send(&RELEASE.to_le_bytes()).unwrap();
        self.primary.join().unwrap().unwrap();
        Self::start(self.directory, epoch)
    }

    /// A busy disk can delay the response beyond the client's timeout.
    fn ask(&self, call: impl Fn(&Image) -> io::Result<Status>) -> Status {
        (0..30).find_map(|_| call(&self.image).ok()).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn replica(&self) -> Replica {
        Replica(self.path("replica"))
    }

    /// Returns the bytes that the resynchronisation has sent.
    fn connect(&mut self, epoch: u64) -> u64 {
        let ((ours, theirs), replica, before) = (sockets(), self.replica(), self.ask(Image::status).resent_bytes);
        let (orders, secret) = (
            |keys| Orders { epoch: Epoch { number: epoch, since: 0 }, keys },
            std::array::from_fn(|index| index as u8),
        );
        let orders = orders(Keys::new(&secret, false));
        let _ = self.image.connect(epoch, &ours, Keys::new(&secret, true));
        self.connection = Some((ours, std::thread::spawn(move || replica.serve(&open(&replica.0), &theirs, orders))));
        self.wait(|status| status.mode == Mode::Mirrored).resent_bytes - before
    }

    fn disconnect(&mut self) {
        if let Some((stream, replica)) = self.connection.take() {
            stream.shutdown(Shutdown::Both).unwrap();
            replica.join().unwrap().unwrap_err();
            self.wait(|status| !status.is_connected);
        }
    }

    fn wait(&self, holds: impl Fn(&Status) -> bool) -> Status {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.ask(Image::status) {
                status if holds(&status) => return status,
                status => assert!(Instant::now() < deadline, "{status:?}"),
            }
            std::thread::yield_now();
        }
    }

    fn response(&self) -> u64 {
        let mut response = [0; 8];
        self.device.recv(&mut response).unwrap();
        u64::from_le_bytes(response)
    }

    fn write(&self, offset: u64, bytes: &[u8]) {
        self.device.send(&[&offset.to_le_bytes(), bytes].concat()).unwrap();
        assert_eq!(self.response(), offset);
    }

    fn flush(&self) {
        self.device.send(&FLUSH.to_le_bytes()).unwrap();
        assert_eq!(self.response(), FLUSH);
    }

    /// Two later writes complete first, so the primary has had the chance to complete the flush.
    fn flush_waits(&self) {
        self.device.send(&FLUSH.to_le_bytes()).unwrap();
        (0..2).for_each(|_| self.write(0, b"later"));
    }

    fn are_equal(&self) -> bool {
        fs::read(self.path("primary/image")).unwrap() == fs::read(self.path("replica/image")).unwrap()
    }
}

#[test]
fn a_flush_waits_for_the_replica_until_the_epoch_ends() {
    let mut pair = Pair::mirrored();
    pair.write(3 * REGION - 2, b"across two regions");
    pair.flush();
    assert!(pair.are_equal() && pair.replica().record().complete.is_some_and(|epoch| epoch.number == 1));

    pair.disconnect();
    pair.write(7, b"while it is away");
    pair.flush_waits();
    assert_eq!(pair.ask(|image| image.set_epoch(Some(1))).mode, Mode::Waiting);
    assert_eq!((pair.connect(1), pair.response()), (CHUNK, FLUSH));
    assert!(pair.are_equal());

    pair.disconnect();
    pair.flush_waits();
    assert_eq!((pair.ask(|image| image.set_epoch(Some(2))).mode, pair.response()), (Mode::Alone, FLUSH));
    let (stale, _other_end) = sockets();
    assert!(!pair.ask(|image| image.connect(1, &stale, Keys::new(&[0; 64], true))).is_connected);
}

#[test]
fn a_restarted_primary_waits_and_compares_only_marked_regions() {
    let mut pair = Pair::mirrored();
    pair.disconnect();
    pair.write(2 * REGION, b"never sent");
    let mut pair = pair.restart(Some(1));
    // That of the attachment.
    pair.flush();
    pair.write(0, b"first");
    pair.flush_waits();
    // No honest replica differs there, so a comparison would be the only way to notice.
    open(&pair.path("replica")).file.write_all_at(b"unmarked", 3 * REGION).unwrap();
    assert_eq!((pair.connect(1), pair.response()), (2 * CHUNK, FLUSH));

    pair.disconnect();
    fs::remove_file(pair.path("replica/replica.json")).unwrap();
    assert_eq!(pair.connect(1), CHUNK, "a replica of unknown origin is compared in full");
    assert!(pair.are_equal());
}

#[test]
fn a_replica_is_incomplete_while_it_catches_up_with_flushes_that_it_has_missed() {
    for (epoch, stays_complete) in [(1, true), (2, false)] {
        let mut pair = Pair::mirrored();
        pair.disconnect();
        pair.ask(|image| image.set_epoch(Some(epoch)));
        if stays_complete {
            pair.flush_waits()
        } else {
            pair.flush()
        }
        // The restart must not forget that.
        let (pair, (ours, theirs)) = (pair.restart(Some(epoch)), sockets());
        let _ = pair.image.connect(epoch, &ours, Keys::new(&[7; 64], true));
        let (mut sender, mut receiver) = link::open(&Keys::new(&[7; 64], false)).unwrap();
        sender.push(Message::Hello(pair.replica().record().lineage)).and_then(|()| sender.send(&theirs)).unwrap();
        let first = loop {
            receiver.receive(&theirs).unwrap();
            if let Some(batch) = receiver.next_batch().unwrap() {
                break batch.to_vec();
            }
        };
        assert_eq!(Message::take(&mut &first[..]).unwrap(), Some(Message::Begin { is_partial: true, stays_complete }));
    }
}

#[test]
fn writes_during_a_resynchronisation_reach_the_replica() {
    let mut pair = Pair::start(tempfile::tempdir().unwrap(), None);
    let device = pair.device.try_clone().unwrap();
    pair.ask(|image| image.set_epoch(Some(1)));
    let writer = std::thread::spawn(move || {
        for number in 0..3000_u64 {
            let offset = number.wrapping_mul(0x9e37_79b9) % (SIZE - 4096);
            device.send(&[&offset.to_le_bytes()[..], &[number as u8; 4096]].concat()).unwrap();
            device.recv(&mut [0; 8]).unwrap();
        }
    });
    pair.connect(1);
    writer.join().unwrap();
    pair.flush();
    assert!(pair.are_equal());
}

#[test]
fn an_altered_or_reflected_frame_is_rejected() {
    let secret = std::array::from_fn(|index| index as u8);
    for (is_reflected, flipped) in [(true, None), (false, Some(10)), (false, Some(3))] {
        let ((ours, mut tap), (mut forward, theirs)) = (sockets(), sockets());
        let (mut sender, _) = link::open(&Keys::new(&secret, true)).unwrap();
        sender.push(Message::Flush).and_then(|()| sender.send(&ours)).unwrap();
        drop(ours);
        let mut frame = Vec::new();
        io::Read::read_to_end(&mut tap, &mut frame).unwrap();
        flipped.into_iter().for_each(|index: usize| frame[index] ^= 1);
        io::Write::write_all(&mut forward, &frame).unwrap();
        let (_, mut receiver) = link::open(&Keys::new(&secret, is_reflected)).unwrap();
        receiver.receive(&theirs).unwrap();
        assert!(receiver.next_batch().is_err());
    }
}

mod file_systems {
    use super::*;
    use crate::ext4::{self, Superblock};

    /// Sparse files, because an image reserves all its space.
    fn apply(file: &fs::File, writes: impl IntoIterator<Item = ext4::Write>, size: u64) {
        file.set_len(size).unwrap();
        writes.into_iter().for_each(|(offset, bytes)| file.write_all_at(&bytes, offset).unwrap());
    }

    #[test]
    fn e2fsck_accepts_each_size_and_each_growth() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let check = |what: &str| {
            let output = std::process::Command::new(stack_testenv::tool("bin/e2fsck"))
                .arg("-fn")
                .arg(file.path())
                .output()
                .unwrap();
            // The kernel makes `lost+found` with the first mount.
            let text = String::from_utf8_lossy(&output.stdout).replace("/lost+found not found.  Create? no", "");
            assert!(
                text.contains("Pass 5") && !text.contains("? no"),
                "{what}: {text}{}",
                String::from_utf8_lossy(&output.stderr)
            );
        };
        for steps in [&[1, 2, 3, 127, 128, 129, 130, 400][..], &[160, 2500]] {
            file.as_file().set_len(0).unwrap();
            apply(
                file.as_file(),
                ext4::format(steps[0] * SIZE_STEP, [7; 16], [9; 16], 1_700_000_000).unwrap(),
                steps[0] * SIZE_STEP,
            );
            check("the new file system");
            for size in steps[1..].iter().map(|groups| groups * SIZE_STEP) {
                let mut superblock = Superblock([0; 1024]);
                file.as_file().read_exact_at(&mut superblock.0, ext4::SUPERBLOCK_OFFSET).unwrap();
                let (groups, last) = ext4::grow(&superblock, size - 1).unwrap();
                apply(file.as_file(), groups, size);
                check("after a crash before the superblock");
                apply(file.as_file(), [last], size);
                check(&format!("{size} bytes"));
            }
        }
    }
}
