//! The Node.js client dockerode.

use crate::building::project::import_box;
use crate::clients::served::{Served, program, served};

/// Runs a module that may import the clients. It must end with its last line.
pub async fn run_module(served: &Served, text: &str) {
    let mut command = tokio::process::Command::new("node");
    command.args(["--input-type=module", "--eval", text]).current_dir(stack_testenv::tool("node"));
    command.env("DOCKER_HOST", format!("unix://{}", served.socket.display()));
    command.env("DOCKER_CONFIG", served.root.join("cli")).env("TMPDIR", &served.root);
    let (is_fine, output) = program(&mut command).await;
    assert!(is_fine && output.contains("all of it works\n"), "{output}");
}

#[test]
fn dockerode_works() {
    stack_testenv::require_tool("node");
    served("docker-api-dockerode", async |served| {
        import_box(&served).await;
        run_module(&served, include_str!("dockerode.mjs")).await;
    });
}
