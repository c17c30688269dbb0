//! Pure. A layer's directory tree in memory. Paths resolve as with `openat2` and RESOLVE_IN_ROOT, with the same errno
//! values, to match `unpack.rs`, which uses the kernel for this.

use std::collections::BTreeMap;

use nix::errno::Errno;

use super::attributes::Attributes;

/// A node index. The root is 0.
pub(super) type Id = u32;
/// The root directory.
pub(super) const ROOT: Id = 0;
/// Maximum file name length (`NAME_MAX`).
const NAME_LIMIT: usize = 255;
/// Maximum number of symlinks followed while resolving a path (`MAXSYMLINKS`).
const LINK_LIMIT: usize = 40;
/// Memory overhead per node and directory entry, excluding the name itself.
const NODE_BYTES: usize = 128;

/// A file of any kind.
#[derive(Debug)]
pub(super) struct Node {
    /// Type and permissions, as in `st_mode`.
    pub mode: u16,
    pub user: u32,
    pub group: u32,
    /// Seconds and nanoseconds since the Unix epoch.
    pub modified: (i64, u32),
    /// Hard link count.
    pub links: u32,
    pub attributes: Option<Box<Attributes>>,
    pub content: Content,
}

#[derive(Debug)]
pub(super) enum Content {
    Directory {
        parent: Id,
        children: BTreeMap<Box<[u8]>, Id>,
    },
    /// A regular file stored contiguously from the start of a block.
    File {
        size: u64,
        first_block: u32,
    },
    /// A sparse regular file.
    Sparse(Box<Sparse>),
    Symlink(Box<[u8]>),
    /// A device number in the kernel's encoding, or 0 for a FIFO.
    Special(u32),
}

/// A chunk-based file in which each chunk is either allocated or a hole.
#[derive(Debug)]
pub(super) struct Sparse {
    pub size: u64,
    /// A chunk has `1 << chunk_bits` blocks.
    pub chunk_bits: u8,
    /// Runs of allocated chunks: first chunk, chunk count and first block.
    pub runs: Vec<(u64, u64, u32)>,
}

/// All files of a layer.
pub(super) struct Tree {
    nodes: Vec<Node>,
    /// Approximate memory usage.
    bytes: usize,
}

impl Node {
    /// Creates a node owned by root.
    pub fn new(mode: u16, modified: (i64, u32), content: Content) -> Self {
        Self { mode, user: 0, group: 0, modified, links: 0, attributes: None, content }
    }

    fn directory(mode: u16, modified: (i64, u32), parent: Id) -> Self {
        Self::new(0o040_000 | mode, modified, Content::Directory { parent, children: BTreeMap::new() })
    }

    pub fn is_directory(&self) -> bool {
        matches!(self.content, Content::Directory { .. })
    }

    /// A 0/0 character device, which hides a file of lower layers.
    pub fn is_whiteout(&self) -> bool {
        self.mode & 0o170_000 == 0o020_000 && matches!(self.content, Content::Special(0))
    }
}

impl Tree {
    /// An empty root directory.
    pub fn new(now: (i64, u32)) -> Self {
        Self { nodes: vec![Node::directory(0o755, now, ROOT)], bytes: 0 }
    }

    pub fn node(&self, id: Id) -> &Node {
        &self.nodes[id as usize]
    }

    pub fn node_mut(&mut self, id: Id) -> &mut Node {
        &mut self.nodes[id as usize]
    }

    /// Number of nodes, including replaced ones.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Approximate memory usage of the tree.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Accounts for memory that a node uses in addition to its name.
    pub fn add_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    pub fn children(&self, id: Id) -> Option<&BTreeMap<Box<[u8]>, Id>> {
        match &self.node(id).content {
            Content::Directory { children, .. } => Some(children),
            _ => None,
        }
    }

    /// Looks up a name in a directory without following symlinks.
    pub fn child(&self, directory: Id, name: &[u8]) -> Option<Id> {
        self.children(directory)?.get(name).copied()
    }

    pub fn parent(&self, directory: Id) -> Id {
        match self.node(directory).content {
            Content::Directory { parent, .. } => parent,
            _ => ROOT,
        }
    }

    /// Number of ancestor directories.
    pub fn depth(&self, mut directory: Id) -> usize {
        let mut depth = 0;
        while directory != ROOT {
            directory = self.parent(directory);
            depth += 1;
        }
        depth
    }

