//! Containers that wait for another user of their volume, also when the engine dies or hangs.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails, in its helpers too")]

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use stack_engine::container::{ContainerConfig, ContainerId, ContainerMount, ContainerMountSource};
use stack_engine::volume::VolumeDataError;
use stack_engine::{Engine, PausedVolumes, RemoveOptions};

use crate::support::{Host, TIMEOUT, config, open, shell, with_host};

const PLACE: &str = "STACK_TEST_ENGINE_PLACE";
const GROUP: &str = "STACK_TEST_ENGINE_GROUP";
/// Beyond the timeout of a pause that the engine does not extend.
const LONG: Duration = Duration::from_secs(12);

async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The file that the container of this name appends to, in the volume of the same name.
struct Rows(PathBuf);

impl Rows {
    fn of(place: &Path, name: &str) -> Self {
        Self(place.join("state/volumes").join(name).join("_data/rows"))
    }

    fn count(&self) -> u64 {
        self.0.metadata().map_or(0, |file| file.len())
    }

    async fn grow(&self) {
        let before = self.count();
        until("the container writes", || self.count() > before).await;
    }
}

async fn start_writer(engine: &Engine, place: &Path, name: &str) -> (ContainerId, Rows) {
    let source = ContainerMountSource::Volume { name: Some(name.to_owned()), no_copy: true, subpath: None };
    let mounts = vec![ContainerMount { target: "/data".to_owned(), read_only: false, relabel: None, source }];
    let config = ContainerConfig { mounts, ..shell("while :; do echo >> /data/rows; sleep 0.02; done") };
    let id = engine.create(Some(name.parse().unwrap()), config).await.unwrap();
    engine.start(&id).await.unwrap();
    let rows = Rows::of(place, name);
    rows.grow().await;
    (id, rows)
}

async fn pause(engine: &Engine, name: &str, max_pause: Duration) -> PausedVolumes {
    engine.volume_data().pause_volumes(&[name.to_owned()], max_pause).await.unwrap()
}

fn is_paused(engine: &Engine, id: &ContainerId) -> bool {
    engine.inspect(id).unwrap().paused
}

/// An engine in which a user has paused `manual`, and a reader both that and `copied`. It ends the read when `resume` exists.
#[test]
#[ignore = "entry point of a child process"]
fn engine_with_a_reader() {
    let [place, group] = [PLACE, GROUP].map(|name| std::env::var(name).unwrap());
    let place = Path::new(&place);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let engine = open(place, config(place, &group)).await;
        let (manual, _) = start_writer(&engine, place, "manual").await;
        let (copied, _) = start_writer(&engine, place, "copied").await;
        engine.pause(&manual).await.unwrap();
        let names = ["manual", "copied"].map(str::to_owned);
        let paused = engine.volume_data().pause_volumes(&names, Duration::MAX).await.unwrap();
        std::fs::write(place.join("ready"), "").unwrap();
        while !place.join("resume").exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let resumed = paused.resume().await;
        assert!(matches!(resumed, Err(VolumeDataError::PauseTimeout)), "{resumed:?}");
        assert!(!is_paused(&engine, &copied) && is_paused(&engine, &manual));
    });
}

struct Reader {
    process: Child,
    place: PathBuf,
}

