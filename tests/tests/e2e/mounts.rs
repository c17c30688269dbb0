//! Data under a relative mount is durable, and stays attached regardless of what is on the client's disk.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::{cluster, failover_cluster};

/// A cluster whose scratch directory is both the project and the home directory.
struct Project(NamespacedCluster);

impl Project {
    fn write(&self, path: &str, content: &str, mode: u32) {
        let path = self.0.scratch().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    fn stack_file(&self, rest: &str) {
        let base =
            "{image: 'busybox:test', init: true, command: [sleep, '9999'], deploy: {update_config: {monitor: 100ms}}}";
        self.write("compose.yaml", &format!("name: shop\nx-base: &base {base}\n{rest}"), 0o644);
    }

    /// Returns stdout and stderr combined.
    fn run(&self, command: &str) -> String {
        let output = self.0.command(&[command]).env("HOME", self.0.scratch()).output().unwrap();
        assert!(output.status.success(), "{}\n{}", text(&output), self.0.logs());
        text(&output)
    }

    fn sh(&self, service: &str, script: &str) -> String {
        self.0.stack_ok(&["exec", &format!("shop/{service}"), "--", "sh", "-ec", script]).trim().to_owned()
    }

    fn node(&self, service: &str) -> String {
        self.0.wait_ready(&format!("shop/{service}"), 1)[0]["node"].as_str().unwrap().to_owned()
    }

    fn wait_for(&self, arguments: &[&str], part: &str) {
        self.0.wait(part, || {
            let output = text(&self.0.stack(arguments));
            if output.contains(part) { Ok(()) } else { Err(output) }
        });
    }
}

#[test]
fn the_restore_of_a_foreign_archive_warns_of_shipped_files_and_its_remedy_works() {
    let project = Project(cluster(1, 1, &[]));
    project.write("data/job", "pay once", 0o644);
    project.stack_file("services: {app: {<<: *base, volumes: ['./data:/data']}}");
    project.run("deploy");
    fs::remove_dir_all(project.0.scratch().join("data")).unwrap();
    project.write("later/state", "paid", 0o644);
    let archive = project.0.scratch().join("later.tar");
    let mut tar = Command::new("tar");
    assert!(
        tar.arg("-cf")
            .arg(&archive)
            .arg("-C")
            .arg(project.0.scratch().join("later"))
            .arg(".")
            .status()
            .unwrap()
            .success()
    );
    let restore =
        || text(&project.0.stack(&["volume", "restore", "shop_data", archive.to_str().unwrap(), "--node", "node1"]));
    project.0.stack_ok(&["stop", "shop"]);
    let restored = restore();
    assert!(restored.contains("DATA WARNING: files that a deploy has shipped from ./data"), "{restored}");

    project.0.stack_ok(&["rm", "shop"]);
    let restored = restore();
    assert!(restored.contains("is restored") && !restored.contains("DATA WARNING"), "{restored}");
    project.run("deploy");
    assert_eq!(project.sh("app", "ls /data"), "state");
    project.0.down();
}

const SCRIPT: &str = "#!/bin/sh\nprintf ran\n";

#[test]
fn shipped_files_are_updated_around_the_data_of_the_container() {
    let project = Project(cluster(1, 1, &[]));
    for script in ["a.sh", "b.sh", "hooks/c.sh", "app/d.sh"] {
        project.write(script, SCRIPT, 0o755);
    }
    for file in ["app/edited", "app/plain", "app/gone", "state.json", "keys/id"] {
        project.write(file, "1", 0o600);
    }
    project.stack_file(
        "services:
  web:
    <<: *base
    volumes: ['./a.sh:/a.sh', './b.sh:/app/b.sh:ro', './hooks:/hooks:ro', './app:/app', './state.json:/state', './db:/db']
  user: {<<: *base, user: nobody, volumes: ['~/keys:/keys:ro', './hooks:/keys/hooks:ro']}",
    );
    let plan = project.run("plan");
    assert!(["mount ~/keys", "    edited", "config b.sh"].iter().all(|line| plan.contains(line)), "{plan}");
    let output = project.run("deploy");
    assert!(!output.to_lowercase().contains("warning") && !output.contains("note"), "{output}");
    assert!(project.run("plan").contains("no change"));
    assert_eq!(project.sh("web", "/a.sh; /app/b.sh; /hooks/c.sh; /app/d.sh"), "ran".repeat(4));
    assert_eq!(project.sh("user", "cat /keys/id; /keys/hooks/c.sh"), "1ran");
    project.sh("web", "chown 999 /a.sh /app/plain; printf x | tee /app/edited /app/own /state /db/row");

    for file in ["app/edited", "app/plain", "db/.gitkeep"] {
        project.write(file, "2", 0o600);
    }
    for file in ["app/gone", "state.json"] {
        fs::remove_file(project.0.scratch().join(file)).unwrap();
    }
    for command in ["plan", "deploy"] {
        let output = project.run(command);
        assert!(
            output.contains("DATA WARNING: conflict: ./app/edited") && output.matches("conflict:").count() == 1,
            "{output}"
        );
    }
    let read = "cat /app/plain /app/edited /app/own /state /db/row; stat -c ' %u' /app/plain";
    assert_eq!(project.sh("web", &format!("test ! -e /app/gone; {read}")), "2xxxx 999");

    project.0.stack_ok(&["image", "prune", "--all", "--older-than", "0s"]);
    project.0.stack_ok(&["rollback", "shop"]);
    assert_eq!(project.sh("web", &format!("test -e /app/gone; {read}")), "1xxxx 999");

    project.0.stack_ok(&["rm", "shop"]);
    project.run("deploy");
    assert_eq!(project.sh("web", read), "2xxxx 999");

    fs::remove_file(project.0.scratch().join("b.sh")).unwrap();
    assert!(text(&project.0.stack(&["deploy"])).contains("an empty directory instead of the file /app/b.sh"));
    project.stack_file("services: {web: {<<: *base, volumes: ['./db:/db']}}\nvolumes: {db: }");
    let rejected = project.0.stack(&["deploy"]);
    assert!(!rejected.status.success() && text(&rejected).contains("is in volume shop_db"), "{}", text(&rejected));
    project.stack_file("services: {web: {<<: *base, volumes: ['./renamed:/db']}}");
    assert!(project.run("plan").contains("DATA WARNING: `web` no longer mounts its data at /db"));
    project.0.down();
}

#[test]
fn a_reader_of_100_megabytes_fails_over_and_a_writer_moves_with_its_data() {
    let project = Project(failover_cluster(3, 3, &[]));
    project.write("site/page", "1", 0o644);
    let large = project.0.scratch().join("site/large");
    let mut random = fs::File::open("/dev/urandom").unwrap().take(100 << 20);
    std::io::copy(&mut random, &mut fs::File::create(&large).unwrap()).unwrap();
    project.stack_file("services: {web: {<<: *base, volumes: ['./site:/site']}}");
    project.run("deploy");
    // On a busy machine replication can take longer than the deploy waits for it.
    project.0.wait("a second copy of the files", || {
        let images = project.0.stack_ok(&["image", "ls"]);
        let is_replicated = |row: &str| row.contains("100.0 MiB") && row.matches("node").count() >= 2;
        if images.lines().any(is_replicated) { Ok(()) } else { Err(images) }
    });
    let first = project.node("web");
    project.0.dev(&["kill", &first]);
    project.0.wait("a failover", || if project.node("web") == first { Err(()) } else { Ok(()) });
    let sum = Command::new("md5sum").arg(&large).output().unwrap().stdout;
    assert_eq!(project.sh("web", "md5sum /site/large").as_bytes()[..32], sum[..32]);
    project.0.dev(&["restart", &first]);

    project.sh("web", "rm /site/large; printf x >/site/upload");
    project.wait_for(&["volume", "ls"], "shop_site");
    // The first host still has its unchanged copy, and its previous task until it hears from the leader.
    project.0.wait("a move", || {
        let output = project.0.stack(&["volume", "move", "shop_site", "--to", &first]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    fs::remove_file(large).unwrap();
    project.write("site/page", "2", 0o644);
    assert!(!project.run("deploy").contains("conflict"), "the record of shipped files moved with them");
    assert_eq!(project.node("web"), first);
    assert_eq!(project.sh("web", "cat /site/*; ls -A /site | wc -l"), "2x2");
    project.0.dev(&["kill", &first]);
    project.wait_for(&["ps"], "volume `shop_site` is on");
    project.0.down();
}

#[test]
fn a_deploy_warns_if_only_one_host_has_the_shipped_files() {
    let project = Project(cluster(2, 1, &["--set", "node_timeout=600s"]));
    project.write("site/page", "1", 0o644);
    project.stack_file("services: {web: {<<: *base, volumes: ['./site:/site:ro'], deploy: {replicas: 0}}}");
    project.0.dev(&["kill", "node2"]);
    let output = project.run("deploy");
    assert!(output.contains("too few hosts have a copy"), "{output}");
    project.0.down();
}

#[test]
fn the_old_task_has_its_files_again_after_a_failed_update() {
    let project = Project(cluster(1, 1, &[]));
    project.write("conf/state", "good", 0o644);
    project.stack_file(
        "services:
  web:
    <<: *base
    command: [sh, -c, 'grep good /conf/state && exec sleep 9999']
    volumes: ['./conf:/conf']
    healthcheck: {test: pidof sleep, interval: 300ms, retries: 100}
    deploy: {update_config: {order: start-first, failure_action: rollback, monitor: 1s}}",
    );
    project.run("deploy");
    project.write("conf/state", "bad", 0o644);
    assert_eq!(project.0.stack(&["deploy"]).status.code(), Some(4));
    project.wait_for(&["exec", "shop/web", "--", "cat", "/conf/state"], "good");
    project.0.down();
}

#[test]
fn tmpfs_from_an_earlier_release_is_dropped_with_a_warning_for_good() {
    let project = Project(cluster(1, 1, &[]));
    project.write("data/seed", "1", 0o644);
    // Earlier releases converted `./data:/data` to this.
    let earlier = "services:
  db: {<<: *base, volumes: [{type: tmpfs, target: /data, tmpfs: {mode: 0755}}], configs: [{source: data-seed, target: /data/seed}]}
configs: {data-seed: {file: data/seed}}";
    project.stack_file(earlier);
    project.run("deploy");
    project.stack_file("services: {db: {<<: *base, volumes: ['./data:/data']}}");
    assert!(!project.run("plan").contains("WARNING"));
    project.sh("db", "printf x >/data/row");
    let plan = project.run("plan");
    let (_, remedy) = plan.lines().find_map(|line| line.split_once("copy it first: ")).expect("a warning");
    let mut shell = Command::new("sh");
    let stack = project.0.command(&[]);
    shell.envs(stack.get_envs().filter_map(|(name, value)| Some((name, value?)))).current_dir(project.0.scratch());
    let copied = shell.args(["-c", &remedy.replacen("stack", "\"$0\"", 1)]).arg(stack.get_program()).output().unwrap();
    assert!(copied.status.success(), "{}", text(&copied));
    let output = project.run("deploy");
    assert!(output.find("has data in a tmpfs at /data").unwrap() < output.find("is at revision").unwrap(), "{output}");
    assert_eq!(project.sh("db", "cat /data/row; echo y >>/data/row"), "x");
    project.wait_for(&["volume", "ls"], "shop_data");
    project.stack_file(earlier);
    for arguments in [&["deploy"][..], &["rollback", "shop"]] {
        assert!(text(&project.0.stack(arguments)).contains("would get a tmpfs at /data"));
    }
    project.0.down();
}

#[test]
fn the_volume_of_an_image_survives_restarts_and_updates() {
    let project = Project(cluster(2, 1, &[]));
    project.stack_file(
        "services: {db: {stop_signal: SIGKILL, build: db, volumes: [/cache, './db:/app', /app/modules], deploy: {update_config: {order: start-first, monitor: 100ms}}}}",
    );
    let dockerfile = |rest: &str| {
        let text =
            format!("FROM busybox:test\nRUN mkdir -p /app/modules; printf m >/app/modules/a\nVOLUME /data\n{rest}");
        project.write("db/Dockerfile", &text, 0o644);
    };
    let deploy = |version: u8| {
        dockerfile(&format!("ENV V={version}\nCMD exec sleep 9999"));
        project.run("deploy").matches("anonymous volume at /data, which is not backed up").count()
    };
    assert_eq!(deploy(1), 1);
    project.sh("db", "printf x | tee /data/row /cache/row");
    // Restart more often than a slot's history holds, so that the container that created the volumes is removed.
    for _ in 0..6 {
        project.0.stack_ok(&["restart", "shop/db"]);
    }
    dockerfile("CMD [\"missing\"]");
    assert_eq!(project.0.stack(&["deploy"]).status.code(), Some(4));
    assert_eq!(deploy(2), 0);
    assert_eq!(project.sh("db", "cat /data/row /cache/row /app/modules/a; echo $V"), "xxm2");

    project.write("db/Dockerfile", "FROM busybox:test\nCMD exec sleep 9999", 0o644);
    let output = project.run("deploy");
    assert!(output.contains("DATA WARNING: shop/db no longer mounts its anonymous volume at /data."), "{output}");
    assert!(!project.run("deploy").contains("DATA WARNING"));
    project.stack_file(
        "services: {db: {stop_signal: SIGKILL, build: db, volumes: [/cache, './db:/app', /app/modules, /data]}}",
    );
    assert!(!project.run("deploy").contains("DATA WARNING"));
    assert_eq!(project.sh("db", "cat /data/row"), "x");

    project.stack_file("services: {db: {build: db, volumes: ['rows:/data']}}\nvolumes: {rows: }");
    assert!(project.run("plan").contains("no longer mounts its anonymous volume at /data"));
    let volumes = project.0.host_directory(&project.node("db")).join("state/volumes");
    project.0.stack_ok(&["rm", "shop"]);
    assert_eq!(project.0.stack_ok(&["volume", "ls"]).matches(".own_").count(), 3, "they are kept");
    assert!(project.run("plan").contains("`db` starts without the anonymous volume that it had at /data"));
    project.0.wait("their removal", || {
        let _ = project.0.stack(&["volume", "prune", "--yes"]);
        fs::read_dir(&volumes).unwrap().flatten().find(|entry| entry.file_name() != ".reserve").map_or(Ok(()), Err)
    });
    project.0.down();
}

#[test]
fn a_first_write_at_shutdown_reaches_the_next_version() {
    let project = Project(cluster(2, 1, &[]));
    let script = "cp /d/rows /memory; trap 'cp /memory /d/rows; exit' TERM; touch /up; sleep 9999 & wait";
    let deploy = |version: u8| {
        let service = |name: &str, node: u8| {
            format!(
                "  {name}: {{<<: *base, command: [sh, -c, \"{script} # {version}\"], volumes: ['./{name}:/d'], \
                 healthcheck: {{test: 'test -e /up', interval: 200ms, retries: 100}}, deploy: {{update_config: \
                 {{order: start-first, monitor: 0s}}, placement: {{constraints: [node.hostname == node{node}]}}}}}}\n"
            )
        };
        project.stack_file(&format!("services:\n{}{}", service("stays", 1), service("leaves", version)));
        project.run("deploy")
    };
    let names = ["stays", "leaves"];
    names.iter().for_each(|name| project.write(&format!("{name}/rows"), "1\n", 0o644));
    assert!(deploy(1).contains("`:ro`"));
    names.iter().for_each(|name| drop(project.sh(name, "echo 2 >>/memory")));
    project.write("stays/rows", "local\n", 0o644);
    assert!(deploy(2).contains("conflict: ./stays/rows"));
    assert_eq!(names.map(|name| project.sh(name, "cat /memory")), ["1\n2"; 2]);
    assert_ne!(project.node("stays"), project.node("leaves"));
    project.0.down();
}
