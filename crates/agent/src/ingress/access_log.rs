//! Reads the end of the proxy's access log.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use stack_api::ingress::{AccessLogLine, AccessLogQuery};
use stack_proxy::protocol::LOG_FILES;

/// Longer than any line.
const BLOCK_BYTES: u64 = 256 << 10;

/// The last matching lines, oldest first. A line that is still being written is skipped.
pub(super) fn tail(directory: &Path, query: &AccessLogQuery) -> io::Result<Vec<AccessLogLine>> {
    let host = query.host.as_ref().map(|host| host.to_ascii_lowercase());
    let is_selected = |line: &AccessLogLine| {
        let requested = line.host.split(':').next().unwrap_or_default();
        host.as_ref()
            .is_none_or(|host| requested.eq_ignore_ascii_case(host) || line.route.iter().flatten().next() == Some(host))
    };
    let mut lines = Vec::new();
    for name in LOG_FILES {
        // The directory belongs to the unprivileged proxy, which could put a link or a FIFO there.
        let file = match OpenOptions::new()
            .read(true)
            .custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK)
            .open(directory.join(name))
        {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let mut end = file.metadata()?.len();
        while end > 0 && lines.len() < query.lines() {
            let start = end.saturating_sub(BLOCK_BYTES);
            let mut block = vec![0; usize::try_from(end - start).map_err(io::Error::other)?];
            file.read_exact_at(&mut block, start)?;
            // The first line may have begun in the previous block.
            let partial = block.iter().position(|byte| *byte == b'\n').filter(|_| start > 0).unwrap_or(0);
            let parsed =
                block[partial..].rsplit(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
            lines.extend(parsed.filter(is_selected).take(query.lines() - lines.len()));
            end = start + partial as u64;
        }
    }
    lines.reverse();
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_spans_blocks_and_files_without_gaps() {
        let directory = tempfile::tempdir().unwrap();
        let line = |time: u64| {
            let host = if time.is_multiple_of(2) { "A.test:80" } else { "b.test" };
            let line = serde_json::json!({"time": time, "client": "::1", "method": "GET", "host": host, "path": "/", "protocol": "HTTP/2",
                "status": 200, "bytes": 1, "milliseconds": 1});
            format!("{line}\n")
        };
        std::fs::write(directory.path().join(LOG_FILES[1]), (0..1000).map(line).collect::<String>()).unwrap();
        std::fs::write(directory.path().join(LOG_FILES[0]), (1000..9000).map(line).collect::<String>() + "{\"time\":")
            .unwrap();
        let found =
            tail(directory.path(), &AccessLogQuery { host: Some("a.test".to_owned()), tail: Some(4200) }).unwrap();
        assert_eq!(
            found.iter().map(|line| line.time.0).collect::<Vec<_>>(),
            (600..9000).step_by(2).collect::<Vec<_>>()
        );
    }
}
