//! Containers from the real image store: import, snapshot, run, and adoption by the next engine.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails, in its helpers too")]

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::{config, shell, with_host};
use stack_engine::container::ContainerState;
use stack_engine::{Engine, EngineConfig, RemoveOptions};
use stack_images::{ImportChanges, LayerForm, RegistryConfig};
use stack_network::NetworkConfig;

fn archive() -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    let busybox = std::fs::read(stack_testenv::busybox()).unwrap();
    for (path, bytes, mode) in [
        ("bin/sh", busybox.as_slice(), 0o755),
        ("etc/passwd", b"web:x:33:44::/:/bin/sh\n", 0o644),
        ("opt/.wh..wh..opq", b"", 0o644),
        ("opt/old", b"", 0o644),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len().try_into().unwrap());
        header.set_mode(mode);
        tar.append_data(&mut header, path, bytes).unwrap();
    }
    let mut device = tar::Header::new_gnu();
    device.set_entry_type(tar::EntryType::Char);
    device.set_device_major(1).and_then(|()| device.set_device_minor(5)).unwrap();
    device.set_size(0);
    tar.append_data(&mut device, "dev/zero", std::io::empty()).unwrap();
    tar.into_inner().unwrap()
}

#[test]
fn an_imported_image_runs_with_its_own_settings() {
    with_host("image", async |host| {
        let settings = EngineConfig {
            containers: config(&host.root.join("real"), &host.cgroup),
            registry: RegistryConfig::default(),
            layers: LayerForm::default(),
            network: NetworkConfig::default(),
        };
        let engine = Engine::open(settings).await.unwrap();
        let changes = ImportChanges {
            user: Some("web".to_owned()),
            env: vec!["PATH=/bin".to_owned(), "GREETING=hello".to_owned()],
            cmd: Some(["sh", "-c", "echo $GREETING; exit 11"].map(str::to_owned).to_vec()),
            working_dir: Some("/made/here".to_owned()),
            ..ImportChanges::default()
        };
        engine
            .images()
            .import(std::io::Cursor::new(archive()), Some(&"made:1".parse().unwrap()), changes)
            .await
            .unwrap();
        let mut from_image = shell("");
        from_image.image = "made:1".to_owned();
        from_image.command = None;
        let id = engine.create(Some("real".parse().unwrap()), from_image.clone()).await.unwrap();
        if let Err(error) = engine.start(&id).await {
            panic!("{}", error.full_text());
        }
        assert_eq!(engine.wait(&id).await.unwrap().code, 11);
        assert!(matches!(engine.inspect(&id).unwrap().state, ContainerState::Exited(_)));
        from_image.image = "not:there".to_owned();
        let error = engine.create(None, from_image).await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("root file system"), "{error}");
        engine.remove(&id, RemoveOptions { force: true, volumes: true }).await.unwrap();
        assert!(engine.list().is_empty());
    });
}

#[test]
fn image_layers_behave_like_one_file_system() {
    with_host("image-files", async |host| {
        let settings = EngineConfig {
            containers: config(&host.root.join("real"), &host.cgroup),
            registry: RegistryConfig::default(),
            layers: LayerForm::default(),
            network: NetworkConfig::default(),
        };
        let engine = Engine::open(settings).await.unwrap();
        let (layer, name) = (std::io::Cursor::new(archive()), "made:1".parse().unwrap());
        engine.images().import(layer, Some(&name), ImportChanges::default()).await.unwrap();
        let mut container = shell("sleep 999");
        container.image = "made:1".to_owned();
        let id = engine.create(None, container).await.unwrap();
        engine.start(&id).await.unwrap();
        let ContainerState::Running { pid, .. } = engine.inspect(&id).unwrap().state else { panic!("it has ended") };
        let at = |path: &str| format!("/proc/{pid}/root/{path}");
        let [file, directory, null] = ["bin/sh", "bin", "dev/null"].map(|path| fs::metadata(at(path)).unwrap());
        assert!(u32::try_from(file.ino()).is_ok(), "32-bit programs fail with inode {}", file.ino());
        assert_eq!((file.dev(), null.rdev()), (directory.dev(), libc::makedev(1, 3)));

        // A recreated directory is opaque.
        fs::remove_dir_all(at("opt")).unwrap();
        fs::create_dir(at("opt")).unwrap();
        let (sender, changes) = std::sync::mpsc::channel();
        let tell = move |path: &Path, _| sender.send(path.to_owned()).map_err(std::io::Error::other);
        engine.files().differences(&id, tell).await.unwrap().unwrap();
        assert!(changes.try_iter().any(|path| path == Path::new("/opt/old")));
        engine.remove(&id, RemoveOptions { force: true, volumes: true }).await.unwrap();
    });
}

/// As in an unprivileged LXC container.
#[test]
fn the_engine_works_in_a_user_namespace() {
    let mut child = Command::new("unshare")
        .args(["--user", "sh", "-c", "echo; read _; exec unshare --mount \"$@\"", "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["an_imported_image", "image_layers_behave_like_one_file_system"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    for map in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{}/{map}", child.id()), "0 0 65536").unwrap();
    }
    let output = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
    assert!(output.contains("ok. 2 passed"), "{output}");
}
