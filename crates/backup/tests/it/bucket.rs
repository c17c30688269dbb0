//! Tests backups against a real S3 server in a separate network namespace.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures::TryStreamExt as _;
use stack_backup::{Address, Bucket, Place};

const IDENTITIES: &str = r#"{"identities": [{"name": "backup", "actions": ["Admin", "Read", "Write", "List"],
    "credentials": [{"accessKey": "key", "secretKey": "secret"}]}]}"#;

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start(program: &Path, directory: &Path) -> Server {
    std::fs::write(directory.join("s3.json"), IDENTITIES).unwrap();
    let log = std::fs::File::create(directory.join("log")).unwrap();
    let mut command = Command::new(program);
    command.args(["server", "-ip=127.0.0.1", "-master.volumeSizeLimitMB=64", "-volume.max=8", "-s3", "-s3.port=8333"]);
    command.arg(format!("-dir={}", directory.display()));
    command.arg(format!("-s3.config={}", directory.join("s3.json").display()));
    Server(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
}

fn place(url: &str, key: &str) -> Place {
    let endpoint = Some("http://127.0.0.1:8333".to_owned());
    Place::Bucket(Box::new(Bucket::new(&Address { url: url.to_owned(), endpoint, region: None }, key).unwrap()))
}

#[test]
fn a_bucket_keeps_the_newest_backups() {
    let program = stack_testenv::tool("bin/weed");
    // Unshare before any threads are spawned.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("run as root");
    assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
    let directory = tempfile::tempdir().unwrap();
    let _server = start(&program, directory.path());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let deadline = Instant::now() + Duration::from_secs(120);
        let backups = place("s3://backups/shop", "key:secret\n");
        let name = |day: u32| format!("rows-202612{day:02}T030000Z.tar.zst");
        // The server creates the bucket on the first write, once all its components have started.
        while let Err(error) = backups.write(&name(1), &mut &b"small"[..], None).await {
            assert!(
                Instant::now() < deadline,
                "{error:?}\n{:?}",
                std::fs::read_to_string(directory.path().join("log"))
            );
        }
        assert!(backups.has(&name(1)).await.unwrap() && !backups.has(&name(2)).await.unwrap());
        // Large enough for a multipart upload.
        let large = b"rows".repeat(20 << 18);
        backups.write(&name(2), &mut large.as_slice(), None).await.unwrap();
        backups.write(&name(3), &mut &b"last"[..], None).await.unwrap();
        assert_eq!(backups.remove_old(("rows-", ".tar.zst"), &name(3), 2).await.unwrap().removed, [name(1)]);
        assert!(backups.has(&name(2)).await.unwrap() && !backups.has(&name(1)).await.unwrap());

        assert_eq!(backups.list("rows-").await.unwrap(), [(name(2), large.len() as u64), (name(3), 4)]);
        let chunks: Vec<_> = backups.read(&name(2)).await.unwrap().try_collect().await.unwrap();
        assert!(chunks.concat() == large);
        assert!(backups.read(&name(1)).await.err().unwrap().is_missing());
        backups.check().await.unwrap();
        assert!(place("s3://backups/shop", "key:wrong").check().await.is_err());

        let rejected = place("s3://backups/shop", "key:wrong").write("x", &mut &b""[..], None).await.unwrap_err();
        let text = format!("{rejected:?} {rejected}");
        assert!(text.contains("403") && !text.contains("Signature="), "{text}");
    });
}
