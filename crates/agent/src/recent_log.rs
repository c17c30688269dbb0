//! The last lines of the daemon's own log, for `stack doctor --bundle`. A host may have no journal.

use std::collections::VecDeque;
use std::io;

use parking_lot::Mutex;

const MAX_BYTES: usize = 256 * 1024;

static TAIL: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// A second destination for the log of the process.
#[derive(Debug, Clone, Copy)]
pub struct RecentLog;

impl io::Write for RecentLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        append(&mut TAIL.lock(), bytes, MAX_BYTES);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Makes room first, so that the buffer never grows beyond the limit.
fn append(tail: &mut VecDeque<u8>, bytes: &[u8], limit: usize) {
    while !tail.is_empty() && tail.len() + bytes.len() > limit {
        tail.drain(..tail.iter().position(|byte| *byte == b'\n').map_or(tail.len(), |end| end + 1));
    }
    tail.extend(&bytes[bytes.len().saturating_sub(limit)..]);
}

pub(crate) fn lines() -> Vec<String> {
    let bytes = Vec::from_iter(TAIL.lock().iter().copied());
    String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_make_room_as_a_whole() {
        let mut tail = VecDeque::new();
        ["one\n", "two\n", "three\n"].iter().for_each(|line| append(&mut tail, line.as_bytes(), 12));
        assert_eq!(tail, b"two\nthree\n");
        append(&mut tail, b"longer than the limit\n", 12);
        assert_eq!(tail, b"n the limit\n");
    }
}
