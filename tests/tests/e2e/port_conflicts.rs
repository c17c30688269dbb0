//! A port of the routing mesh and another listener, on a host without a task that would reserve the port.

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::cluster;
use crate::ingress::curl;

/// A server that answers with the name of its stack.
fn deploy(cluster: &NamespacedCluster, name: &str, (node, port): (&str, u16), keys: &str) -> String {
    let command = format!("[sh, -c, 'echo {name} >/www/index.html; exec httpd -f -p {port} -h /www']");
    let place = format!("deploy: {{placement: {{constraints: ['node.hostname == {node}']}}}}");
    let web = format!("image: 'busybox:test', command: {command}, stop_grace_period: 0s, {place}, {keys}");
    let file = cluster.file("app.yml", &format!("name: {name}\nservices: {{web: {{{web}}}}}"));
    let output = cluster.stack(&["deploy", &file, "--stable", "0s"]);
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

fn wait_for(cluster: &NamespacedCluster, port: u16, page: &str, problem: &str) {
    cluster.wait(problem, || {
        let found = curl(cluster, "node2", &["-m", "2", &format!("http://shop.test:{port}/")]);
        let status = cluster.stack_ok(&["status"]);
        (found == page && status.contains(problem)).then_some(()).ok_or(found + &status)
    });
}

#[test]
fn whoever_has_a_port_first_keeps_its_traffic_and_status_names_the_conflict() {
    let cluster = cluster(2, 1, &[]);
    let mesh = || deploy(&cluster, "mesh", ("node1", 80), "ports: ['8008:80']");
    let own = || deploy(&cluster, "own", ("node2", 8008), "network_mode: host");
    let (kept, shadowed) =
        ("on node2, 8008/tcp stays with the process", "on node2, a later process listens on 8008/tcp");
    // Each restart ends with a new port, which shows that the host follows the cluster again.
    let restart = |options: &[&str], port: u16| {
        cluster.dev(&[&["restart", "node2"], options].concat());
        deploy(&cluster, "other", ("node1", 80), &format!("ports: ['{port}:80']"));
        wait_for(&cluster, port, "other", "");
    };
    own();
    wait_for(&cluster, 8008, "own", "no problems");
    mesh();
    wait_for(&cluster, 8008, "own", kept);
    assert!(mesh().contains(kept));
    restart(&[], 8009);
    wait_for(&cluster, 8008, "own", kept);
    cluster.stack_ok(&["rm", "own"]);
    wait_for(&cluster, 8008, "mesh", "no problems");

    cluster.stack_ok(&["rm", "mesh"]);
    mesh();
    wait_for(&cluster, 8008, "mesh", "no problems");
    own();
    wait_for(&cluster, 8008, "mesh", shadowed);
    // As after an upgrade, only the kernel knows that the mesh was first.
    std::fs::remove_file(cluster.host_directory("node2").join("state/networks/port-conflicts.json")).unwrap();
    restart(&["--daemon"], 8010);
    wait_for(&cluster, 8008, "mesh", shadowed);
    cluster.down();
}

#[test]
fn a_standalone_container_and_the_mesh_do_not_take_each_other_s_ports() {
    stack_testenv::require(&["docker"]);
    let cluster = cluster(2, 1, &[]);
    let run = |port: u16| {
        let script = "echo own >/www/index.html; exec httpd -f -p 80 -h /www";
        let published = format!("{port}:80");
        text(&crate::standalone::docker(
            &cluster,
            "node2",
            &["run", "-dp", &published, "busybox:test", "sh", "-c", script],
        ))
    };
    run(8007);
    deploy(&cluster, "mesh", ("node1", 80), "ports: ['8007:80', '8008:80', '8008:80/udp']");
    wait_for(&cluster, 8007, "own", "on node2, 8007/tcp stays with the process or container");
    wait_for(&cluster, 8008, "mesh", "8007/tcp");
    assert!(!cluster.stack_ok(&["status"]).contains("8008"));
    let output = run(8008);
    assert!(output.contains("port is already allocated (tcp, by a service of the cluster)"), "{output}");
    cluster.down();
}
