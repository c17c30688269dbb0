//! Real-world stack files and their companion files, on three hosts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::json;
use stack_testenv::namespaced::{NamespacedCluster, Shape, text};
use stack_testenv::root::busybox_tar;

/// Variables that the files require.
const VARIABLES: [(&str, &str); 4] =
    [("GRAFANA_PASSWORD", "x"), ("DOMAIN", "example.com"), ("BASE_URL", "https://x"), ("RELEASE", "7")];
/// The companion files, each with a string that its container prints.
const BESIDE: [(&str, &str); 9] = [
    ("db_password.txt", "the word of the database\n"),
    ("nginx.conf", "# of the balancer\n"),
    ("Caddyfile", "# of the proxy\n"),
    ("synapse/homeserver.yaml", "# of the chat server\n"),
    ("element-config.json", "{\"of\": \"the chat client\"}\n"),
    ("db.env", "MYSQL_USER=nextcloud\n"),
    (".env", "DB_PASSWORD=x\n"),
    (".env.production", "REDIS_HOST=redis\n"),
    ("mailserver.env", "ENABLE_CLAMAV=0\n"),
];
/// Host paths that the files expect, which the test relocates under its own directory.
const OF_HOSTS: [&str; 8] = [
    "/var/run/docker.sock:",
    "/var/lib/docker/volumes:",
    "/etc/localtime:",
    "/etc/timezone:",
    "/etc/prometheus:",
    "/lib/modules:",
    "/run/dbus:",
    "/srv/",
];

/// A directory shared by all hosts.
const SHARED: &str = "{type: none, o: bind, device: /srv/}";

