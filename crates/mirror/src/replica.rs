//! The image on the standby host, and the process that applies the writes of one connection to it.

use std::fs::DirBuilder;
use std::io;
use std::net::TcpStream;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::disk::{self, Disk};
use crate::link::{self, Keys, Message};
use crate::process::{self, Role};
use crate::{Image, Lineage, invalid};

const RECORD: &str = "replica.json";
/// The primary pings twice a second.
const MAX_SILENCE: Duration = Duration::from_secs(60);

/// The epoch in which a replica gets its writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    pub number: u64,
    /// Its start, in milliseconds since the Unix epoch.
    pub since: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub lineage: Option<Lineage>,
    /// The last epoch in which it caught up. `None` while its file system may be inconsistent.
    pub complete: Option<Epoch>,
}

/// What a process gets on its standard input.
#[derive(Serialize, Deserialize)]
pub(crate) struct Orders {
    pub epoch: Epoch,
    pub keys: Keys,
}

/// A directory with a replica. All methods block.
#[derive(Debug, Clone)]
pub struct Replica(pub PathBuf);

impl Replica {
    /// A replica without an image or a readable record is incomplete.
    #[must_use]
    pub fn record(&self) -> Record {
        let stored = std::fs::read(self.0.join(RECORD)).ok().filter(|_| self.0.join(disk::FILE).exists());
        stored.and_then(|stored| serde_json::from_slice(&stored).ok()).unwrap_or_default()
    }

    fn save(&self, record: &Record) -> io::Result<()> {
        stack_durable::write(&self.0.join(RECORD), stack_durable::PRIVATE, &serde_json::to_vec(record)?)
    }

    /// Returns when nothing writes to it or confirms a flush any more.
    pub fn stop(&self) -> io::Result<()> {
        disk::stop_server(&self.0, Duration::ZERO)
    }

    /// Stops it, and makes room for an image of this size.
    pub fn prepare(&self, size: u64) -> io::Result<()> {
        self.stop()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let mut disk = Disk::lock(&self.0, true)?;
        if disk.size == 0 {
            self.save(&Record::default())?;
        }
        // The file system is smaller than before, so its primary was made anew. Old blocks would be in the way of later growth.
        if disk.size > size {
            self.save(&Record::default())?;
            disk.file.set_len(size)?;
        }
        disk.allocate(size)?;
        // The directories above it may be new, too.
        self.0.ancestors().take(4).try_for_each(stack_durable::sync_directory)
    }

    /// Starts the process for a connection. It has the lock of the image when this returns.
    pub fn start(&self, program: &Path, stream: TcpStream, epoch: Epoch, keys: Keys) -> io::Result<()> {
        let (orders, mut writer) = io::pipe()?;
        serde_json::to_writer(&mut writer, &Orders { epoch, keys })?;
        drop(writer);
        process::spawn(program, Role::Replica, &self.0, orders.into(), stream.into())
    }

    /// Stops it, and gives its directory the layout of a volume. It stays a replica until the caller renames that.
    pub fn into_image(self) -> io::Result<Image> {
        self.stop()?;
        // The process may have been killed between a write and its flush.
        Disk::lock(&self.0, false)?.file.sync_data()?;
        Image::complete(self.0)
    }

    /// Returns when the connection ends.
    pub(crate) fn serve(&self, disk: &Disk, stream: &TcpStream, Orders { epoch, keys }: Orders) -> io::Result<()> {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(MAX_SILENCE))?;
        let ((mut sender, mut receiver), mut record, mut stride) = (link::open(&keys)?, self.record(), Vec::new());
        sender.push(Message::Hello(record.lineage))?;
        loop {
            sender.send(stream)?;
            let started = std::time::Instant::now();
            receiver.receive(stream)?;
            if started.elapsed() >= MAX_SILENCE {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the primary is silent"));
            }
            // Later writes would lengthen it again, and leave holes. The next connection sends everything.
            if disk.file.metadata()?.len() < disk.size {
                self.save(&Record::default())?;
                return Err(invalid("another program has truncated the image"));
            }
            while let Some(mut batch) = receiver.next_batch()? {
                while let Some(message) = Message::take(&mut batch)? {
                    match message {
                        Message::Write { offset, bytes } => disk.write(offset, bytes)?,
                        Message::Flush => disk.file.sync_data().and_then(|()| sender.push(Message::Done))?,
                        Message::Ping => sender.push(Message::Done)?,
                        Message::Compare { offset } => {
                            sender.push(Message::Hashes { offset, hashes: &disk.hashes(offset, &mut stride)? })?;
                        }
                        Message::Begin { is_partial, stays_complete } => {
                            record.lineage.take_if(|_| !is_partial);
                            record.complete.take_if(|_| !stays_complete);
                            self.save(&record)?;
                        }
                        Message::Checkpoint(lineage) => {
                            disk.file.sync_data()?;
                            record = Record { lineage: Some(lineage), complete: Some(epoch) };
                            self.save(&record)?;
                            sender.push(Message::Done)?;
                        }
                        Message::Hello(_) | Message::Hashes { .. } | Message::Done => {
                            return Err(invalid("the primary sent an unexpected message"));
                        }
                    }
                }
                sender.send(stream)?;
            }
        }
    }
}
