//! The OpenAPI document is enough to generate a working client.

use std::process::Command;

use stack_testenv::namespaced::text;

#[test]
fn a_generated_python_client_deploys_a_stack() {
    let generator = stack_testenv::tool("openapi-client");
    let cluster = crate::cluster(1, 1, &[]);
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("rest_client.py")]).arg(cluster.host("node1").stackd_socket);
    let output = command.env("PYTHONPATH", generator).current_dir(cluster.scratch()).output().expect("Python runs");
    assert!(output.status.success(), "{}\n{}", text(&output), cluster.logs());
    cluster.wait_ready("shop/web", 2);
    cluster.down();
}