    /// Resolves a path to a directory, following symlinks. The path cannot escape the root.
    pub fn find_directory(&self, path: &[u8]) -> Result<Id, Errno> {
        if path.len() >= libc::PATH_MAX as usize {
            return Err(Errno::ENAMETOOLONG);
        }
        let mut links = 0;
        let mut at = ROOT;
        let mut left: Vec<&[u8]> = path.rsplit(|&byte| byte == b'/').collect();
        while let Some(name) = left.pop() {
            match name {
                b"" | b"." => continue,
                b".." => {
                    at = self.parent(at);
                    continue;
                }
                _ if name.len() > NAME_LIMIT => return Err(Errno::ENAMETOOLONG),
                _ => {}
            }
            let child = self.child(at, name).ok_or(Errno::ENOENT)?;
            match &self.node(child).content {
                Content::Directory { .. } => at = child,
                Content::Symlink(target) => {
                    links += 1;
                    if links > LINK_LIMIT {
                        return Err(Errno::ELOOP);
                    }
                    if target.starts_with(b"/") {
                        at = ROOT;
                    }
                    left.extend(target.rsplit(|&byte| byte == b'/'));
                }
                Content::File { .. } | Content::Sparse(_) | Content::Special(_) => return Err(Errno::ENOTDIR),
            }
        }
        Ok(at)
    }

    /// Creates a node in a directory. As in the kernel, it inherits the group if the directory has the setgid bit.
    pub fn make(&mut self, directory: Id, name: &[u8], mut node: Node) -> Result<Id, Errno> {
        let above = self.node(directory);
        if above.mode & 0o2000 != 0 {
            node.group = above.group;
        }
        if name.len() > NAME_LIMIT {
            return Err(Errno::ENAMETOOLONG);
        }
        if self.child(directory, name).is_some() || matches!(name, b"." | b"..") {
            return Err(Errno::EEXIST);
        }
        let id = Id::try_from(self.nodes.len()).map_err(|_| Errno::ENOSPC)?;
        self.nodes.push(node);
        self.link(id, directory, name)?;
        Ok(id)
    }

    pub fn make_directory(&mut self, above: Id, name: &[u8], mode: u16, now: (i64, u32)) -> Result<Id, Errno> {
        self.make(above, name, Node::directory(mode, now, above))
    }

    /// Adds a hard link to a node.
    pub fn link(&mut self, id: Id, directory: Id, name: &[u8]) -> Result<(), Errno> {
        if name.len() > NAME_LIMIT {
            return Err(Errno::ENAMETOOLONG);
        }
        let Content::Directory { children, .. } = &mut self.node_mut(directory).content else {
            return Err(Errno::ENOTDIR);
        };
        if children.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        children.insert(name.into(), id);
        self.node_mut(id).links += 1;
        self.bytes += NODE_BYTES + name.len();
        Ok(())
    }

    /// Removes a directory entry, recursively for a directory.
    pub fn remove(&mut self, directory: Id, name: &[u8]) {
        let Content::Directory { children, .. } = &mut self.node_mut(directory).content else { return };
        let Some(id) = children.remove(name) else { return };
        let mut removed = vec![id];
        while let Some(id) = removed.pop() {
            let node = self.node_mut(id);
            node.links = node.links.saturating_sub(1);
            if let Content::Directory { children, .. } = &mut node.content {
                removed.extend(std::mem::take(children).into_values());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_link(target: &[u8]) -> (Tree, Id) {
        let mut tree = Tree::new((0, 0));
        let directory = tree.make_directory(ROOT, b"a", 0o755, (0, 0)).unwrap();
        let inner = tree.make_directory(directory, b"b", 0o755, (0, 0)).unwrap();
        tree.make(inner, b"link", Node::new(0o120_777, (0, 0), Content::Symlink(target.into()))).unwrap();
        (tree, directory)
    }

    #[test]
    fn paths_resolve_as_in_the_kernel() {
        let (tree, directory) = with_link(b"../../../../a/./");
        assert_eq!(tree.find_directory(b"a/b/link"), Ok(directory));
        assert_eq!(tree.find_directory(b"a/b/link/b/link/"), Ok(directory));
        assert_eq!(tree.find_directory(b"../.."), Ok(ROOT));
        assert_eq!(tree.find_directory(b"a/x/.."), Err(Errno::ENOENT));
        let (tree, directory) = with_link(b"/a");
        assert_eq!(tree.find_directory(b"a/b/link"), Ok(directory));
        let (tree, _) = with_link(b"link");
        assert_eq!(tree.find_directory(b"a/b/link"), Err(Errno::ELOOP));
        assert_eq!(tree.find_directory(&[b'x'; 256]), Err(Errno::ENAMETOOLONG));
    }

    #[test]
    fn removing_a_directory_decrements_link_counts() {
        let (mut tree, directory) = with_link(b"x");
        let file = tree.make(directory, b"f", Node::new(0o100_644, (0, 0), Content::Special(0))).unwrap();
        tree.link(file, ROOT, b"g").unwrap();
        assert_eq!(tree.node(file).links, 2);
        tree.remove(ROOT, b"a");
        assert_eq!(tree.node(file).links, 1);
        assert_eq!(tree.find_directory(b"a"), Err(Errno::ENOENT));
    }
}
