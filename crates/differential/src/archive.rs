//! Pure. Writes tar archives, and reads archives and layers as file trees.

use std::collections::BTreeMap;
use std::io::{self, Read};

use tar::{EntryType, Header};

/// An entry to write.
pub enum Entry<'a> {
    Directory,
    File(&'a [u8]),
    Symlink(&'a str),
}

/// An archive of paths with their modes and owners.
pub fn write(entries: &[(&str, u32, u64, Entry<'_>)]) -> io::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, mode, owner, entry) in entries {
        let mut header = Header::new_gnu();
        let (kind, content): (_, &[u8]) = match entry {
            Entry::Directory => (EntryType::Directory, &[]),
            Entry::File(content) => (EntryType::Regular, content),
            Entry::Symlink(target) => {
                header.set_link_name(target)?;
                (EntryType::Symlink, &[])
            }
        };
        header.set_entry_type(kind);
        header.set_mode(*mode);
        header.set_uid(*owner);
        header.set_gid(*owner);
        header.set_mtime(1_600_000_000);
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, path, content)?;
    }
    builder.into_inner()
}

/// A file of any type, without timestamps.
#[derive(Clone)]
pub struct Node {
    pub kind: EntryType,
    pub mode: u32,
    pub owner: String,
    /// The text of a small file, the checksum of a large one, or the target of a link.
    pub content: String,
    pub xattrs: BTreeMap<String, String>,
}

/// Files by absolute path.
pub type Tree = BTreeMap<String, Node>;

const MAX_TEXT: usize = 2000;

fn absolute(path: &[u8]) -> String {
    let path = String::from_utf8_lossy(path);
    path.split('/').filter(|part| !["", "."].contains(part)).flat_map(|part| ["/", part]).collect()
}

/// Applies a plain or gzip layer to a tree. A hard link becomes a copy, because either name may come first.
pub fn apply(tree: &mut Tree, layer: &[u8]) -> io::Result<()> {
    let reader: Box<dyn Read> =
        if layer.starts_with(&[0x1f, 0x8b]) { Box::new(flate2::read::GzDecoder::new(layer)) } else { Box::new(layer) };
    let remove_below = |tree: &mut Tree, directory: &str| {
        let prefix = format!("{directory}/");
        tree.retain(|path, _| !path.starts_with(&prefix));
    };
    let mut added = Tree::new();
    for entry in tar::Archive::new(reader).entries()? {
        let mut entry = entry?;
        let path = absolute(&entry.path_bytes());
        let Some((parent, name)) = path.rsplit_once('/') else { continue };
        if name == ".wh..wh..opq" {
            remove_below(tree, parent);
        } else if let Some(name) = name.strip_prefix(".wh.") {
            tree.remove(&format!("{parent}/{name}"));
            remove_below(tree, &format!("{parent}/{name}"));
        } else {
            let mut node = read_node(&mut entry)?;
            if node.kind.is_hard_link() {
                node = added.get(&absolute(node.content.as_bytes())).cloned().unwrap_or(node);
            }
            if !node.kind.is_dir() {
                remove_below(tree, &path);
            }
            added.insert(path, node);
        }
    }
    tree.append(&mut added);
    Ok(())
}

fn read_node(entry: &mut tar::Entry<'_, impl Read>) -> io::Result<Node> {
    let mut xattrs = BTreeMap::new();
    for extension in entry.pax_extensions()?.into_iter().flatten() {
        let extension = extension?;
        if let Some(name) = extension.key_bytes().strip_prefix(b"SCHILY.xattr.") {
            xattrs.insert(name.escape_ascii().to_string(), extension.value_bytes().escape_ascii().to_string());
        }
    }
    let mut bytes = entry.link_name_bytes().unwrap_or_default().into_owned();
    entry.read_to_end(&mut bytes)?;
    let content = match std::str::from_utf8(&bytes) {
        Ok(text) if text.len() <= MAX_TEXT => text.to_owned(),
        _ => format!("{} bytes, CRC {:08x}", bytes.len(), crc32fast::hash(&bytes)),
    };
    let header = entry.header();
    let owner = format!("{}:{}", header.uid()?, header.gid()?);
    Ok(Node { kind: header.entry_type(), mode: header.mode()? & 0o7777, owner, content, xattrs })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whiteouts_hide_only_lower_layers() {
        let mut tree = Tree::new();
        for paths in [["a/old", "b/old", "bb"], ["a/new", "a/.wh..wh..opq", "./.wh.b"]] {
            apply(&mut tree, &write(&paths.map(|path| (path, 0o644, 0, Entry::File(b"")))).unwrap()).unwrap();
        }
        assert_eq!(Vec::from_iter(tree.keys()), ["/a/new", "/bb"]);
    }
}
