//! A build context on disk, and a base image.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use stack_images::ImportChanges;

use crate::clients::served::{Served, docker};

/// The directory of a build.
pub struct Project {
    pub directory: PathBuf,
}

impl Project {
    /// `files` holds paths and their contents.
    pub fn new(served: &Served, name: &str, files: &[(&str, &str)]) -> Self {
        let project = Self { directory: served.root.join("projects").join(name) };
        std::fs::create_dir_all(&project.directory).unwrap();
        for (path, text) in files {
            project.write(path, text);
        }
        project
    }

    pub fn write(&self, path: &str, text: &str) {
        let path = self.directory.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    }

    /// Builds the project. Returns whether it succeeded, and all client output.
    pub async fn build(&self, served: &Served, arguments: &[&str]) -> (bool, String) {
        let directory = self.directory.display().to_string();
        let all: Vec<&str> = ["build"].iter().chain(arguments).copied().chain([directory.as_str()]).collect();
        let (fine, output, error) = docker(served, &all).await;
        (fine, output + &error)
    }

    /// Builds the project, which must succeed.
    pub async fn built(&self, served: &Served, arguments: &[&str]) -> String {
        let (fine, output) = self.build(served, arguments).await;
        assert!(fine, "{output}");
        output
    }
}

/// Imports busybox with the usual accounts as `box:1`.
pub async fn import_box(served: &Served) {
    let changes = ImportChanges {
        env: vec!["PATH=/bin".to_owned()],
        cmd: Some(vec!["sh".to_owned()]),
        volumes: vec!["/data".to_owned()],
        ..ImportChanges::default()
    };
    let archive = std::io::Cursor::new(stack_testenv::root::busybox_tar());
    served.engine.images().import(archive, Some(&"box:1".parse().unwrap()), changes).await.unwrap();
}
