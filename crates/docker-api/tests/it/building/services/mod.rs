//! Dockerfiles of real services, each of which is built, started and queried. Packages come from the same sources that
//! this machine's package managers use. The first line of each file gives the port, the path and part of the expected
//! response.

mod outside;

use std::sync::Arc;
use std::time::Duration;

use stack_images::ImportChanges;

use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, loopback_up, run, served};
use crate::support::TIMEOUT;

const SERVICES: [(&str, &str); 15] = [
    ("busybox", include_str!("busybox.Dockerfile")),
    ("c", include_str!("c.Dockerfile")),
    ("go", include_str!("go.Dockerfile")),
    ("lighttpd", include_str!("lighttpd.Dockerfile")),
    ("lua", include_str!("lua.Dockerfile")),
    ("nginx", include_str!("nginx.Dockerfile")),
    ("node", include_str!("node.Dockerfile")),
    ("perl", include_str!("perl.Dockerfile")),
    ("php", include_str!("php.Dockerfile")),
    ("postgres", include_str!("postgres.Dockerfile")),
    ("python", include_str!("python.Dockerfile")),
    ("python-package", include_str!("python-package.Dockerfile")),
    ("redis", include_str!("redis.Dockerfile")),
    ("rust", include_str!("rust.Dockerfile")),
    ("sqlite", include_str!("sqlite.Dockerfile")),
];

/// Builds, starts and queries a service. Returns any problem as an error.
#[expect(clippy::print_stdout, reason = "the times are figures")]
async fn check(served: &Served, proxy: &str, name: &str, text: &str) -> Result<(), String> {
    let mut asked = text.lines().next().unwrap().splitn(4, ' ').skip(1);
    let [port, path, expected] = std::array::from_fn(|_| asked.next().unwrap());
    let project = Project::new(served, name, &[("Dockerfile", text)]);
    let begin = std::time::Instant::now();
    let place = project.directory.display().to_string();
    let proxies = ["http_proxy", "https_proxy"].map(|name| format!("{name}={proxy}"));
    let mut build = tokio::process::Command::new(stack_testenv::tool("bin/docker"));
    build
        .env("DOCKER_HOST", format!("unix://{}", served.socket.display()))
        .env("DOCKER_CONFIG", served.root.join("cli"));
    build.args(["build", "--network=host", "-t", name, "--build-arg", &proxies[0], "--build-arg", &proxies[1], &place]);
    let output = tokio::time::timeout(10 * TIMEOUT, build.kill_on_drop(true).output()).await.expect("the build ends");
    let output = output.unwrap();
    if !output.status.success() {
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text).into_owned();
        let end = text.len().saturating_sub(3000);
        return Err(text.get(end..).unwrap_or(&text).to_owned());
    }
    println!("{name}: built in {:.1} s", begin.elapsed().as_secs_f64());
    // A single letter is not a valid container name.
    let container = format!("service-{name}");
    run(served, &["run", "-d", "--name", &container, name]).await;
    let address = format!("http://127.0.0.1:{port}{path}");
    let network = format!("--network=container:{container}");
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let outcome = loop {
        let ask = ["run", "--rm", &network, "box:1", "wget", "-qO-", &address];
        let (_, response, error) = crate::clients::served::docker(served, &ask).await;
        if response.contains(expected) {
            break Ok(());
        }
        if tokio::time::Instant::now() > deadline {
            let logs = crate::clients::served::docker(served, &["logs", &container]).await;
            break Err(format!("it answers {response:?} {error} {logs:?}"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    run(served, &["rm", "-fv", &container]).await;
    outcome
}

#[test]
fn services_are_built_started_and_queried() {
    let base = stack_testenv::tool("images/base.tar");
    let outside = outside::open();
    served("build-services", async move |served| {
        loopback_up();
        import_box(&served).await;
        let changes = ImportChanges {
            env: vec![
                "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
                "DEBIAN_FRONTEND=noninteractive".to_owned(),
            ],
            ..ImportChanges::default()
        };
        let archive = tokio::fs::File::open(base).await.unwrap();
        served.engine.images().import(archive, Some(&"debian:test".parse().unwrap()), changes).await.unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Arc::new(format!("http://{}", listener.local_addr().unwrap()));
        outside.send(listener).unwrap();
        let only = std::env::var("SERVICE").ok();
        let is_chosen = |name: &str| only.as_deref().is_none_or(|only| only == name);
        let chosen = SERVICES.iter().filter(|(name, _)| is_chosen(name));
        let mut wrong = String::new();
        for (name, text) in chosen {
            if let Err(problem) = check(&served, &proxy, name, text).await {
                wrong.push_str(&format!("--- {name}\n{problem}\n"));
            }
        }
        assert!(wrong.is_empty(), "{wrong}");
    });
}
