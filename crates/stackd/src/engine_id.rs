//! The engine id in `docker info`, stored in the state directory.

use std::io;
use std::path::Path;

/// Reads the id from `directory`, or generates a new one.
pub fn read(directory: &Path) -> String {
    let path = directory.join("engine-id");
    if let Some(known) =
        std::fs::read_to_string(&path).ok().map(|text| text.trim().to_owned()).filter(|id| !id.is_empty())
    {
        return known;
    }
    let id = new_id(rand::random());
    let written = write(&path, &id);
    if let Err(error) = written {
        tracing::warn!(path = %path.display(), error = stack_faults::full_text(&error), "could not save the engine id; it will change on the next start");
    }
    id
}

fn write(path: &Path, id: &str) -> io::Result<()> {
    stack_durable::write(path, stack_durable::PUBLIC, format!("{id}\n").as_bytes())
}

/// Formats the bits as a random UUID (RFC 9562).
fn new_id(bits: u128) -> String {
    let bits = bits & !(0xf << 76) & !(0x3 << 62) | 0x4 << 76 | 0x2 << 62;
    let text = format!("{bits:032x}");
    let parts = [text.get(..8), text.get(8..12), text.get(12..16), text.get(16..20), text.get(20..)];
    parts.map(Option::unwrap_or_default).join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_persistent() {
        let directory = tempfile::tempdir().unwrap();
        let id = read(directory.path());
        assert_eq!(read(directory.path()), id);
        assert_eq!(new_id(0), "00000000-0000-4000-8000-000000000000");
        assert_eq!(new_id(u128::MAX), "ffffffff-ffff-4fff-bfff-ffffffffffff");
    }
}
