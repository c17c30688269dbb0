//! Creates a cluster over ssh, with one command for each host.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use stack_testenv::namespaced::{TIMEOUT, programs, text};

/// Test hosts in network namespaces, and a namespace for the client.
pub struct Lab {
    directory: tempfile::TempDir,
    pub name: String,
    hosts: Vec<Child>,
    namespaces: Vec<String>,
}

pub fn run(program: &str, arguments: &str) {
    let output = Command::new(program).args(arguments.split_whitespace()).output().expect("it runs");
    assert!(output.status.success(), "{program} {arguments}: {}", text(&output));
}

impl Lab {
    pub fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("ssh").tempdir().expect("a directory");
        let name = format!("ssh{}", std::process::id());
        let lab = Self { name, directory, hosts: Vec::new(), namespaces: Vec::new() };
        run("ip", &format!("netns add {}", lab.name));
        run("ip", &format!("-n {} link set lo up", lab.name));
        run("ip", &format!("-n {} link add bridge type bridge", lab.name));
        run("ip", &format!("-n {} address add 198.18.0.1/24 dev bridge", lab.name));
        run("ip", &format!("-n {} link set bridge up", lab.name));
        let key = lab.path("key");
        let made =
            stack_testenv::command("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key).status();
        assert!(made.expect("ssh-keygen runs").success());
        // A test-specific stand-in for the user's ssh config.
        let settings = format!(
            "IdentityFile {}\nIdentitiesOnly yes\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel ERROR\nConnectTimeout 10\n",
            key.display()
        );
        fs::write(lab.path("ssh_config"), settings).expect("written");
        fs::create_dir(lab.path("path")).expect("made");
        let wrapper = lab.path("path/ssh");
        let ssh = stack_testenv::tool("bin/ssh");
        fs::write(
            &wrapper,
            format!("#!/bin/sh\nexec '{}' -F {} \"$@\"\n", ssh.display(), lab.path("ssh_config").display()),
        )
        .expect("written");
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("made a program");
        lab
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn group(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    pub fn add_namespace(&mut self, number: usize) -> String {
        let namespace = self.group(number);
        run("ip", &format!("netns add {namespace}"));
        self.namespaces.push(namespace.clone());
        run("ip", &format!("-n {namespace} link set lo up"));
        namespace
    }

    /// Starts a host at 198.18.0.`number`.
    fn start_host(&mut self, number: usize) {
        let lab = self.name.clone();
        self.start_host_at(number, &lab, Ipv4Addr::new(198, 18, 0, number.try_into().expect("a byte")));
    }

    /// Starts a host on the bridge of the namespace `lab`, which has the first address of the subnet.
    pub fn start_host_at(&mut self, number: usize, lab: &str, address: Ipv4Addr) {
        let (host, gateway) = (self.add_namespace(number), Ipv4Addr::from_bits(address.to_bits() & !255 | 1));
        run("ip", &format!("-n {lab} link add port{number} type veth peer name eth0 netns {host}"));
        run("ip", &format!("-n {lab} link set port{number} master bridge up"));
        run("ip", &format!("-n {host} address add {address}/24 dev eth0"));
        run("ip", &format!("-n {host} link set eth0 up"));
        run("ip", &format!("-n {host} route add default via {gateway}"));
        let directory = self.path(&format!("host{number}"));
        fs::create_dir(&directory).expect("made");
        let log = fs::File::create(directory.join("sshd.log")).expect("a log");
        let child = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{host}"))
            .args(["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/ssh-host"))
            .args([directory.as_os_str(), format!("host{number}").as_ref(), format!("/{host}").as_ref()])
            .arg(stack_testenv::tool("bin/sshd"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log)
            .spawn()
            .expect("unshare runs");
        self.hosts.push(child);
        let until = std::time::Instant::now() + TIMEOUT;
        while !self
            .in_namespace(lab, "ssh")
            .args([&format!("root@{address}"), "true"])
            .output()
            .expect("ssh")
            .status
            .success()
        {
            let log = fs::read_to_string(directory.join("sshd.log")).unwrap_or_default();
            assert!(std::time::Instant::now() < until, "sshd does not answer: {log}");
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }

    pub fn in_namespace(&self, namespace: &str, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        let path = format!("{}:{}", self.path("path").display(), std::env::var("PATH").unwrap_or_default());
        command
            .arg(format!("--net=/run/netns/{namespace}"))
            .args(["env", &format!("PATH={path}"), program])
            .env("STACK_CONFIG_DIR", self.path("config"))
            .env_remove("STACK_CONTEXT")
            .env_remove("STACK_SOCKET")
            .stdin(Stdio::null());
        command
    }

    pub fn stack(&self, arguments: &str) -> Output {
        self.client(&self.name).args(arguments.split_whitespace()).output().expect("stack runs")
    }

    pub fn client(&self, namespace: &str) -> Command {
        self.in_namespace(namespace, programs().join("stack").to_str().expect("UTF-8"))
    }

    pub fn stack_ok(&self, arguments: &str) -> String {
        let output = self.stack(arguments);
        assert!(output.status.success(), "stack {arguments}: {}", text(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for host in &mut self.hosts {
            // Killing a host's init process kills all its other processes.
            let _ = host.kill();
            let _ = host.wait();
        }
        for namespace in &self.namespaces {
            let _ = Command::new("ip").args(["netns", "delete", namespace]).output();
        }
        let _ = Command::new("ip").args(["netns", "delete", &self.name]).output();
        let groups = format!("{}-*", self.name);
        let _ = Command::new("find")
            .args(["/sys/fs/cgroup", "-depth", "-path", &format!("*/{groups}"), "-type", "d", "-delete"])
            .output();
    }
}

#[test]
fn hosts_with_sshd_become_a_cluster_with_one_command_each() {
    let mut lab = Lab::new();
    for number in 11..=13 {
        lab.start_host(number);
    }
    let created = lab.stack("cluster create ssh://root@198.18.0.11 --name lab");
    assert!(created.status.success() && text(&created).matches("hint:").count() == 1, "{}", text(&created));
    for note in ["reach this one at 198.18.0.11, by default on 4600/tcp", "between hosts is encrypted"] {
        assert!(text(&created).contains(note), "{}", text(&created));
    }
    lab.stack_ok("node add ssh://root@198.18.0.12 --role controller");
    lab.stack_ok("node add ssh://root@198.18.0.13:22");
    let listed: Vec<Value> = serde_json::from_str(&lab.stack_ok("node ls --format json")).expect("JSON");
    let seen = |node: &Value| format!("{} {} {}", node["name"], node["role"], node["readiness"]).replace('"', "");
    let seen: Vec<String> = listed.iter().map(seen).collect();
    assert_eq!(seen, ["host11 controller ready", "host12 controller ready", "host13 worker ready"]);

    let builds: Vec<Value> = serde_json::from_str(&lab.stack_ok("version --format json")).expect("JSON");
    let own = &builds[0]["version"];
    assert_eq!(format!("stack {}", own.as_str().expect("a version")), lab.stack_ok("--version").trim());
    assert!(builds.len() == 4 && builds.iter().all(|build| build["version"] == *own), "{builds:?}");

    let again = lab.stack("node add ssh://root@198.18.0.13");
    assert_eq!(again.status.code(), Some(1));
    assert!(text(&again).contains("is in a cluster") || text(&again).contains("already"), "{}", text(&again));
    let absent = lab.stack("node add ssh://root@198.18.0.99");
    assert_eq!(absent.status.code(), Some(1));
    assert!(text(&absent).contains("ssh cannot connect to it"), "{}", text(&absent));
}

#[test]
fn a_cluster_of_03857fe8_is_upgraded_over_ssh() {
    let earlier = stack_testenv::tool("releases/03857fe8");
    let (shelf, mut lab) = (crate::upgrade::Shelf::new(), Lab::new());
    for number in 11..=12 {
        lab.start_host(number);
        // That release does not wait for a restarting host, and unoptimised daemons start slowly.
        let settings = lab.path(&format!("host{number}/etc/stack/stackd.toml"));
        fs::write(&settings, fs::read_to_string(&settings).unwrap() + "node_timeout = \"30s\"\n").unwrap();
    }
    lab.stack_ok(&format!("cluster create ssh://root@198.18.0.11 --name lab --from {}", earlier.display()));
    lab.stack_ok(&format!("node add ssh://root@198.18.0.12 --from {}", earlier.display()));
    let image = stack_testenv::root::busybox_tar_file(lab.directory.path());
    lab.stack_ok(&format!("image import {} busybox:test", image.display()));
    fs::write(lab.path("shop.yml"), crate::web(2, "hello")).unwrap();
    lab.stack_ok(&format!("deploy {}", lab.path("shop.yml").display()));
    let column = |command: &str, pointer: &str| {
        let rows: Vec<Value> = serde_json::from_str(&lab.stack_ok(&format!("{command} --format json"))).unwrap();
        rows.iter().map(|row| row.pointer(pointer).unwrap().clone()).collect::<Vec<_>>()
    };
    let upgrade = |arguments: String, code, expected: &str| {
        let output = lab.stack(&format!("cluster upgrade --no-backup {arguments}"));
        assert!(output.status.code() == Some(code) && text(&output).contains(expected), "{}", text(&output));
    };
    let (tasks, present) = (column("ps --all", "/id"), programs().display().to_string());

    upgrade(present.clone(), 1, "Pass `--ssh-user USER`");
    let broken = shelf.broken_release("broken", &[]);
    upgrade(format!("{broken} --ssh-user root --ssh host11=ssh://root@198.18.0.12"), 1, "reached another host");
    upgrade(format!("{broken} --ssh-user root --host-timeout 10s"), 4, "it has its previous programs again");
    let until = std::time::Instant::now() + TIMEOUT;
    while !lab.stack("node ls").status.success() {
        assert!(std::time::Instant::now() < until, "the previous daemon does not respond");
        std::thread::sleep(std::time::Duration::from_millis(300));
    }
    assert_eq!(column("node ls", "/description/protocol"), [14, 14]);

    // A client is lost before it confirms the last host, which would go back later.
    let mut client = lab.in_namespace(&lab.name, &format!("{present}/stack"));
    client.args(["cluster", "upgrade", "--no-backup", "--ssh-user", "root", "--host-timeout", "5m", &present]);
    let mut client = client.stderr(Stdio::null()).spawn().unwrap();
    let is_upgraded = |node: &Value| node["description"]["protocol"] != 14;
    let nodes = || serde_json::from_slice::<Vec<Value>>(&lab.stack("node ls --format json").stdout);
    while !nodes().is_ok_and(|nodes| nodes.iter().all(is_upgraded)) {
        assert_eq!(client.try_wait().unwrap(), None);
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    client.kill().unwrap();
    client.wait().unwrap();
    upgrade(present.clone(), 1, "host12: it still tries the programs of another upgrade");
    upgrade(format!("{present} --ssh-user root"), 0, "all hosts run");
    assert_eq!(column("node ls", "/description/protocol"), [stack_model::node::PROTOCOL; 2]);
    assert_eq!(column("ps --all", "/id"), tasks);
}
