//! Runs the current daemon on state stored by earlier releases. The hosts were copied after a power cut, with
//! containers running.

pub mod format_1;
pub mod format_2;

use std::fmt::Debug;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::mount::MsFlags;
use nix::sched::CloneFlags;
use serde_json::Value;
use stack_testenv::namespaced::programs;

use crate::world::{World, run};

const SETTINGS: &str = "hostname = \"server-1\"\nadvertise = \"192.0.2.10:4600\"\n";
/// Longer than the one-minute period of a backup schedule.
const TIMEOUT: Duration = Duration::from_secs(120);

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crashes/earlier").join(name)
}

fn unpack(archive: &Path, state: &Path) {
    let options = ["--xattrs", "--xattrs-include=*", "--numeric-owner", "-xf"];
    run(Command::new("tar").args(options).arg(archive).arg("-C").arg(state));
}

/// Stored containers have absolute paths, so mount the daemon's directories at their default locations for this thread.
fn mount_at_default_paths(root: &Path) {
    nix::sched::unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let mount = |from: Option<&Path>, to: &str, kind: Option<&str>, flags| {
        nix::mount::mount(from, to, kind, flags, None::<&str>).unwrap();
    };
    mount(None, "/", None, MsFlags::MS_REC | MsFlags::MS_PRIVATE);
    for (parent, target, source) in [("/var/lib", "/var/lib/stack", "state"), ("/run", "/run/stack", "run")] {
        mount(None, parent, Some("tmpfs"), MsFlags::empty());
        fs::create_dir(target).unwrap();
        mount(Some(&root.join(source)), target, None, MsFlags::MS_BIND);
    }
}

/// The CLI, without the developer's contexts and variables.
fn stack_command(world: &World, arguments: &[&str]) -> Command {
    let mut command = Command::new(programs().join("stack"));
    command.env_clear().env("STACK_CONFIG_DIR", world.path().join("config"));
    command.arg("--socket").arg(world.path().join("run/stackd.sock")).args(arguments);
    command
}

fn stack(world: &World, arguments: &[&str]) -> String {
    run(&mut stack_command(world, arguments))
}

fn stack_json(world: &World, arguments: &[&str]) -> Value {
    // `inspect` always prints JSON.
    let format: &[&str] = if arguments.contains(&"inspect") { &[] } else { &["--format", "json"] };
    serde_json::from_str(&stack(world, &[arguments, format].concat())).unwrap()
}

/// One field of each row of a listing.
fn column(world: &World, arguments: &[&str], field: &str) -> Vec<Value> {
    stack_json(world, arguments).as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

fn volume_file(world: &World, volume: &str, file: &str) -> PathBuf {
    world.path().join("state/volumes").join(volume).join("_data").join(file)
}

#[track_caller]
fn wait_for<T: Debug + PartialEq<E>, E: Debug>(world: &World, expected: E, observe: impl Fn() -> T) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let observed = observe();
        if observed == expected {
            return;
        }
        assert!(Instant::now() < deadline, "timeout: expected {expected:?}, found {observed:?}\n{}", world.log());
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The body of a page on a published port, or the error.
fn page(port: u16, path: &str) -> String {
    let request = || {
        let mut stream = TcpStream::connect_timeout(&([127, 0, 0, 1], port).into(), Duration::from_secs(5))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    let response = request().unwrap_or_else(|error| error.to_string());
    response.split_once("\r\n\r\n").map_or(response.as_str(), |(_, body)| body).trim().to_owned()
}

/// Asserts the objects, other than stacks, that both hosts and the cluster backup contain.
fn assert_cluster_objects(world: &World) {
    assert_eq!(column(world, &["secret", "ls"], "name"), ["by-hand", "shop_token"]);
    assert!(column(world, &["network", "ls"], "name").contains(&"front".into()));
    assert!(stack_json(world, &["registry", "ls"]).to_string().contains("registry.example:5000"));
}

/// Asserts the objects, other than stacks, that both hosts contain.
fn assert_host_objects(world: &World) {
    assert_eq!(stack_json(world, &["node", "inspect", "server-1"])["labels"]["disk"], "ssd");
    assert_eq!(fs::read_to_string(volume_file(world, "plain-data", "file")).unwrap().trim(), "written");
    wait_for(world, true, || world.get("/containers/server/json")["State"]["Running"].clone());
    assert_eq!(world.get("/containers/server/json")["Config"]["Labels"]["keep"], "me");
    assert_eq!(world.get("/containers/writer/json")["State"]["ExitCode"], 3);
    assert!(container_log(world, "writer").contains("to the log"));
    assert_eq!(world.get("/networks/plain-net")["Name"], "plain-net");
    assert_eq!(world.get("/images/busybox:1/json")["Id"], world.get("/images/tagged:2/json")["Id"]);
}

/// The container's stdout, including the headers of Docker's multiplexed stream.
fn container_log(world: &World, container: &str) -> String {
    let (_, log) = world.ask("GET", &format!("/containers/{container}/logs?stdout=1"), None).unwrap();
    String::from_utf8_lossy(&log).into_owned()
}