impl Reader {
    async fn start(host: &Host) -> Self {
        let place = host.root.join("other");
        std::fs::create_dir(&place).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "pauses::engine_with_a_reader"]);
        let reader = Self { process: command.env(PLACE, &place).env(GROUP, &host.cgroup).spawn().unwrap(), place };
        until("the containers are paused", || reader.place.join("ready").exists()).await;
        reader
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().try_into().unwrap()), signal).unwrap();
    }

    /// Checks what the next engine finds, and removes the containers.
    async fn adopt(&self, host: &Host, manual_rows: u64) {
        let engine = open(&self.place, config(&self.place, &host.cgroup)).await;
        let [manual, copied] = ["manual", "copied"].map(|name| name.parse().unwrap());
        assert!(!is_paused(&engine, &copied) && is_paused(&engine, &manual));
        assert_eq!(Rows::of(&self.place, "manual").count(), manual_rows, "the pause of a user has no deadline");
        pause(&engine, "copied", Duration::MAX).await.resume().await.unwrap();
        Rows::of(&self.place, "copied").grow().await;
        for id in [manual, copied] {
            engine.remove(&id, RemoveOptions { force: true, volumes: true }).await.unwrap();
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn the_shim_ends_the_pause_of_a_killed_engine() {
    with_host("pause-killed", async |host| {
        let mut reader = Reader::start(&host).await;
        let manual_rows = Rows::of(&reader.place, "manual").count();
        reader.signal(Signal::SIGKILL);
        reader.process.wait().unwrap();
        Rows::of(&reader.place, "copied").grow().await;
        reader.adopt(&host, manual_rows).await;
    });
}

#[test]
fn the_shim_ends_the_pause_of_a_stopped_engine_and_its_copy_fails() {
    with_host("pause-stopped", async |host| {
        let mut reader = Reader::start(&host).await;
        let manual_rows = Rows::of(&reader.place, "manual").count();
        reader.signal(Signal::SIGSTOP);
        Rows::of(&reader.place, "copied").grow().await;
        std::fs::write(reader.place.join("resume"), "").unwrap();
        reader.signal(Signal::SIGCONT);
        assert!(reader.process.wait().unwrap().success());
        reader.adopt(&host, manual_rows).await;
    });
}

#[test]
fn a_pause_lasts_as_long_as_its_slowest_reader_may() {
    with_host("pause-readers", async |host| {
        let (id, rows) = start_writer(&host.engine, &host.root, "rows").await;
        let slow = pause(&host.engine, "rows", Duration::MAX).await;
        let (count, limited) = (rows.count(), pause(&host.engine, "rows", Duration::from_millis(100)).await);
        pause(&host.engine, "rows", Duration::MAX).await.resume().await.unwrap();
        tokio::time::sleep(LONG).await;
        assert!(matches!(limited.resume().await, Err(VolumeDataError::PauseTimeout)));
        assert_eq!(rows.count(), count);
        slow.resume().await.unwrap();
        assert!(!is_paused(&host.engine, &id));
        rows.grow().await;
    });
}

#[test]
fn a_reader_that_hangs_loses_its_pause_at_the_limit() {
    with_host("pause-limit", async |host| {
        let (id, rows) = start_writer(&host.engine, &host.root, "rows").await;
        let hanging = pause(&host.engine, "rows", Duration::from_secs(3)).await;
        rows.grow().await;
        until("the engine knows", || !is_paused(&host.engine, &id)).await;
        host.engine.pause(&id).await.unwrap();
        assert!(matches!(hanging.resume().await, Err(VolumeDataError::PauseTimeout)));
        assert!(is_paused(&host.engine, &id), "the pause of the user is another one");
    });
}

#[test]
fn a_copy_fails_if_a_user_has_resumed_the_container_meanwhile() {
    with_host("pause-user", async |host| {
        let (id, _) = start_writer(&host.engine, &host.root, "rows").await;
        // The reader's own pause, and then one of the user that it shares.
        for _ in 0..2 {
            let paused = pause(&host.engine, "rows", Duration::MAX).await;
            host.engine.unpause(&id).await.unwrap();
            host.engine.pause(&id).await.unwrap();
            assert!(matches!(paused.resume().await, Err(VolumeDataError::Resumed)));
            assert!(is_paused(&host.engine, &id));
        }
    });
}

#[test]
fn a_start_waits_for_the_filling_of_its_volume_and_delays_no_lease() {
    with_host("filling", async |host| {
        let directory = Rows::of(&host.root, "rows").0.with_file_name("");
        let source = ContainerMountSource::Volume { name: Some("rows".to_owned()), no_copy: true, subpath: None };
        let mounts = vec![ContainerMount { target: "/data".to_owned(), read_only: false, relabel: None, source }];
        let config = ContainerConfig { mounts, ..shell("echo >/data/rows") };
        assert_eq!(host.run("first", config.clone()).await.0, 0);
        let id = host.engine.create(None, config).await.unwrap();
        let marker = std::fs::File::create(directory.join(".stack-copy-up")).unwrap();
        marker.lock().unwrap();
        host.engine.volumes().set_leases([("rows".to_owned(), Some(u64::MAX))].into());
        let meanwhile = async {
            let waiter = format!(":{} ", marker.metadata().unwrap().ino());
            let is_waiting = |line: &str| line.contains("->") && line.contains(&waiter);
            until("it waits", || std::fs::read_to_string("/proc/locks").unwrap().lines().any(is_waiting)).await;
            assert_eq!(host.engine.enforce_leases().await, ([].into(), false));
            host.engine.volumes().set_leases([("rows".to_owned(), Some(0))].into());
            marker.unlock().unwrap();
        };
        let (started, ()) = tokio::join!(host.engine.start(&id), meanwhile);
        assert!(format!("{started:?}").contains("NoLease"), "{started:?}");
    });
}
