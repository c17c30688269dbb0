//! Pure. The `local` log file format: each record has a 17-byte header, the raw output, and its length again.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | length of the output, little endian |
//! | 8 | nanoseconds since the Unix epoch, little endian |
//! | 1 | bits 0-1 the stream: 1 stdout, 2 stderr; bit 7 set in every record |
//! | 4 | checksum: FNV-1a of the preceding twelve bytes, the stream byte and the output |
//! | n | the output, at most 16 KiB, including its newline if it has one |
//! | 4 | length of the output again, so that a file can be read backwards |
//!
//! A file is named by its ten-digit number and `.log`. Rotation starts the next number and never renumbers, so a
//! follower cannot lose its position. A rotated file may be gzipped and then ends in `.log.gz`. The compressed file is
//! complete and durable before the plain one is removed.

/// Longer lines are split into records of this many bytes.
pub const MAX_OUTPUT: usize = 16 * 1024;
/// Size of a record's header.
pub const HEAD: usize = 17;
/// Size of a record's trailer.
pub const TAIL: usize = 4;

/// The stream that output came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stream {
    /// Also carries stderr if there is a terminal.
    Stdout,
    Stderr,
}

/// One record: a line, or a part of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record<'a> {
    /// Nanoseconds since the Unix epoch.
    pub time: u64,
    pub stream: Stream,
    /// The raw bytes. Without a trailing newline, the line continues in the stream's next record.
    pub output: &'a [u8],
}

/// Why bytes could not be decoded as a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Broken {
    /// The record is incomplete; more bytes may follow.
    Short,
    /// The record is corrupt.
    Damaged,
}

fn checksum(head: &[u8], output: &[u8]) -> u32 {
    // Two plain loops are faster: a chained iterator branches on every byte.
    let add = |sum: u32, &byte: &u8| (sum ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    output.iter().fold(head.iter().fold(0x811c_9dc5, add), add)
}

/// Appends a record to `to`. The caller must split output longer than [`MAX_OUTPUT`].
pub fn encode(record: &Record<'_>, to: &mut Vec<u8>) {
    let output = &record.output[..record.output.len().min(MAX_OUTPUT)];
    let length = u32::try_from(output.len()).unwrap_or(0).to_le_bytes();
    let start = to.len();
    to.extend_from_slice(&length);
    to.extend_from_slice(&record.time.to_le_bytes());
    to.push(match record.stream {
        Stream::Stdout => 0x81,
        Stream::Stderr => 0x82,
    });
    let sum = checksum(&to[start..], output);
    to.extend_from_slice(&sum.to_le_bytes());
    to.extend_from_slice(output);
    to.extend_from_slice(&length);
}

fn number(bytes: &[u8]) -> u32 {
    bytes.try_into().map(u32::from_le_bytes).unwrap_or(0)
}

/// Decodes the record at the start of `bytes`, and returns it with its size.
pub fn decode(bytes: &[u8]) -> Result<(Record<'_>, usize), Broken> {
    if bytes.len() < HEAD {
        return Err(Broken::Short);
    }
    let length = usize::try_from(number(&bytes[..4])).unwrap_or(usize::MAX);
    let stream = match bytes[12] {
        0x81 => Stream::Stdout,
        0x82 => Stream::Stderr,
        _ => return Err(Broken::Damaged),
    };
    if length > MAX_OUTPUT {
        return Err(Broken::Damaged);
    }
    let whole = HEAD + length + TAIL;
    if bytes.len() < whole {
        return Err(Broken::Short);
    }
    let output = &bytes[HEAD..HEAD + length];
    if number(&bytes[13..17]) != checksum(&bytes[..13], output) || bytes[HEAD + length..whole] != bytes[..4] {
        return Err(Broken::Damaged);
    }
    let time = bytes[4..12].try_into().map(u64::from_le_bytes).unwrap_or(0);
    Ok((Record { time, stream, output }, whole))
}

/// The length of the prefix of `bytes` that consists of whole records.
#[must_use]
pub fn whole_records(bytes: &[u8]) -> usize {
    let mut at = 0;
    while let Ok((_, length)) = decode(&bytes[at..]) {
        at += length;
    }
    at
}

/// A log file's name.
#[must_use]
pub fn file_name(number: u64) -> String {
    format!("{number:010}.log")
}

/// A compressed log file's name.
#[must_use]
pub fn compressed_name(number: u64) -> String {
    format!("{number:010}.log.gz")
}

/// The number in the name of a log file, compressed or not; `None` for any other file.
#[must_use]
pub fn file_number(name: &str) -> Option<u64> {
    name.strip_suffix(".gz")
        .unwrap_or(name)
        .strip_suffix(".log")
        .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_record_reads_back(time: u64, error: bool, output in proptest::collection::vec(any::<u8>(), 0..300)) {
            let stream = if error { Stream::Stderr } else { Stream::Stdout };
            let record = Record { time, stream, output: &output };
            let mut bytes = Vec::new();
            encode(&record, &mut bytes);
            prop_assert_eq!(decode(&bytes), Ok((record, bytes.len())));
            for length in 0..bytes.len() {
                prop_assert_eq!(decode(&bytes[..length]), Err(Broken::Short));
            }
        }

        #[test]
        fn changed_byte_is_detected(at in 0usize..30, flip in 1u8..) {
            let mut bytes = Vec::new();
            encode(&Record { time: 7, stream: Stream::Stdout, output: b"some words" }, &mut bytes);
            let at = at % bytes.len();
            bytes[at] ^= flip;
            prop_assert!(decode(&bytes).is_err());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = whole_records(&bytes);
        }
    }

    #[test]
    fn names_and_numbers_agree() {
        assert_eq!(file_number(&file_name(42)), Some(42));
        assert_eq!(file_number(&compressed_name(42)), Some(42));
        assert_eq!(file_number("0000000042.log.gz.partial"), None);
        assert_eq!(file_number("shim.err"), None);
        assert_eq!(file_number("+0000001.log"), None);
    }
}
