//! Pure. Extracts the facts about an image from a `docker save` archive.

use std::collections::BTreeMap;
use std::io::{self, Read};

use serde_json::Value;

use crate::archive::{self, Tree};
use crate::compare::Facts;

pub struct Image {
    config: Value,
    tree: Tree,
}

impl Image {
    pub fn read(saved: &[u8]) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(saved).entries()? {
            let (mut entry, mut content) = (entry?, Vec::new());
            entry.read_to_end(&mut content)?;
            files.insert(entry.path()?.to_string_lossy().into_owned(), content);
        }
        let file = |name: Option<&str>| {
            name.and_then(|name| files.get(name))
                .ok_or_else(|| io::Error::other(format!("a saved image lacks {name:?}")))
        };
        let manifest: Value = serde_json::from_slice(file(Some("manifest.json"))?)?;
        let mut tree = Tree::new();
        for layer in manifest[0]["Layers"].as_array().into_iter().flatten() {
            archive::apply(&mut tree, file(layer.as_str())?)?;
        }
        Ok(Self { config: serde_json::from_slice(file(manifest[0]["Config"].as_str())?)?, tree })
    }

    /// A file's details are included only if `other` also has the file, so that a missing file is a single difference.
    pub fn facts(&self, other: &Self) -> Facts {
        let mut facts = Facts::default();
        for field in ["config", "author", "os", "architecture"] {
            facts.add_json(&format!("image.{field}"), &self.config[field]);
        }
        // The first entry is the import of the base, or the variable CASE.
        for (index, entry) in self.config["history"].as_array().into_iter().flatten().enumerate().skip(1) {
            facts.add_json(&format!("image.history {index}"), &entry["created_by"]);
        }
        for (path, node) in &self.tree {
            facts.add(format!("file.type {path}"), format!("{:?}", node.kind));
            if other.tree.get(path).is_some_and(|other| other.kind == node.kind) {
                facts.add(format!("file.mode {path}"), format!("{:o}", node.mode));
                facts.add(format!("file.owner {path}"), &node.owner);
                facts.add(format!("file.content {path}"), &node.content);
                facts.add(format!("file.xattrs {path}"), format!("{:?}", node.xattrs));
            }
        }
        facts
    }
}
