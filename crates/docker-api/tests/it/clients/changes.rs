//! Pausing, renaming, updating and restarting containers with the Docker CLI.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::clients::served::{Served, fails, run, served, until};

const WAITS: &str = "trap 'exit 0' TERM; while :; do sleep 0.05; done";

async fn state(served: &Served, name: &str, what: &str) -> Value {
    served.get(&format!("/containers/{name}/json")).await["State"][what].clone()
}

#[test]
fn container_is_paused_and_resumed() {
    served("docker-api-pause", async |served| {
        let counts = "i=0; while :; do i=$((i+1)); echo $i > /count; sleep 0.01; done";
        run(&served, &["run", "-d", "--name", "web", "made:1", "sh", "-c", counts]).await;
        let count = async || run(&served, &["exec", "web", "sh", "-c", "read a < /count; echo $a"]).await;
        run(&served, &["pause", "web"]).await;
        assert_eq!(
            (state(&served, "web", "Status").await, state(&served, "web", "Paused").await),
            (json!("paused"), json!(true))
        );
        assert!(run(&served, &["ps"]).await.contains("(Paused)"));
        assert_eq!(run(&served, &["ps", "-q", "--filter", "status=paused"]).await.lines().count(), 1);
        assert!(fails(&served, &["pause", "web"]).await.contains("is already paused"));
        // An exec would be frozen too, and its client would hang.
        let error = fails(&served, &["exec", "web", "true"]).await;
        assert!(error.contains("is paused, unpause the container before exec"), "{error}");
        run(&served, &["unpause", "web"]).await;
        assert!(fails(&served, &["unpause", "web"]).await.contains("is not paused"));
        let before = count().await;
        until("it goes on", async || count().await != before).await;

        // A paused container can still be stopped, and a restarted engine knows that it is paused.
        run(&served, &["pause", "web"]).await;
        run(&served, &["stop", "-t", "1", "web"]).await;
        run(&served, &["start", "web"]).await;
        run(&served, &["pause", "web"]).await;
        run(&served, &["kill", "web"]).await;
        until("it has ended", async || state(&served, "web", "Status").await == "exited").await;
        assert!(fails(&served, &["pause", "web"]).await.contains("is not running"));
        // Clients use whole seconds.
        let until = (jiff::Timestamp::now().as_second() + 1).to_string();
        let events = run(&served, &["events", "--since", "1h", "--until", &until, "--format", "{{.Action}}"]).await;
        let reported: Vec<&str> = events.lines().filter(|action| action.contains("pause")).collect();
        assert_eq!(reported, ["pause", "unpause", "pause", "unpause", "pause", "unpause"], "{events}");
    });
}

#[test]
fn paused_container_is_not_marked_unhealthy() {
    served("docker-api-pause-health", async |served| {
        // Longer than any probe that is not blocked.
        let timeout = Duration::from_secs(3);
        let probed = ["--health-cmd", "true", "--health-interval", "100ms", "--health-timeout", "3s"];
        let all = ["run", "-d", "--name", "web"].into_iter().chain(probed);
        let all = all.chain(["--health-retries", "1", "made:1", "sh", "-c", WAITS]);
        let all: Vec<_> = all.collect();
        run(&served, &all).await;
        // A second container with the same probe interval serves as a clock.
        run(&served, &all.iter().map(|word| if *word == "web" { "clock" } else { *word }).collect::<Vec<_>>()).await;
        let health = async || state(&served, "web", "Health").await["Status"].clone();
        let newest = async || state(&served, "clock", "Health").await["Log"].as_array().unwrap().last().cloned();
        until("it is healthy", async || health().await == "healthy").await;
        run(&served, &["pause", "web"]).await;
        let paused = Instant::now();
        while paused.elapsed() < timeout * 2 {
            let before = newest().await;
            until("the other one is probed again", async || newest().await != before).await;
        }
        assert_eq!(health().await, "healthy");
        run(&served, &["unpause", "web"]).await;
        run(&served, &["exec", "web", "true"]).await;
        assert_eq!(health().await, "healthy");
    });
}

#[test]
fn missing_dependency_is_not_reported_as_a_missing_image() {
    served("docker-api-needs", async |served| {
        for (option, value, words) in [
            ("--network", "nosuch", "network nosuch not found"),
            ("--network", "container:nosuch", "No such container: nosuch"),
            ("--ipc", "container:nosuch", "No such container: nosuch"),
            ("--pid", "container:nosuch", "No such container: nosuch"),
            ("--volumes-from", "nosuch", "No such container: nosuch"),
            ("--link", "nosuch:x", "No such container: nosuch"),
        ] {
            let error = fails(&served, &["run", "--rm", option, value, "made:1", "true"]).await;
            assert!(error.contains(words), "{option} {value}: {error}");
            assert!(!error.contains("Unable to find image"), "{option} {value}: {error}");
        }
    });
}

