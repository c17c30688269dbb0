//! Builds that would fill the disk or the process table, and input of unusual size or kind.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use stack_build::{BuildError, Builder, Caches, Event, Limits, Sent, StepEvent};
use stack_dockerfile::Options;
use stack_engine::container::Resources;
use stack_oci::Platform;

use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, served, until};
use crate::support::TIMEOUT;

/// Size of the small disk.
const DISK: &str = "size=64m";
/// The space that builds must leave free on it.
const FREE: u64 = 16 << 20;

/// A small disk, unmounted on drop.
struct Disk(PathBuf);

impl Disk {
    fn new(served: &Served) -> Self {
        let path = served.root.join("small");
        std::fs::create_dir(&path).unwrap();
        mount(Some("none"), &path, Some("tmpfs"), MsFlags::empty(), Some(DISK)).unwrap();
        Self(path)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, *content).unwrap();
    }
    archive.into_inner().unwrap()
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

/// Runs a build that must fail. Returns the error and the commands' output.
async fn fails(builder: &Builder, files: &[(&str, &[u8])]) -> (BuildError, String) {
    let context = match builder.receive(std::io::Cursor::new(archive(files))).await {
        Ok(context) => context,
        Err(error) => return (error, String::new()),
    };
    let request = stack_build::Request {
        client: Arc::new(Sent::new(context, "Dockerfile".to_owned(), Vec::new())),
        options: Options::new(Platform::of_this_host()),
        names: None,
        pull: false,
        resources: Resources::default(),
        caches: Caches::default(),
        privileged: false,
        network: None,
        confinement: None,
    };
    let (listener, mut events) = tokio::sync::mpsc::channel(16);
    let reported = stack_spawn::spawn(async move {
        let mut output = Vec::new();
        while let Some(event) = events.recv().await {
            if let Event::Step { what: StepEvent::Output { bytes, .. }, .. } = event {
                output.extend(bytes);
            }
        }
        String::from_utf8_lossy(&output).into_owned()
    });
    let error = builder.build(request, listener).await.err().expect("the build fails");
    (error, reported.await.unwrap())
}

/// An archive with one fully sparse file.
fn sparse(directory: &Path) -> Vec<u8> {
    std::fs::File::create(directory.join("hole")).unwrap().set_len(100 << 30).unwrap();
    let output = Command::new("tar").args(["-cSf", "-", "hole"]).current_dir(directory).output().unwrap();
    assert!(output.status.success());
    output.stdout
}

#[test]
fn build_cannot_exhaust_the_host() {
    served("build-limits", async |served| {
        import_box(&served).await;
        let disk = Disk::new(&served);
        let limits = Limits { free_bytes: FREE, processes: 50 };
        let builder = Builder::new(served.engine.clone(), &disk.0.join("build")).with_limits(limits);

        // The command fills the builder's disk and then waits to be stopped.
        let text = b"FROM box:1\nRUN --mount=type=cache,target=/c head -c 55000000 /dev/zero > /c/x; sleep 600\n";
        let (error, _) = fails(&builder, &[("Dockerfile", text)]).await;
        assert!(
            matches!(error, BuildError::DiskFull { line: 2, free_bytes: FREE }),
            "{}",
            stack_faults::full_text(&error)
        );
        // The command may still be writing.
        let free = async || {
            let _ = std::fs::remove_dir_all(disk.0.join("build/mounts"));
            nix::sys::statvfs::statvfs(&disk.0)
                .is_ok_and(|disk| disk.blocks_available() * disk.fragment_size() > 60 << 20)
        };
        until("the disk is free", free).await;

        let text = b"FROM box:1\nRUN --security=insecure true\n";
        let (error, _) = fails(&builder, &[("Dockerfile", text)]).await;
        assert!(error.to_string().contains("`privileged_builds` in stackd.toml"), "{error}");

        let text = b"FROM box:1\nRUN while sleep 600 & do :; done\n";
        let (error, output) = fails(&builder, &[("Dockerfile", text)]).await;
        assert!(matches!(error, BuildError::Command { .. }) && output.contains("can't fork"), "{error} {output}");

        let add = b"FROM box:1\nADD archive /x\n";
        let zeros = vec![0; 100 << 20];
        for bomb in [gzip(&archive(&[("zeros", &zeros)])), gzip(&sparse(&served.root))] {
            let (error, _) = fails(&builder, &[("Dockerfile", add), ("archive", &bomb)]).await;
            let text = error.to_string();
            assert!(text.starts_with("line 2: the files exceed the 4"), "{text}");
        }
        let context = gzip(&archive(&[("Dockerfile", add), ("zeros", &zeros)]));
        let error = builder.receive(std::io::Cursor::new(context)).await.err().expect("it is too large");
        assert!(stack_faults::full_text(&error).contains("the files exceed"), "{error:?}");
        drop(disk);
    });
}

