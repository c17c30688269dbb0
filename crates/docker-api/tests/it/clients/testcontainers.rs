//! Testcontainers for Python and Node.js, with their reaper.
//!
//! The image of Ryuk is only on Docker Hub. A stand-in gets the same socket and port, and speaks its protocol.

use std::path::Path;

use stack_images::ImportChanges;

use crate::building::project::import_box;
use crate::clients::node::run_module;
use crate::clients::served::{Served, loopback_up, program, served, until};

const REAPER: &str = "testcontainers/ryuk:0.14.0";

/// Acknowledges each filter. When the client disconnects, it removes all that matches, except itself.
const SESSION: &str = r#"
while read -r line; do filters="$filters $(echo "$line" | tr -d '\r')"; echo ACK; done
exec >/log 2>&1
for filter in $filters; do
    docker ps -aq --filter "$filter" | grep -v "^$(hostname)" | xargs -r docker rm -fv
    docker network prune -f --filter "$filter"
done
"#;

async fn import_reaper(served: &Served) {
    let client = stack_testenv::tool("new/docker");
    let linked = String::from_utf8(std::process::Command::new("ldd").arg(&client).output().unwrap().stdout).unwrap();
    let mut tar = tar::Builder::new(Vec::new());
    for library in linked.split_whitespace().filter(|word| word.starts_with('/')) {
        tar.append_path_with_name(Path::new(library), library.trim_start_matches('/')).unwrap();
    }
    tar.append_path_with_name(client, "bin/docker").unwrap();
    tar.append_path_with_name(stack_testenv::busybox(), "bin/busybox").unwrap();
    let line = r#"busybox --install -s /bin; echo Started; exec nc -l -p 8080 -e sh -c "$SESSION""#;
    let changes = ImportChanges {
        env: vec!["PATH=/bin".to_owned(), format!("SESSION={SESSION}")],
        cmd: Some(["busybox", "sh", "-c", line].map(str::to_owned).to_vec()),
        ..ImportChanges::default()
    };
    let reader = std::io::Cursor::new(tar.into_inner().unwrap());
    served.engine.images().import(reader, Some(&REAPER.parse().unwrap()), changes).await.unwrap();
}

/// The scripts end without stopping their containers.
async fn with_reaper(served: &Served, script: impl Future<Output = ()>) {
    loopback_up();
    import_box(served).await;
    import_reaper(served).await;
    script.await;
    until("the reaper has removed the containers, and itself", async || served.engine.list().is_empty()).await;
    assert_eq!(served.get("/networks?filters=%7B%22type%22:%5B%22custom%22%5D%7D").await, serde_json::json!([]));
}

#[test]
fn testcontainers_for_python_works() {
    let library = stack_testenv::tool("python");
    served("testcontainers-python", async move |served| {
        let mut command = tokio::process::Command::new("python3");
        command.args(["-c", include_str!("testcontainers.py")]).env("PYTHONPATH", &library);
        command.env("DOCKER_HOST", format!("unix://{}", served.socket.display()));
        command.env("DOCKER_CONFIG", served.root.join("cli"));
        // It takes another address if it believes that it runs in a container.
        command.env("TESTCONTAINERS_CONNECTION_MODE", "docker_host");
        let script = async {
            let (is_fine, output) = program(&mut command).await;
            assert!(is_fine && output.contains("all of it works\n"), "{output}");
        };
        with_reaper(&served, script).await;
    });
}

#[test]
fn testcontainers_for_node_works() {
    stack_testenv::require_tool("node");
    served("testcontainers-node", async |served| {
        with_reaper(&served, run_module(&served, include_str!("testcontainers.mjs"))).await;
    });
}
