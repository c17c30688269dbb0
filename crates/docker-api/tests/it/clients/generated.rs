//! Differences from Docker that the differential tester found, as small cases.

use hyper::Method;
use serde_json::json;

use crate::clients::served::{archive, fails, run, served};

const WAITS: &str = "trap 'exit 0' TERM; while :; do sleep 0.05; done";

#[test]
fn restart_keeps_the_container_and_its_last_exit() {
    served("generated-restart", async |served| {
        run(
            &served,
            &["run", "-d", "--rm", "--name", "web", "--expose", "81", "-e", "A=1", "made:1", "sh", "-c", WAITS],
        )
        .await;
        assert_eq!(served.post("/containers/web/restart?t=0").await, 204);
        let state = served.get("/containers/web/json").await["State"].take();
        assert!(state["Running"] == true && state["FinishedAt"].as_str().unwrap().starts_with('2'), "{state}");
        assert!(run(&served, &["ps", "--format", "{{.Ports}}"]).await.contains("81/tcp"));
        assert_eq!(run(&served, &["exec", "-e", "A", "web", "sh", "-c", "echo ${A-unset}"]).await.trim(), "unset");
        let waiting = served.send(Method::POST, "/containers/web/wait?condition=removed").await;
        run(&served, &["rm", "-f", "web"]).await;
        let body = http_body_util::BodyExt::collect(waiting.into_body()).await.unwrap().to_bytes();
        assert_eq!(body, r#"{"StatusCode":137}"#, "there is no SIGTERM first");
    });
}

#[test]
fn inspect_distinguishes_a_failed_start_from_an_exit() {
    served("generated-ends", async |served| {
        fails(&served, &["run", "--name", "never", "made:1", "/missing"]).await;
        let format = "{{.State.Status}} {{.State.ExitCode}}";
        assert_eq!(run(&served, &["inspect", "-f", format, "never"]).await.trim(), "created 127");
        run(&served, &["run", "--name", "ended", "--health-cmd", ":", "made:1", "sh", "-c", ":"]).await;
        let format = "{{.State.Status}} {{.State.Health.Status}} {{.NetworkSettings.Networks.bridge.IPAddress}}";
        assert_eq!(run(&served, &["inspect", "-f", format, "ended"]).await.trim(), "exited unhealthy");
    });
}

#[test]
fn a_created_container_has_its_settings_and_directories() {
    served("generated-create", async |served| {
        let host = tempfile::tempdir().unwrap();
        let source = host.path().join("missing").display().to_string();
        let mount = format!("type=bind,src={source},dst=/m");
        assert!(fails(&served, &["create", "--mount", &mount, "made:1", "sh"]).await.contains("does not exist"));
        let body = json!({
            "Image": "made:1", "Cmd": ["sh"], "WorkingDir": "/new/app", "StopTimeout": -1,
            "HostConfig": {"Memory": 64 << 20, "Binds": [format!("{source}:/m/:ro")]},
        });
        assert_eq!(served.post_json("/containers/create?name=web", &body).await.0, 201);
        let format =
            "{{.Config.StopTimeout}} {{.HostConfig.MemorySwap}} {{range .Mounts}}{{.Destination}}:{{.Mode}} {{end}}";
        let shown = run(&served, &["inspect", "-f", format, "web"]).await;
        assert!(shown.starts_with("-1 134217728 /m:ro "), "{shown}");
        assert_eq!(served.put("/containers/web/archive?path=/new/app", archive()).await.0, 200);
    });
}

#[test]
fn a_read_only_tmpfs_can_have_a_volume_within_it() {
    served("generated-nested", async |served| {
        let script = "echo >/outer/inner/a && echo inner; (echo >/outer/a) 2>&- || echo read-only";
        let line = ["run", "--rm", "--tmpfs", "/outer:ro", "-v", "/outer/inner", "made:1", "sh", "-c", script];
        assert_eq!(run(&served, &line).await.trim(), "inner\nread-only");
    });
}

#[test]
fn read_only_volumes_have_the_files_of_a_data_container_and_the_working_directory() {
    served("generated-filled", async |served| {
        run(&served, &["create", "--name", "data", "-v", "/bin", "made:1", "sh"]).await;
        let line = [
            "run",
            "--volumes-from",
            "data:ro",
            "-v",
            "work:/srv:ro",
            "-w",
            "/srv/w",
            "made:1",
            "/bin/sh",
            "-c",
            "pwd",
        ];
        assert_eq!(run(&served, &line).await.trim(), "/srv/w");
    });
}