#[test]
fn container_is_renamed_and_its_limits_updated() {
    served("docker-api-update", async |served| {
        run(&served, &["run", "-d", "--name", "one", "-m", "64m", "--pids-limit", "50", "made:1", "sh", "-c", WAITS])
            .await;
        run(&served, &["create", "--name", "other", "made:1"]).await;
        let error = fails(&served, &["rename", "one", "other"]).await;
        assert!(error.contains("The container name \"/other\" is already in use by container"), "{error}");
        assert!(fails(&served, &["rename", "one", "one"]).await.contains("same name"));
        assert!(fails(&served, &["rename", "one", "a b"]).await.contains("Invalid container name"));
        run(&served, &["rename", "one", "two"]).await;
        assert!(fails(&served, &["inspect", "one"]).await.to_lowercase().contains("no such object"));

        run(&served, &["update", "-m", "96m", "--memory-swap", "192m", "--pids-limit", "70", "--cpus", "0.5", "two"])
            .await;
        let limits = served.get("/containers/two/json").await["HostConfig"].clone();
        assert_eq!((&limits["Memory"], &limits["PidsLimit"]), (&json!(96 << 20), &json!(70)));
        assert_eq!(limits["NanoCpus"], json!(500_000_000));
        // The kernel shows that the limits apply immediately.
        let usage =
            served.engine.usage(&served.engine.list().iter().find(|one| one.name == "two").unwrap().id).unwrap();
        assert_eq!(usage.memory_limit_bytes, Some(96 << 20));
        run(&served, &["update", "-m", "32m", "--memory-swap", "64m", "two"]).await;
        assert!(fails(&served, &["update", "-m", "128m", "two"]).await.contains("memoryswap"));
        assert!(fails(&served, &["update", "-m", "1k", "two"]).await.contains("6MB"));
        assert!(fails(&served, &["update", "--cpuset-cpus", "999", "two"]).await.contains("CPUs are not available"));
        run(&served, &["update", "--restart", "on-failure:3", "two"]).await;
        let policy = served.get("/containers/two/json").await["HostConfig"]["RestartPolicy"].clone();
        assert_eq!(policy, json!({"Name": "on-failure", "MaximumRetryCount": 3}));
        run(&served, &["run", "-d", "--rm", "--name", "passing", "made:1", "sh", "-c", WAITS]).await;
        assert!(fails(&served, &["update", "--restart", "always", "passing"]).await.contains("AutoRemove"));
        let pruned = run(&served, &["container", "prune", "-f"]).await;
        assert_eq!(pruned.lines().filter(|line| line.len() == 64).count(), 1, "only `other` does not run: {pruned}");
    });
}

#[test]
fn containers_restart_according_to_their_policy() {
    served("docker-api-restart", async |served| {
        let count = async |name: &str| served.get(&format!("/containers/{name}/json")).await["RestartCount"].clone();
        run(&served, &["run", "-d", "--name", "fails", "--restart", "on-failure:2", "made:1", "sh", "-c", "exit 3"])
            .await;
        run(&served, &["run", "-d", "--name", "ends", "--restart", "on-failure", "made:1", "sh", "-c", "exit 0"]).await;
        run(&served, &["run", "-d", "--name", "stays", "--restart", "always", "made:1", "sh", "-c", "sleep 0.2"]).await;
        run(&served, &["run", "-d", "--name", "web", "--restart", "unless-stopped", "made:1", "sh", "-c", WAITS]).await;
        until("so often and no more", async || {
            count("fails").await == 2 && state(&served, "fails", "Status").await == "exited"
        })
        .await;
        assert_eq!(state(&served, "fails", "ExitCode").await, 3);
        assert_eq!((count("ends").await, state(&served, "ends", "Status").await), (json!(0), json!("exited")));
        until("again and again", async || count("stays").await.as_u64() >= Some(2)).await;
        until("a pause in between", async || state(&served, "stays", "Restarting").await == true).await;
        run(&served, &["stop", "stays"]).await;
        assert_eq!(
            (state(&served, "stays", "Status").await, state(&served, "stays", "Restarting").await),
            (json!("exited"), json!(false))
        );

        // It restarts if its process dies, but not after `docker kill`.
        let pid = state(&served, "web", "Pid").await.as_i64().unwrap();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid.try_into().unwrap()), nix::sys::signal::Signal::SIGKILL)
            .unwrap();
        until("it runs again", async || {
            let state = served.get("/containers/web/json").await["State"].clone();
            state["Running"] == true && state["Restarting"] == false && state["Pid"] != pid
        })
        .await;
        assert_eq!(count("web").await, 1);
        run(&served, &["kill", "web"]).await;
        until("it has ended", async || state(&served, "web", "Status").await == "exited").await;
        assert_eq!(state(&served, "web", "Restarting").await, false);
    });
}

#[test]
fn crash_loop_never_looks_exited_until_killed() {
    served("docker-api-crash-loop", async |served| {
        run(&served, &["run", "-d", "--name", "loop", "--restart", "always", "made:1", "sh", "-c", "exit 3"]).await;
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let seen = served.get("/containers/loop/json").await;
            assert!(seen["State"]["Running"] == true && Instant::now() < deadline, "{}", seen["State"]);
            if seen["RestartCount"].as_u64() >= Some(3) && seen["State"]["Status"] == "restarting" {
                break;
            }
        }
        assert_eq!(served.refused(hyper::Method::DELETE, "/containers/loop").await.0, 409);
        assert_eq!(served.post("/containers/loop/start").await, 304);
        assert_eq!(served.post("/containers/loop/kill").await, 204);
        assert_eq!(state(&served, "loop", "Status").await, "exited");
        assert_eq!(served.post("/containers/loop/kill").await, 409);
    });
}
