//! The connection between a primary and its replica.
//!
//! The daemons authenticate each other by mutual TLS, export one key for each direction from that session, and hand the socket over.
//! A frame is a length of 4 bytes and a batch of messages, sealed with ChaCha20-Poly1305 under a counter. A message is a kind, two
//! numbers, a length and a payload. All numbers are little-endian.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use crate::{Lineage, field, invalid};

/// A batch is sealed at this size.
const BATCH_BYTES: usize = 256 << 10;
const MAX_FRAME_BYTES: usize = 2 << 20;
const LENGTH_BYTES: usize = 4;
const HEADER_BYTES: usize = 21;

/// The keys of one end.
#[derive(Clone, Serialize, Deserialize)]
pub struct Keys {
    send: [u8; 32],
    receive: [u8; 32],
}

impl Keys {
    /// `exported` is the keying material that both ends have.
    #[must_use]
    pub fn new(exported: &[u8; 64], is_primary: bool) -> Self {
        let (send, receive) = if is_primary { (0, 32) } else { (32, 0) };
        Self { send: field(exported, send), receive: field(exported, receive) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Message<'a> {
    /// The first message of the replica, with its last checkpoint.
    Hello(Option<Lineage>),
    /// The first message of the primary.
    Begin {
        /// Only the marked regions differ.
        is_partial: bool,
        /// No flush has completed without the replica, so every mix of both images is a possible result of a power cut.
        stays_complete: bool,
    },
    Write {
        offset: u64,
        bytes: &'a [u8],
    },
    /// Asks for the hashes of a stride.
    Compare {
        offset: u64,
    },
    Hashes {
        offset: u64,
        hashes: &'a [u8],
    },
    /// Asks for an `fdatasync`.
    Flush,
    /// The same, after which the replica is complete.
    Checkpoint(Lineage),
    Ping,
    /// The response to a flush, a checkpoint or a ping.
    Done,
}

impl<'a> Message<'a> {
    fn encode(self, out: &mut Vec<u8>) {
        let (kind, first, second, payload): (u8, u64, u64, &[u8]) = match self {
            Self::Hello(None) => (0, 0, 0, &[]),
            Self::Hello(Some(Lineage { token, checkpoint })) => (1, token, checkpoint, &[]),
            Self::Begin { is_partial, stays_complete } => (2, is_partial.into(), stays_complete.into(), &[]),
            Self::Write { offset, bytes } => (3, offset, 0, bytes),
            Self::Compare { offset } => (4, offset, 0, &[]),
            Self::Hashes { offset, hashes } => (5, offset, 0, hashes),
            Self::Flush => (6, 0, 0, &[]),
            Self::Checkpoint(Lineage { token, checkpoint }) => (7, token, checkpoint, &[]),
            Self::Ping => (8, 0, 0, &[]),
            Self::Done => (9, 0, 0, &[]),
        };
        let length = (payload.len() as u32).to_le_bytes();
        for part in [&[kind][..], &first.to_le_bytes(), &second.to_le_bytes(), &length, payload] {
            out.extend_from_slice(part);
        }
    }

    /// Takes the first message of a batch.
    pub(crate) fn take(batch: &mut &'a [u8]) -> io::Result<Option<Self>> {
        let Some(&kind) = batch.first() else { return Ok(None) };
        let [first, second] = [1, 9].map(|offset| u64::from_le_bytes(field(batch, offset)));
        let length = HEADER_BYTES + u32::from_le_bytes(field(batch, 17)) as usize;
        let whole = batch.split_off(..length).ok_or_else(|| invalid("a message is truncated"))?;
        let (payload, lineage) = (&whole[HEADER_BYTES..], Lineage { token: first, checkpoint: second });
        Ok(Some(match kind {
            0 => Self::Hello(None),
            1 => Self::Hello(Some(lineage)),
            2 => Self::Begin { is_partial: first != 0, stays_complete: second != 0 },
            3 => Self::Write { offset: first, bytes: payload },
            4 => Self::Compare { offset: first },
            5 => Self::Hashes { offset: first, hashes: payload },
            6 => Self::Flush,
            7 => Self::Checkpoint(lineage),
            8 => Self::Ping,
            9 => Self::Done,
            _ => return Err(invalid(format!("the other host sent a message of the unknown kind {kind}"))),
        }))
    }
}

struct Cipher {
    key: LessSafeKey,
    frames: u64,
}

impl Cipher {
    fn new(key: &[u8; 32]) -> io::Result<Self> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, key).map_err(|_| invalid("the key is invalid"))?;
        Ok(Self { key: LessSafeKey::new(key), frames: 0 })
    }

