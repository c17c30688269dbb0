//! The Docker CLI 29 with Compose 5, and what API 1.52 to 1.57 have added.

use std::path::Path;

use http_body_util::BodyExt as _;
use hyper::Method;
use serde_json::{Value, json};

use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, loopback_up, program, served};

/// Runs the CLI, which must succeed.
async fn docker(served: &Served, directory: &Path, line: &str) -> String {
    let (tools, settings) = (stack_testenv::tool("docker-29"), served.root.join("cli-29"));
    std::fs::create_dir_all(&settings).unwrap();
    std::fs::write(
        settings.join("config.json"),
        json!({ "cliPluginsExtraDirs": [tools, stack_testenv::tool("new")] }).to_string(),
    )
    .unwrap();
    let mut command = tokio::process::Command::new(tools.join("docker"));
    command.args(line.split(' ')).current_dir(directory).env("DOCKER_CONFIG", settings);
    command.env("DOCKER_HOST", format!("unix://{}", served.socket.display()));
    command.env_remove("DOCKER_CONTEXT").env_remove("DOCKER_BUILDKIT").env_remove("DOCKER_API_VERSION");
    let (is_fine, output) = program(&mut command).await;
    assert!(is_fine, "docker {line}:\n{output}");
    output.trim_end().to_owned()
}

#[test]
fn the_cli_negotiates_a_version_of_docker_29() {
    stack_testenv::require_tool("docker-29");
    served("docker-29-cli", async |served| {
        import_box(&served).await;
        let run = async |line: &str| docker(&served, &served.root, line).await;
        let version: f64 = run("version -f {{.Client.APIVersion}}").await.parse().unwrap();
        assert!(version >= 1.52, "{version}");
        assert!(run("info").await.contains("Server Version: 29."));
        run("network create --subnet 10.77.0.0/24 front").await;
        run("run -d --name one --annotation team=a --network front -v data:/data box:1 sleep 600").await;
        run("run --name two --annotation team=b box:1 touch /file").await;
        assert_eq!(run("ps -a --filter annotation=team=b --format {{.Names}}").await, "two");
        assert_eq!(run("ps -a --filter annotation=team --format {{.Names}}").await, "two\none");
        assert_eq!(run("ps -aq --filter annotation=other").await, "");

        let status: Value = serde_json::from_str(&run("network inspect front").await).unwrap();
        let expected = json!({"10.77.0.0/24": {"IPsInUse": 4, "DynamicIPsAvailable": 252}});
        assert_eq!(status[0]["Status"]["IPAM"]["Subnets"], expected);
        let usage = run("system df --format {{.Type}}:{{.TotalCount}}:{{.Active}}").await;
        assert_eq!(usage, "Images:2:1\nContainers:2:1\nLocal Volumes:2:2\nBuild Cache:0:0");
        assert!(run("system df -v").await.contains("data"));
        assert!(run("images").await.contains("box:1"));
        assert!(run("stats --no-stream --format {{.PIDs}} one").await == "1");
        let events = run("events --since 1 --until 0s --filter container=two --format {{.Action}}").await;
        assert!(events.starts_with("create") && events.ends_with("die"), "{events}");

        run("network connect bridge one").await;
        run("save -o box.tar box:1").await;
        assert_eq!(run("load -i box.tar").await, "Loaded image: box:1");
        run("rm -f one two").await;
        assert!(run("system prune -af --volumes").await.contains("front"));
    });
}

const COMPOSE: &str = r#"
services:
  db:
    image: box:1
    command: sh -c "echo rows >/data/up; exec sleep 600"
    init: true
    volumes: ["state:/data"]
    healthcheck: {test: cat /data/up, interval: 100ms, retries: 300}
  web:
    build: .
    command: httpd -f -p 80 -h /site
    init: true
    ports: ["127.0.0.1::80"]
    depends_on: {db: {condition: service_healthy}}
volumes:
  state:
"#;

#[test]
fn compose_5_builds_updates_and_removes_a_project() {
    stack_testenv::require_tool("docker-29");
    served("docker-29-compose", async |served| {
        loopback_up();
        import_box(&served).await;
        let files = [("compose.yaml", COMPOSE), ("Dockerfile", "FROM box:1\nCOPY page /site/\n"), ("page", "first")];
        let project = Project::new(&served, "shop", &files);
        let compose = async |line: &str| docker(&served, &project.directory, &format!("compose {line}")).await;
        assert!(compose("start --help").await.contains("--wait-timeout"), "Compose 2 has taken its place");
        compose("up --build --wait").await;
        let db = compose("ps -q db").await;
        assert_eq!(compose("exec -T web cat /site/page").await, "first");
        assert!(compose("port web 80").await.starts_with("127.0.0.1:"));
        project.write("page", "second");
        compose("up --build --wait").await;
        assert_eq!(compose("exec -T web cat /site/page").await, "second");
        assert_eq!(compose("ps -q db").await, db);
        assert!(compose("run --rm -T --no-deps db cat /data/up").await.starts_with("rows"));
        compose("up --wait --scale web=2").await;
        assert_eq!(compose("ps -q web").await.lines().count(), 2);
        assert!(compose("images").await.contains("shop-web"));
        compose("down --volumes --rmi local").await;
        assert_eq!(served.get("/containers/json?all=1").await, json!([]));
        // The anonymous volume that the update has passed on stays, as with Docker.
        assert_eq!(served.refused(Method::GET, "/volumes/shop_state").await.0, 404);
    });
}