#[test]
fn devices_pipes_and_sockets_do_not_stop_a_build() {
    served("build-devices", async |served| {
        import_box(&served).await;
        let text = "FROM box:1\nCOPY . /all\nCOPY null /n\nRUN cd /all; stat -c '%F %n' null pipe /n\n";
        let project = Project::new(&served, "devices", &[("Dockerfile", text)]);
        let path = |name: &str| project.directory.join(name);
        let _socket = std::os::unix::net::UnixListener::bind(path("socket")).unwrap();
        mknod(&path("null"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, 3)).unwrap();
        mknod(&path("pipe"), SFlag::S_IFIFO, Mode::S_IRUSR, 0).unwrap();
        let output = project.built(&served, &[]).await;
        assert!(output.contains("character special file null\nfifo pipe\ncharacter special file /n\n"), "{output}");
    });
}

#[test]
fn a_context_can_have_very_many_files() {
    const FILES: usize = 100_000;
    served("build-many", async |served| {
        import_box(&served).await;
        let text = "FROM box:1\nCOPY many /many\nRUN find /many -type f | wc -l\n";
        let project = Arc::new(Project::new(&served, "many", &[("Dockerfile", text)]));
        let files = Arc::clone(&project);
        let make = move || {
            for directory in 0..FILES / 1000 {
                let directory = files.directory.join(format!("many/{directory}"));
                std::fs::create_dir_all(&directory).unwrap();
                (0..1000).for_each(|file| drop(std::fs::File::create(directory.join(file.to_string())).unwrap()));
            }
        };
        stack_spawn::spawn_blocking(make).await.unwrap();
        // This takes longer than other builds.
        let mut build = tokio::process::Command::new(stack_testenv::tool("bin/docker"));
        build.env("DOCKER_HOST", format!("unix://{}", served.socket.display())).env("DOCKER_BUILDKIT", "0");
        build.env("DOCKER_CONFIG", served.root.join("cli")).arg("build").arg(&project.directory).kill_on_drop(true);
        let output = tokio::time::timeout(6 * TIMEOUT, build.output()).await.expect("the build ends").unwrap();
        let output = String::from_utf8_lossy(&output.stdout);
        assert!(output.contains(&format!("\n{FILES}\n")), "{output}");
    });
}

#[test]
fn a_dockerfile_can_have_many_megabytes() {
    served("build-large", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "large", &[]);
        let comments = "# a comment in a very long Dockerfile\n".repeat(270_000);
        project.write("Dockerfile", &format!("FROM box:1\n{comments}RUN echo the end\n"));
        let output = project.built(&served, &[]).await;
        assert!(output.contains("the end"), "{output}");
        let line = "one line of a very long here-document\n";
        project.write("Dockerfile", &format!("FROM box:1\nCOPY <<X /x\n{}X\nRUN wc -l < /x\n", line.repeat(20_000)));
        let output = project.built(&served, &[]).await;
        assert!(output.contains("\n20000\n"), "{output}");
        project.write("Dockerfile", &format!("FROM box:1\n{comments}{}", line.repeat(20_000)));
        let (fine, output) = project.build(&served, &[]).await;
        assert!(!fine && output.contains("a Dockerfile must not exceed 10 MiB"), "{output}");
    });
}
