//! Releases, rollouts and jobs, with the real clients.

mod automation;
pub mod under_load;

use std::process::Stdio;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::cluster;

/// Runs a command that must end with this exit code, and returns all its output.
pub fn exits_with(cluster: &NamespacedCluster, code: i32, arguments: &[&str]) -> String {
    let output = cluster.stack(arguments);
    assert_eq!(output.status.code(), Some(code), "stack {arguments:?}: {}\n{}", text(&output), cluster.logs());
    text(&output)
}

/// The outcomes of a stack's releases, oldest first.
pub fn outcomes(cluster: &NamespacedCluster, stack: &str) -> Vec<String> {
    let versions = cluster.json(&["history", stack]);
    let releases =
        versions.as_array().unwrap().iter().rev().filter_map(|version| version["release"]["outcome"].as_str());
    releases.map(str::to_owned).collect()
}

fn variable(cluster: &NamespacedCluster, service: &str) -> String {
    cluster.stack_ok(&["exec", service, "sh", "-c", "echo -n $V"])
}

/// Runs a Docker command on the first host, and returns its standard output.
fn docker(cluster: &NamespacedCluster, arguments: &[&str]) -> String {
    let host = cluster.host("node1").docker_host;
    let output = stack_testenv::command("docker").args(["--host", &host]).args(arguments).output().unwrap();
    assert!(output.status.success(), "docker {arguments:?}: {}", text(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Two services. The version `bad` exits, and `slow` never gets healthy.
fn file(cluster: &NamespacedCluster, web: &str, api: &str) -> String {
    let service = |version: &str| {
        format!(
            r#"
    image: busybox:test
    init: true
    command: [sh, -c, 'echo "this is $$V"; [ $$V != bad ] && exec sleep 1000']
    environment: {{V: "{version}"}}
    healthcheck: {{test: "[ $$V != slow ]", start_period: 10m, start_interval: 500ms}}
    deploy: {{update_config: {{monitor: 0s, order: start-first}}}}"#
        )
    };
    cluster.file(
        &format!("{web}-{api}.yml"),
        &format!("name: app\nservices:\n  web:{}\n  api:{}\n", service(web), service(api)),
    )
}

#[test]
fn each_command_reports_the_outcome_of_its_own_release() {
    let cluster = cluster(1, 1, &[]);
    let versions = || [variable(&cluster, "app/web"), variable(&cluster, "app/api")];
    cluster.stack_ok(&["deploy", &file(&cluster, "1", "1"), "-m", "the first", "--commit", "0123abc"]);
    let first = cluster.json(&["history", "app"])[0].clone();
    assert_eq!((&first["release"]["message"], &first["release"]["commit"]), (&"the first".into(), &"0123abc".into()));
    assert!(first["images"]["web"].as_str().unwrap().starts_with("busybox:test@sha256:"), "{first}");

    let slow = cluster.command(&["deploy", &file(&cluster, "slow", "1")]).stderr(Stdio::piped()).spawn().unwrap();
    cluster.wait("the second release", || (outcomes(&cluster, "app").len() == 2).then_some(()).ok_or(()));
    assert!(exits_with(&cluster, 8, &["rollout", "status", "app"]).contains("in progress"));
    cluster.stack_ok(&["deploy", &file(&cluster, "2", "2"), "--service", "web", "-m", "the fix"]);
    let slow = slow.wait_with_output().unwrap();
    assert!(slow.status.code() == Some(4) && text(&slow).contains("superseded by release"), "{}", text(&slow));
    assert!(text(&slow).contains("(the fix)"), "{}", text(&slow));
    assert_eq!(versions(), ["2", "1"]);

    let failed = exits_with(&cluster, 4, &["deploy", &file(&cluster, "bad", "3"), "--atomic"]);
    assert!(failed.contains("this is bad") && failed.contains("the stack was rolled back"), "{failed}");
    assert_eq!(versions(), ["2", "1"]);
    assert_eq!(outcomes(&cluster, "app"), ["succeeded", "superseded", "succeeded", "rolled_back", "succeeded"]);
    let diff = cluster.stack_ok(&["diff", "app", &first["revision"].to_string()]);
    assert!(diff.contains(r#"container.environment.V: "1" -> "2""#) && !diff.contains("api"), "{diff}");
    let exit =
        serde_json::from_str::<Value>(&cluster.stack_ok(&["inspect", "app/web"])).unwrap()["last_exits"][0].clone();
    assert_eq!((&exit["code"], &exit["log"]), (&Value::from(1), &Value::from(["this is bad"])), "{exit}");

    cluster.stack_ok(&["lock", "app", "-m", "stocktaking"]);
    for command in [&["deploy", &file(&cluster, "4", "4")][..], &["rollback", "app"], &["rm", "app"]] {
        assert!(exits_with(&cluster, 1, command).contains("stocktaking"));
    }
    cluster.stack_ok(&["unlock", "app"]);
    cluster.down();
}

#[test]
fn a_deploy_runs_the_image_that_it_built() {
    let cluster = cluster(1, 1, &[]);
    let project = |name: &str| {
        let build = |lines: &str| {
            format!(
                r#"{{build: {{context: ., dockerfile_inline: "FROM busybox:test\n{lines}"}}, command: [sleep, "1000"], init: true}}"#
            )
        };
        let text = format!(
            "name: app\nservices:\n  api: {}\n  slow: {}\n",
            build(&format!("ENV V={name}")),
            build("RUN until [ -e /go ]; do sleep 0.1; done")
        );
        std::fs::create_dir(cluster.scratch().join(name)).unwrap();
        cluster.file(&format!("{name}/app.yml"), &text)
    };
    let deploy = cluster.command(&["deploy", &project("one")]).stderr(Stdio::piped()).spawn().unwrap();
    let docker = |arguments: &[&str]| docker(&cluster, arguments);
    let step =
        cluster.wait("the slow build step", || Some(docker(&["ps", "-q"])).filter(|id| !id.is_empty()).ok_or(()));
    cluster.stack_ok(&["build", &project("two"), "api"]);
    docker(&["exec", "-d", step.trim(), "touch", "/go"]);
    let deployed = deploy.wait_with_output().unwrap();
    assert!(deployed.status.success(), "{}", text(&deployed));
    assert_eq!(variable(&cluster, "app/api"), "one");
    cluster.down();
}

#[test]
fn docker_clients_get_swarms_behaviour() {
    let cluster = cluster(1, 1, &[]);
    let docker = |arguments: &[&str]| docker(&cluster, arguments);
    let deploy = |version: &str| {
        let service = format!(
            r#"{{image: "busybox:test", init: true, command: [sleep, "1000"], environment: {{V: "{version}"}}, deploy: {{update_config: {{monitor: 1ms}}}}}}"#
        );
        let file = cluster.file("docker.yml", &format!("services:\n  web: {service}\n  api: {service}\n"));
        docker(&["stack", "deploy", "--detach=true", "--resolve-image=never", "-c", &file, "app"]);
        cluster.stack_ok(&["rollout", "status", "app", "--wait"]);
    };
    deploy("1");
    deploy("2");
    assert_eq!(outcomes(&cluster, "app"), ["succeeded"; 2]);
    cluster.stack_ok(&["rollback", "app"]);
    assert_eq!([variable(&cluster, "app/web"), variable(&cluster, "app/api")], ["1"; 2]);

    docker(&[
        "service",
        "create",
        "-q",
        "--no-resolve-image",
        "--name",
        "job",
        "--mode",
        "replicated-job",
        "busybox:test",
        "echo",
        "ran",
    ]);
    docker(&["service", "scale", "job=1"]);
    assert_eq!(docker(&["service", "logs", "--raw", "job"]), "ran\nran\n");
    cluster.down();
}