#[test]
fn a_umask_applies_to_the_first_process_and_to_execs() {
    served("docker-29-umask", async |served| {
        let body = |mask: u32| json!({"Image": "made:1", "Cmd": ["sh", "-c", "umask; sleep 600"], "HostConfig": {"Umask": mask}});
        assert_eq!(served.post_json("/containers/create", &body(0o1000)).await.0, 400);
        assert_eq!(served.post_json("/containers/create?name=one", &body(0o077)).await.0, 201);
        assert_eq!(served.post("/containers/one/start").await, 204);
        assert_eq!(served.get("/containers/one/json").await["HostConfig"]["Umask"], 0o077);
        let run = async |arguments: &[&str]| crate::clients::served::run(&served, arguments).await;
        crate::clients::served::until("its output", async || run(&["logs", "one"]).await == "0077\n").await;
        assert_eq!(run(&["exec", "one", "sh", "-c", "umask"]).await, "0077\n");
        assert_eq!(run(&["run", "--rm", "made:1", "sh", "-c", "umask"]).await, "0022\n");
    });
}

#[test]
fn an_update_sets_and_clears_the_limits_of_a_device() {
    let disks = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let disks =
        disks.filter(|disk| std::fs::read_to_string(disk.path().join("size")).is_ok_and(|size| size.trim() != "0"));
    // Loop devices belong to other tests, and come and go.
    let mut paths =
        disks.map(|disk| format!("/dev/{}", disk.file_name().display())).filter(|path| !path.contains("loop"));
    let disk = paths.find(|path| Path::new(path).exists()).unwrap_or_else(|| stack_testenv::skip("there is no disk"));
    served("docker-29-devices", async move |served| {
        served.start(&"1".repeat(64), "one", "sleep 600").await;
        let line = "cat /sys/fs/cgroup/io.max /sys/fs/cgroup/blkio/blkio.throttle.read_bps_device 2>/dev/null; true";
        for (limits, is_limited) in [(json!([{"Path": disk, "Rate": 7_654_321}]), true), (json!([]), false)] {
            let (status, message) =
                served.post_json("/containers/one/update", &json!({"BlkioDeviceReadBps": limits})).await;
            assert_eq!(status, 200, "{message}");
            let rules = crate::clients::served::run(&served, &["exec", "one", "sh", "-c", line]).await;
            assert_eq!(rules.contains("7654321"), is_limited, "{rules}");
        }
    });
}

/// Programs that negotiate, or send no version, read these fields in earlier releases.
#[test]
fn the_newest_version_keeps_the_fields_that_docker_has_dropped() {
    served("docker-29-fields", async |served| {
        crate::clients::served::run(&served, &["run", "-d", "--name", "one", "made:1", "sleep", "600"]).await;
        for version in ["", "/v1.57"] {
            let settings = &served.get(&format!("{version}/containers/one/json")).await["NetworkSettings"];
            assert_eq!(settings["IPAddress"], settings["Networks"]["bridge"]["IPAddress"]);
            let usage = served.get(&format!("{version}/system/df")).await;
            assert_eq!(usage["LayersSize"].as_u64().unwrap(), usage["ImageUsage"]["TotalSize"]);
            let events = served.send(Method::GET, &format!("{version}/events?since=1&until=0s")).await;
            assert_eq!(events.headers()["content-type"], "application/json");
            let events = events.into_body().collect().await.unwrap().to_bytes();
            assert!(String::from_utf8_lossy(&events).contains(r#""status":"start""#));
        }
        assert_eq!(served.get("/v1.51/system/df").await["ImageUsage"], Value::Null);
        assert_eq!(served.refused(Method::GET, "/images/made:1/attestations").await.0, 501);
    });
}

#[test]
fn a_die_event_announces_a_restart() {
    served("docker-29-restarts", async |served| {
        let run = async |line: &str| crate::clients::served::run(&served, &line.split(' ').collect::<Vec<_>>()).await;
        let exits = async |name: &str| {
            let events =
                run(&format!("events --since 1 --until 0s -f event=die -f container={name} --format json")).await;
            events.lines().map(|line| line.contains(r#""restarting":"true""#)).collect::<Vec<_>>()
        };
        run("run -d --name policy --restart on-failure:1 made:1 cat /absent").await;
        crate::clients::served::until("its second exit", async || exits("policy").await.len() == 2).await;
        assert_eq!(exits("policy").await, [true, false]);
        run("run -d --name manual made:1 sleep 600").await;
        run("restart -t 0 manual").await;
        run("stop -t 0 manual").await;
        // The client rounds `--until` down to a second.
        crate::clients::served::until("its second exit", async || exits("manual").await.len() == 2).await;
        assert_eq!(exits("manual").await, [true, false]);
    });
}
