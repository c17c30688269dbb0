//! Named devices (Container Device Interface). Vendors install spec files in host directories. They are read on each
//! use, so new devices are picked up.

mod catalogue;
mod document;
mod name;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use catalogue::{Catalogue, CdiError, Description, HostNode, Injection};
pub use document::{Document, Format, parse};
pub use name::{is_device, is_kind, is_qualified};

/// The default spec directories. Later ones take precedence.
pub const DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// Maximum size of a spec file.
const MAX_SPEC_BYTES: u64 = 16 << 20;

/// Reads all specs in these directories, skipping missing ones. Blocks.
#[must_use]
pub fn read(directories: &[PathBuf]) -> Catalogue {
    let mut all = Vec::new();
    for (priority, directory) in directories.iter().enumerate() {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => {
                all.push(Description { path: directory.clone(), priority, document: Err(error.to_string()) });
                continue;
            }
        };
        let mut paths: Vec<PathBuf> = entries.filter_map(Result::ok).map(|entry| entry.path()).collect();
        // Sort so that messages do not depend on the directory order.
        paths.sort();
        for path in paths {
            let format = match path.extension().and_then(|extension| extension.to_str()) {
                Some("json") => Format::Json,
                Some("yaml") => Format::Yaml,
                _ => continue,
            };
            let document = read_file(&path).and_then(|text| parse(&text, format));
            all.push(Description { path, priority, document });
        }
    }
    Catalogue::new(all)
}

fn read_file(path: &Path) -> Result<String, String> {
    let metadata = fs::metadata(path).map_err(|error| error.to_string())?;
    if !metadata.is_file() || metadata.len() > MAX_SPEC_BYTES {
        return Err(format!("it is not a regular file, or is larger than {MAX_SPEC_BYTES} bytes"));
    }
    fs::read_to_string(path).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_yaml_specs_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let [one, two] = ["one", "two"].map(|name| directory.path().join(name));
        fs::create_dir_all(one.join("more.yaml")).unwrap();
        fs::create_dir(&two).unwrap();
        let yaml = "cdiVersion: 0.5.0\nkind: a.b/c\ndevices: [{name: x, containerEdits: {env: [A=1]}}]\n";
        fs::write(one.join("a.yaml"), yaml).unwrap();
        fs::write(one.join("README"), "nothing").unwrap();
        let json = r#"{"cdiVersion": "0.5.0", "kind": "a.b/c", "devices": [{"name": "y", "containerEdits": {"env": ["A=1"]}}]}"#;
        fs::write(two.join("b.json"), json).unwrap();
        fs::write(two.join("c.json"), "{").unwrap();
        let catalogue = read(&[one, two, directory.path().join("absent")]);
        assert_eq!(catalogue.names().collect::<Vec<_>>(), ["a.b/c=x", "a.b/c=y"]);
        let problems = catalogue.problems();
        assert!(problems[0].contains("one/more.yaml: it is not a regular file"), "{problems:?}");
        assert!(problems[1].contains("two/c.json: ") && problems[1].contains("line 1"), "{problems:?}");
    }
}