/// A stand-in for every program. It prints its inputs and keeps running.
const SERVER: &str = "#!/bin/busybox sh
cat /run/secrets/* /etc/nginx/nginx.conf /etc/caddy/Caddyfile /config/homeserver.yaml /app/config.json 2>/dev/null
trap 'exit 0' TERM INT
sleep 1000000 &
wait
";
/// A stand-in for health check commands, including the shell.
const PROBE: &str = "#!/bin/busybox true
";

/// A `docker save` archive of one image with many names.
fn archive(directory: &Path, names: &BTreeSet<String>) -> String {
    let mut layer = tar::Archive::new(std::io::Cursor::new(busybox_tar()));
    let mut with_programs = tar::Builder::new(Vec::new());
    for entry in layer.entries().expect("entries") {
        let mut entry = entry.expect("an entry");
        let mut header = entry.header().clone();
        let path = entry.path().expect("a path").into_owned();
        if path.ends_with("sh") {
            continue;
        }
        match entry.link_name().expect("a link") {
            Some(link) => with_programs.append_link(&mut header, path, link).expect("added"),
            None => with_programs.append_data(&mut header, path, &mut entry).expect("added"),
        }
    }
    let mut program = |path: &str, content: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_size(content.len().try_into().expect("small"));
        with_programs.append_data(&mut header, path, content.as_bytes()).expect("added");
    };
    for server in ["server", "cron.sh", "usr/local/bin/bash"] {
        program(server, SERVER);
    }
    for probe in ["bin/sh", "bin/pg_isready", "bin/redis-cli", "bin/mc"] {
        program(probe, PROBE);
    }
    let place = directory.join("archive");
    std::fs::create_dir(&place).expect("made");
    std::fs::write(place.join("layer.tar"), with_programs.into_inner().expect("finished")).expect("written");
    let sum = std::process::Command::new("sha256sum").arg(place.join("layer.tar")).output().expect("sha256sum runs");
    let digest = String::from_utf8_lossy(&sum.stdout).split_whitespace().next().expect("a digest").to_owned();
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/server"]},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]},
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": names, "Layers": ["layer.tar"]}]);
    std::fs::write(place.join("config.json"), config.to_string()).expect("written");
    std::fs::write(place.join("manifest.json"), manifest.to_string()).expect("written");
    let path = directory.join("saved.tar");
    let mut saved = tar::Builder::new(std::fs::File::create(&path).expect("made"));
    for part in ["manifest.json", "config.json", "layer.tar"] {
        saved.append_path_with_name(place.join(part), part).expect("added");
    }
    saved.finish().expect("finished");
    path.display().to_string()
}

/// Copies a stack file and its companions into their own directory.
fn lay_out(cluster: &NamespacedCluster, original: &Path) -> PathBuf {
    let name = original.file_stem().expect("a name").to_string_lossy().into_owned();
    let directory = cluster.scratch().join("projects").join(&name);
    let of_host = cluster.scratch().join("host");
    let mut content = std::fs::read_to_string(original).expect("read");
    // The test images have the right names but not the right digests, test machines lack the USB devices and file
    // servers, and limits cannot be raised without full capabilities.
    for (written, here) in [
        ("/dev/ttyUSB0:/dev/ttyUSB0", "/dev/null:/dev/ttyUSB0"),
        ("{type: nfs, o: \"addr=10.0.0.5,rw,nfsvers=4\", device: \":/export/registry\"}", SHARED),
        ("{soft: -1, hard: -1}", "1024"),
        ("65536", "1024"),
        ("20000", "1000"),
        ("40000", "1024"),
        ("{soft: 65535, hard: 65535}", "1024"),
        ("{soft: 262144, hard: 262144}", "1024"),
    ] {
        content = content.replace(written, here);
    }
    for path in OF_HOSTS {
        std::fs::create_dir_all(of_host.join(path.trim_matches(['/', ':']))).expect("made");
        content = content.replace(path, &format!("{}{path}", of_host.display()));
    }
    let content = content.lines().map(|line| line.split("@sha256:").next().unwrap_or_default());
    let content = content.collect::<Vec<_>>().join("\n");
    std::fs::create_dir_all(&directory).expect("made");
    for (name, content) in BESIDE {
        let path = directory.join(name);
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("made");
        std::fs::write(path, content).expect("written");
    }
    let file = directory.join("compose.yml");
    std::fs::write(&file, content).expect("written");
    file
}

/// A stack is named after its directory, regardless of the file.
fn name_of(file: &Path) -> String {
    file.parent().and_then(Path::file_name).expect("a name").to_string_lossy().into_owned()
}

fn stack(cluster: &NamespacedCluster, path: &Path, arguments: &[&str]) -> Output {
    let (file, name) = (path.display().to_string(), name_of(path));
    let arguments = [arguments, &["-f", &file, "--name", &name]].concat();
    cluster.command(&arguments).envs(VARIABLES).output().expect("stack runs")
}

/// Writes a vendor's CDI specification, as found on GPU hosts.
fn describe_gpu(directory: &Path) {
    let gpu = json!({
        "cdiVersion": "0.6.0", "kind": "nvidia.com/gpu",
        "devices": [{"name": "all", "containerEdits": {"deviceNodes": [{"path": "/dev/null"}]}}],
    });
    std::fs::write(directory.join("nvidia.json"), gpu.to_string()).expect("written");
}

#[test]
fn real_world_stack_files_run_with_their_companion_files() {
    let devices = tempfile::tempdir().expect("a directory");
    describe_gpu(devices.path());
    let flags = ["--set".to_owned(), format!("cdi_directories=[\"{}\"]", devices.path().display())];
    let cluster = NamespacedCluster::up(&Shape { nodes: 3, controllers: 1, flags: flags.to_vec() });
    let real = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/stackfile/tests/files/real");
    let mut originals: Vec<PathBuf> =
        std::fs::read_dir(real).expect("files").map(|entry| entry.expect("a file").path()).collect();
    originals.sort();
    assert!(originals.len() >= 25);
    let mut files: Vec<PathBuf> = originals.iter().map(|original| lay_out(&cluster, original)).collect();

    let mut images = BTreeSet::new();
    for file in &files {
        let named = stack(&cluster, file, &["config", "--images"]);
        assert!(named.status.success(), "{}: {}", file.display(), text(&named));
        images.extend(String::from_utf8_lossy(&named.stdout).lines().map(str::to_owned));
    }
    cluster.stack_ok(&["image", "load", "-i", &archive(cluster.scratch(), &images)]);
    cluster.stack_ok(&["node", "label", "node2", "postgres=true"]);
    let key = cluster.file("key.txt", "the key of django\n");
    cluster.stack_ok(&["secret", "create", "django_key", &key]);

    // Stacks that publish the same port run one after another.
    let mut output = String::new();
    while !files.is_empty() {
        let (mut running, mut later) = (Vec::new(), Vec::new());
        for file in files {
            let deployed = stack(&cluster, &file, &["deploy", "--detach"]);
            if deployed.status.success() {
                running.push(file);
            } else {
                assert!(text(&deployed).contains("already published"), "{}: {}", file.display(), text(&deployed));
                later.push(file);
            }
        }
        assert!(!running.is_empty(), "{later:?}");
        for file in &running {
            let runs = stack(&cluster, file, &["deploy", "--timeout", "3m"]);
            assert!(runs.status.success(), "{}: {}", file.display(), text(&runs));
        }
        for file in running {
            let name = name_of(&file);
            output.push_str(&cluster.stack_ok(&["logs", &name]));
            cluster.stack_ok(&["rm", &name]);
        }
        files = later;
    }
    for (name, message) in BESIDE.iter().filter(|(name, _)| !name.ends_with("env") && !name.starts_with(".env")) {
        assert!(output.contains(message.trim_end()), "{name} did not come along: {output}");
    }
    assert!(output.contains("the key of django"), "{output}");
    cluster.down();
}

#[test]
fn a_health_check_may_connect_to_the_name_of_its_service() {
    let cluster = crate::cluster(1, 1, &[]);
    let server = |name: &str| {
        let test = format!("wget -qO- http://{name}/hostname");
        json!({
            "image": "busybox:test",
            "init": true,
            "command": "httpd -f -p 80 -h /etc",
            "healthcheck": {"test": test, "interval": "200ms", "timeout": "60s", "retries": 500},
        })
    };
    let mut file = json!({"name": "shop", "services": {"web": server("web"), "db": server("store")}});
    file["services"]["db"]["container_name"] = json!("store");
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &file.to_string())]);
    assert_eq!(cluster.stack_ok(&["exec", "shop/web", "--", "wget", "-qO-", "http://db/hostname"]).trim(), "store");
    cluster.down();
}