    fn next_nonce(&mut self) -> Nonce {
        self.frames += 1;
        Nonce::assume_unique_for_key(field(&self.frames.to_le_bytes(), 0))
    }
}

pub(crate) struct Sender {
    cipher: Cipher,
    batch: Vec<u8>,
    sealed: Vec<u8>,
    /// The part of `sealed` that the kernel has.
    written: usize,
}

pub(crate) struct Receiver {
    cipher: Cipher,
    buffer: Vec<u8>,
    /// The unread part of `buffer`.
    start: usize,
    end: usize,
}

pub(crate) fn open(keys: &Keys) -> io::Result<(Sender, Receiver)> {
    let sender = Sender { cipher: Cipher::new(&keys.send)?, batch: Vec::new(), sealed: Vec::new(), written: 0 };
    let buffer = vec![0; LENGTH_BYTES + MAX_FRAME_BYTES];
    Ok((sender, Receiver { cipher: Cipher::new(&keys.receive)?, buffer, start: 0, end: 0 }))
}

impl Sender {
    /// A write waits in the batch for the next other message, so that a commit is one packet.
    pub(crate) fn push(&mut self, message: Message<'_>) -> io::Result<()> {
        message.encode(&mut self.batch);
        if matches!(message, Message::Write { .. }) && self.batch.len() < BATCH_BYTES {
            return Ok(());
        }
        let nonce = self.cipher.next_nonce();
        let sealed = self.cipher.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut self.batch);
        sealed.map_err(|_| invalid("a frame is too long"))?;
        self.sealed.drain(..std::mem::take(&mut self.written));
        self.sealed.extend_from_slice(&(self.batch.len() as u32).to_le_bytes());
        self.sealed.append(&mut self.batch);
        Ok(())
    }

    /// The bytes that wait for room in the socket.
    pub(crate) const fn backlog(&self) -> usize {
        self.sealed.len() - self.written
    }

    /// Writes until the socket would block.
    pub(crate) fn send(&mut self, mut stream: &TcpStream) -> io::Result<()> {
        while self.backlog() > 0 {
            match stream.write(&self.sealed[self.written..]) {
                Ok(written) => self.written += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Receiver {
    /// Reads once. Call [`Self::next_batch`] until it has none.
    pub(crate) fn receive(&mut self, mut stream: &TcpStream) -> io::Result<()> {
        if self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        match stream.read(&mut self.buffer[self.end..]) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the other host closed the connection")),
            Ok(read) => self.end += read,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(crate) fn next_batch(&mut self) -> io::Result<Option<&[u8]>> {
        let Some((length, rest)) = self.buffer[self.start..self.end].split_first_chunk_mut() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if !(MAX_TAG_LEN..=MAX_FRAME_BYTES).contains(&length) {
            return Err(invalid(format!("the other host sent a frame of {length} bytes")));
        }
        let Some(frame) = rest.get_mut(..length) else { return Ok(None) };
        self.start += LENGTH_BYTES + length;
        let nonce = self.cipher.next_nonce();
        let opened = self.cipher.key.open_in_place(nonce, Aad::empty(), frame);
        Ok(Some(opened.map_err(|_| invalid("a frame was altered on its way"))?))
    }
}
