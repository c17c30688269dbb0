//! Tests docker-py, using the script next to this file.

use crate::clients::served::{loopback_up, program, served};

const SCRIPT: &str = include_str!("docker_py.py");

#[test]
fn docker_py_works() {
    let library = stack_testenv::tool("python");
    served("docker-api-python", async move |served| {
        loopback_up();
        let mut command = tokio::process::Command::new("python3");
        command.args(["-c", SCRIPT]).env("PYTHONPATH", &library);
        command.env("DOCKER_HOST", format!("unix://{}", served.socket.display()));
        command.env("DOCKER_CONFIG", served.root.join("cli"));
        let (fine, output) = program(&mut command).await;
        assert!(fine && output.ends_with("all of it works\n"), "{output}");
    });
}
