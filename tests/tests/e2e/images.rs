//! Real-world image layouts, and resolving image names at deploy time.

use std::process::Command;

use serde_json::{Value, json};
use stack_testenv::namespaced::{NamespacedCluster, text};
use stack_testenv::registry::Registry;
use stack_testenv::root::{busybox_tar, busybox_tar_file};

use crate::cluster;
use crate::failures::gateway;
use crate::forwarder::Forwarder;
use crate::standalone::docker;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const EMPTY_LAYER: [u8; 1024] = [0; 1024];

/// One host that can reach a registry, and the registry's name on that host.
fn host_with(registry: &Registry, flags: &[&str]) -> (NamespacedCluster, String, Forwarder) {
    let forwarder = Forwarder::start(registry.address().parse().unwrap());
    let insecure = format!("gateway:{}", forwarder.port);
    let cluster = cluster(1, 1, &[&["--insecure-registry", &insecure], flags].concat());
    let name = format!("{}:{}", gateway(&cluster), forwarder.port);
    (cluster, name, forwarder)
}

fn layer(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

fn sh(directory: &std::path::Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Pushes an index in which this host's image is the last entry.
fn put_index(registry: &Registry, name: &str, manifest: &str, linux: usize, windows: usize) {
    let decoy = registry.put_content(name, &[&EMPTY_LAYER], &json!({})).unwrap();
    let attestation = decoy.replace("application/vnd.oci.image.layer.v1.tar", "application/vnd.in-toto+json");
    let [decoy, attestation, image] = [&decoy, &attestation, manifest].map(|text| {
        let digest = registry.put_manifest(name, "part", MANIFEST, text.as_bytes()).unwrap();
        json!({"mediaType": MANIFEST, "digest": digest, "size": text.len()})
    });
    let on = |descriptor: &Value, os: &str, architecture: &str| {
        let mut descriptor = descriptor.clone();
        descriptor["platform"] = json!({"os": os, "architecture": architecture});
        descriptor
    };
    let (own, other) = if cfg!(target_arch = "aarch64") { ("arm64", "amd64") } else { ("amd64", "arm64") };
    let mut manifests = vec![on(&decoy, "windows", own); windows];
    manifests.extend(vec![on(&attestation, "unknown", "unknown"); linux]);
    let foreign = [other, "386", "arm", "ppc64le", "s390x", "riscv64", "mips64le"];
    manifests.extend(foreign[..linux - 1].iter().map(|architecture| on(&decoy, "linux", architecture)));
    manifests.push(on(&image, "linux", own));
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
    registry.put_manifest(name, "latest", INDEX, index.to_string().as_bytes()).unwrap();
}

#[test]
fn the_shapes_of_25_official_images_pull_and_run() {
    let registry = Registry::start().unwrap();
    let (cluster, address, _forwarder) = host_with(&registry, &[]);
    let (socket, base) = (cluster.host("node1").docker_host, busybox_tar());
    let shapes: Vec<&str> = include_str!("image-shapes.txt").lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(shapes.len(), 25);
    for shape in shapes {
        let fields: Vec<&str> = shape.split_whitespace().map(|field| if field == "-" { "" } else { field }).collect();
        let [name, count, empty, linux, windows, user, workdir, signal, volumes] = fields[..] else {
            panic!("{shape}")
        };
        let (mut layers, mut top) = (vec![base.clone()], String::new());
        for position in (2..=count.parse::<u8>().unwrap()).map(|position| position.to_string()) {
            if empty.split(',').any(|at| at == position) {
                layers.push(EMPTY_LAYER.to_vec());
            } else {
                let accounts = "root:x:0:0::/:\nmemcache:x:98:98::/:\nhaproxy:x:99:99::/:\n";
                layers.push(layer(&[("top", &position), ("etc/passwd", accounts)]));
                top = position;
            }
        }
        let paths: serde_json::Map<_, _> =
            volumes.split_terminator(',').map(|path| (path.to_owned(), json!({}))).collect();
        let script = format!(
            r#"for path in {}; do grep -q " $path " /proc/mounts; done; echo "$(cat /top) $(id -un) $PWD""#,
            volumes.replace(',', " ")
        );
        let config = json!({"Cmd": ["sh", "-ec", script], "User": user, "WorkingDir": workdir, "StopSignal": signal, "Volumes": paths});
        let layers: Vec<&[u8]> = layers.iter().map(Vec::as_slice).collect();
        let manifest = registry.put_content(name, &layers, &config).unwrap();
        put_index(&registry, name, &manifest, linux.parse().unwrap(), windows.parse().unwrap());
        let or = |text: &'static str, default| if text.is_empty() { default } else { text };
        let seen = sh(cluster.scratch(), &format!("docker --host {socket} run --rm {address}/{name}"));
        assert_eq!(seen, format!("{top} {} {}\n", or(user, "root"), or(workdir, "/")), "{name}");
    }
    cluster.down();
}

/// Whether a deploy of an image is accepted, and its output with the digest.
fn deploy(cluster: &NamespacedCluster, image: &str) -> (bool, String) {
    let file = format!("name: shop\nservices: {{app: {{image: '{image}', deploy: {{replicas: 0}}}}}}");
    let output = cluster.stack(&["deploy", "--format", "json", &cluster.file("app.yml", &file)]);
    (output.status.success(), text(&output))
}

fn assert_deploy(cluster: &NamespacedCluster, image: &str, succeeds: bool, part: &str) {
    let (success, output) = deploy(cluster, image);
    assert!(success == succeeds && output.contains(part), "{image}, expected `{part}`: {output}");
}

#[test]
fn a_deploy_finds_each_name_that_a_docker_client_has_just_given() {
    stack_testenv::require(&["docker"]);
    let registry = Registry::start().unwrap();
    let (cluster, address, _forwarder) = host_with(&registry, &[]);
    let run = |words: &[&str]| {
        let output = docker(&cluster, "node1", words);
        assert!(output.status.success(), "{}", text(&output));
    };
    let mut known = Vec::new();
    for version in 1..=4 {
        let file = cluster.file("Dockerfile", &format!("FROM scratch\nENV VERSION={version}\nCOPY Dockerfile /"));
        let context = cluster.scratch().join("context");
        std::fs::create_dir_all(&context).unwrap();
        std::fs::copy(file, context.join("Dockerfile")).unwrap();
        let tag = format!("ci:{version}");
        run(&["build", "-t", &tag, "-t", "ci:latest", "-t", "ci:stable", context.to_str().unwrap()]);
        let digests = ["ci:stable", "ci:latest", &tag].map(|image| {
            let (_, output) = deploy(&cluster, image);
            output.split_once("sha256:").unwrap_or_else(|| panic!("{output}")).1[..64].to_owned()
        });
        assert!(
            digests.iter().all(|digest| *digest == digests[2] && !known.contains(digest)),
            "{version}: {digests:?}"
        );
        known.extend(digests);
    }
    run(&["tag", "ci:1", "ci:latest"]);
    assert_deploy(&cluster, "ci:latest", true, &known[0]);

    let pulled = format!("{address}/app:1");
    let digest = registry.put_image("app", "1", &layer(&[("version", "0")]), &json!({})).unwrap();
    run(&["pull", &pulled]);
    run(&["tag", &pulled, "ci:latest"]);
    assert_deploy(&cluster, "ci:latest", true, &digest);
    cluster.down();
}

/// The steps of docs/start/migration.md.
#[test]
fn the_image_of_a_task_can_be_taken_back_to_docker_after_a_rollback() {
    stack_testenv::require(&["docker"]);
    let cluster = cluster(1, 1, &[]);
    let run = |words: &[&str]| {
        let output = docker(&cluster, "node1", words);
        assert!(output.status.success(), "{}", text(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let tar = busybox_tar_file(cluster.scratch());
    let file = "name: shop\nservices: {db: {image: 'shop-db:1', init: true, command: [sleep, '999']}}";
    for version in ["ENV VERSION=1", "ENV VERSION=2"] {
        run(&["import", "--change", version, tar.to_str().unwrap(), "shop-db:1"]);
        cluster.stack_ok(&["deploy", &cluster.file("app.yml", file)]);
    }
    cluster.stack_ok(&["rollback", "shop"]);
    let listed = cluster.stack_ok(&["ps", "shop"]);
    let task = listed.lines().find(|line| line.contains(" running ")).and_then(|line| line.split(' ').next()).unwrap();
    let archive = cluster.scratch().join("shop-db.tar").display().to_string();
    run(&["save", "--output", &archive, &run(&["inspect", "-f", "{{.Image}}", task])]);
    let loaded = run(&["load", "--input", &archive]);
    run(&["tag", loaded.rsplit(' ').next().unwrap(), "returned:1"]);
    assert_eq!(run(&["run", "--rm", "returned:1", "sh", "-c", "echo $VERSION"]), "1");
    cluster.down();
}

#[test]
fn deploy_never_silently_keeps_an_old_image() {
    let mut registry = Registry::start_with_password("ci", "valid").unwrap();
    let (cluster, address, _forwarder) = host_with(&registry, &["--set", "registry_listen=\"0.0.0.0:5000\""]);
    let login = |password: &str| {
        let input = std::fs::File::open(cluster.file("password", password)).unwrap();
        let output =
            cluster.command(&["registry", "login", &address, "--username", "ci"]).stdin(input).output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
    };
    let image = format!("{address}/team/my_app:1");
    let digest = registry.put_image("team/my_app", "1", &layer(&[("version", "2")]), &json!({})).unwrap();
    login("valid");
    let mirrored = format!("{}:5000/{}", cluster.host("node1").address, image.replacen(':', "_", 1));
    assert_deploy(&cluster, &mirrored, true, &digest);

    cluster.stack_ok(&["image", "import", busybox_tar_file(cluster.scratch()).to_str().unwrap(), &image]);
    assert_deploy(&cluster, &image, true, "is not queried");
    cluster.stack_ok(&["image", "pull", &image]);
    assert_deploy(&cluster, &image, true, &digest);

    login("expired");
    assert_deploy(&cluster, &image, false, "renew the login");
    registry.stop();
    assert_deploy(&cluster, &image, true, "using the last known version");
    cluster.down();
}

#[test]
fn cluster_registry_uses_its_certificate_names_and_follows_a_renewal() {
    let directory = tempfile::tempdir().unwrap();
    let issue = || {
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key";
        sh(
            directory.path(),
            &format!("openssl req -x509 {key} -subj /CN=r -addext subjectAltName=DNS:registry.test -out crt"),
        );
    };
    issue();
    let setting = |key: &str, file: &str| format!("{key}=\"{}\"", directory.path().join(file).display());
    let (certificate, key) = (setting("registry_certificate", "crt"), setting("registry_key", "key"));
    let cluster = cluster(1, 1, &["--set", "registry_listen=\"0.0.0.0:5000\"", "--set", &certificate, "--set", &key]);
    let host = cluster.host("node1");
    assert_deploy(&cluster, "registry.test:5000/busybox:test", true, "revision");
    issue();

    sh(cluster.scratch(), &format!("docker --host {} save --output image.tar busybox:test", host.docker_host));
    cluster.stack_ok(&["image", "push", "other.test/team/my_app:1", "--input", "image.tar"]);
    assert_deploy(&cluster, "other.test/team/my_app:1", true, "revision");

    let public = cluster.file("key.pub", &sh(directory.path(), "openssl pkey -in key -pubout"));
    cluster.stack_ok(&["image", "trust", "add", "release", "--key", &public, "--image", "registry.test:5000/busy*"]);
    for image in ["busybox:test", "registry.test:5000/busybox:test"] {
        assert_deploy(&cluster, image, false, "requires a signature");
    }
    let route = format!("registry.test:5000:{}", host.address);
    cluster.wait("the renewed certificate", || {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--cacert", "crt", "--resolve", &route, "https://registry.test:5000/v2/"]);
        let output = curl.current_dir(&directory).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    cluster.down();
}
