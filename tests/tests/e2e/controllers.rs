//! Controller failures must not lose acknowledged changes or affect containers.

use std::collections::BTreeSet;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, TIMEOUT, text};

use crate::{disk, failover_cluster, web};

pub fn leader(cluster: &NamespacedCluster) -> String {
    cluster.wait("leader", || {
        let output = cluster.stack(&["cluster", "info", "--format", "json"]);
        let view: Value = serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
        let leader = view["controllers"].as_array().and_then(|all| all.iter().find(|one| one["leader"] == true));
        leader.and_then(|leader| leader["name"].as_str()).map(str::to_owned).ok_or_else(|| view.to_string())
    })
}

fn inspect_node(cluster: &NamespacedCluster, node: &str) -> Value {
    cluster.wait("answer", || {
        let output = cluster.stack(&["inspect", node]);
        serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())
    })
}

#[test]
fn every_acknowledged_write_survives_the_leader() {
    let cluster = failover_cluster(3, 3, &[]);
    let first = leader(&cluster);
    let mut acknowledged: BTreeSet<String> = BTreeSet::new();
    let mut after_death = 0;
    let until = std::time::Instant::now() + TIMEOUT;
    for number in 0.. {
        if number == 10 {
            let daemon = cluster.host(&first).pid.expect("the daemon runs");
            kill(Pid::from_raw(daemon), Signal::SIGKILL).expect("killed");
        }
        let key = format!("write-{number}");
        let label = format!("{key}=yes");
        if cluster.stack(&["node", "label", "node1", &label]).status.success() {
            acknowledged.insert(key);
            after_death += usize::from(number > 10);
        }
        if after_death == 20 {
            break;
        }
        assert!(std::time::Instant::now() < until, "writes do not go on\n{}", cluster.logs());
    }
    assert_ne!(leader(&cluster), first);
    cluster.dev(&["restart", &first, "--daemon"]);
    let node = inspect_node(&cluster, "node1");
    let labels = node["labels"].as_object().expect("labels");
    let lost: Vec<&String> = acknowledged.iter().filter(|key| !labels.contains_key(*key)).collect();
    assert!(lost.is_empty(), "lost: {lost:?}");
    cluster.down();
}

#[test]
fn containers_survive_the_loss_of_all_controllers_and_acknowledged_state_is_kept() {
    let cluster = failover_cluster(3, 3, &[]);
    let file = cluster.file("shop.yml", &web(3, "one"));
    cluster.stack_ok(&["deploy", &file]);
    let before = cluster.wait_ready("shop/web", 3);
    cluster.stack_ok(&["node", "label", "node1", "kept=yes"]);
    for host in cluster.hosts() {
        kill(Pid::from_raw(host.pid.expect("the daemon runs")), Signal::SIGKILL).expect("killed");
    }
    for host in cluster.hosts() {
        stack_testenv::namespaced::get((host.address, 8080), "/").expect("an answer without any daemon");
    }
    for host in cluster.hosts() {
        cluster.dev(&["restart", &host.name, "--daemon"]);
    }
    let node = inspect_node(&cluster, "node1");
    assert_eq!(node["labels"]["kept"], "yes", "{node:#}\n{}", cluster.logs());
    let after = cluster.wait_ready("shop/web", 3);
    let identity = |task: &Value| (task["id"].to_string(), task["pid"].to_string(), task["restarts"].to_string());
    let sorted = |tasks: &[Value]| -> BTreeSet<_> { tasks.iter().map(identity).collect() };
    assert_eq!(sorted(&before), sorted(&after), "the same processes serve on");
    cluster.down();
}

#[test]
fn full_disk_stops_only_the_controller_and_it_rejoins_when_space_is_freed() {
    let cluster = failover_cluster(3, 3, &[]);
    disk::give_small_disk(&cluster, "node2");
    let file = cluster.file("shop.yml", &web(3, "one"));
    cluster.stack_ok(&["deploy", &file]);
    let before = cluster.wait_ready("shop/web", 3);
    let daemon = cluster.host("node2").pid;
    let filler = disk::fill(&cluster, "node2");
    let label = |name: &str| {
        cluster.wait("write", || {
            let output = cluster.stack(&["node", "label", "node1", &format!("{name}=yes")]);
            if output.status.success() { Ok(()) } else { Err(text(&output)) }
        });
    };
    // The others commit more than fits in the log's preallocated space.
    for number in 0..20 {
        label(&format!("full-{number}"));
        let large = format!(
            "name: large\nservices:\n  app:\n    image: busybox:test\n    scale: 0\n    environment: {{NUMBER: \"{number}\", VALUE: \"{}\"}}\n",
            "x".repeat(100_000)
        );
        let path = cluster.file("large.yml", &large);
        cluster.wait("large write", || {
            let output = cluster.stack(&["deploy", &path, "--detach"]);
            if output.status.success() { Ok(()) } else { Err(text(&output)) }
        });
    }
    // The host reports why its controller is down, and the rest of its daemon keeps working.
    let socket = cluster.host("node2").stackd_socket;
    let ask = |arguments: &[&str]| {
        let mut command = cluster.command(arguments);
        command.env("STACK_SOCKET", &socket);
        command.output().expect("stack runs")
    };
    cluster.wait("refusal that says why", || {
        let output = ask(&["node", "ls"]);
        let message = text(&output);
        if message.contains("this host's controller is not running") && message.contains("No space left on device") {
            Ok(())
        } else {
            Err(message)
        }
    });
    assert_eq!(cluster.host("node2").pid, daemon, "{}", cluster.logs());
    let identity = |tasks: &[Value]| -> BTreeSet<_> {
        tasks.iter().map(|task| (task["id"].to_string(), task["pid"].to_string())).collect()
    };
    assert_eq!(identity(&before), identity(&cluster.wait_ready("shop/web", 3)), "{}", cluster.logs());

    // Once there is space it rejoins, which the quorum below depends on.
    filler.remove();
    cluster.wait("answer of its own", || {
        let output = ask(&["node", "ls"]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    cluster.dev(&["kill", "node3"]);
    label("with-room");
    let node = inspect_node(&cluster, "node1");
    for name in ["full-0", "full-19", "with-room"] {
        assert_eq!(node["labels"][name], "yes", "{node:#}");
    }
    assert_eq!(cluster.host("node2").pid, daemon, "{}", cluster.logs());
    cluster.down();
}

#[test]
fn five_controllers_tolerate_two_failures_and_wait_for_a_quorum() {
    let cluster = failover_cluster(5, 5, &[]);
    let label = |name: &str| cluster.stack(&["node", "label", "node1", &format!("{name}=yes")]);
    let written = |name: &str| {
        cluster.wait("write", || {
            let output = label(name);
            if output.status.success() { Ok(()) } else { Err(text(&output)) }
        });
    };
    written("five");
    let end =
        |name: &str| kill(Pid::from_raw(cluster.host(name).pid.expect("it runs")), Signal::SIGKILL).expect("killed");
    // Kill two of them, including the leader.
    let leads = leader(&cluster);
    let other = if leads == "node5" { "node4" } else { "node5" };
    for name in [leads.as_str(), other] {
        end(name);
    }
    written("three");
    let rest: Vec<String> =
        cluster.hosts().into_iter().map(|host| host.name).filter(|name| *name != leads && name != other).collect();
    end(&rest[2]);
    let rejected = label("two");
    assert_eq!(rejected.status.code(), Some(5), "{}", text(&rejected));
    cluster.dev(&["restart", &rest[2], "--daemon"]);
    written("three-again");
    for name in [leads.as_str(), other] {
        cluster.dev(&["restart", name, "--daemon"]);
    }
    let node = inspect_node(&cluster, "node1");
    for name in ["five", "three", "three-again"] {
        assert_eq!(node["labels"][name], "yes", "{node:#}");
    }
    // The unacknowledged write may or may not have been applied.
    cluster.down();
}

#[test]
fn controller_with_a_new_address_still_counts_toward_the_quorum() {
    let cluster = failover_cluster(3, 3, &[]);
    let leads = leader(&cluster);
    let others: Vec<String> = cluster.hosts().into_iter().map(|host| host.name).filter(|name| *name != leads).collect();
    let (moves, dies) = (&others[0], &others[1]);
    let settings = cluster.host_directory(moves).join("stackd.toml");
    let text_before = std::fs::read_to_string(&settings).expect("settings");
    std::fs::write(&settings, text_before.replace(":4600\"", ":4601\"")).expect("written");
    cluster.dev(&["restart", moves, "--daemon"]);
    cluster.wait("the new address", || {
        let view = cluster.json(&["cluster", "info"]);
        let all = view["controllers"].as_array().cloned().unwrap_or_default();
        let moved = all.iter().find(|one| one["name"] == moves.as_str());
        let address = moved.and_then(|one| one["address"].as_str()).unwrap_or_default();
        if address.ends_with(":4601") { Ok(()) } else { Err(view) }
    });
    cluster.dev(&["kill", dies]);
    cluster.wait("write", || {
        let output = cluster.stack(&["node", "label", "node1", "moved=yes"]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    cluster.down();
}

/// A distant path without netem. Returns its port. Its threads end with the test. The delays, in ms, take turns.
fn delaying_proxy(target: std::net::SocketAddr, delays: &'static [u64]) -> u16 {
    use std::io::{Read as _, Write as _};
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    let copy = move |mut from: TcpStream, mut to: TcpStream| {
        let (sender, chunks) = std::sync::mpsc::channel();
        to.set_nodelay(true).expect("TCP");
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            for delay in delays.iter().cycle() {
                let Ok(length @ 1..) = from.read(&mut buffer) else { break };
                let _ = sender.send((Instant::now() + Duration::from_millis(*delay), buffer[..length].to_vec()));
            }
        });
        std::thread::spawn(move || {
            for (due, chunk) in chunks {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let _ = to.write_all(&chunk);
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    };
    let listener = TcpListener::bind("0.0.0.0:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    std::thread::spawn(move || {
        for (near, far) in
            listener.incoming().flatten().filter_map(|near| Some((near, TcpStream::connect(target).ok()?)))
        {
            copy(near.try_clone().expect("a socket"), far.try_clone().expect("a socket"));
            copy(far, near);
        }
    });
    port
}

/// Applies to new connections.
fn delay_from_node1(cluster: &NamespacedCluster, host: &str, delays: &'static [u64]) {
    let (far, gateway) = (cluster.host(host).address, crate::failures::gateway(cluster));
    let rule =
        format!("ip daddr {far} tcp dport 4600 dnat to {gateway}:{}", delaying_proxy((far, 4600).into(), delays));
    let rules = format!("table ip far {{ chain out {{ type nat hook output priority -100; {rule}; }}; }}");
    crate::networks::on_host(cluster, "node1", &["nft", &rules]).expect("a detour");
}

#[test]
fn a_leader_keeps_its_quorum_if_each_heartbeat_is_answered_late() {
    let cluster = failover_cluster(3, 1, &[]);
    for host in ["node2", "node3"] {
        // Unsteady like the wait for a CPU, so the controllers do not count as distant.
        delay_from_node1(&cluster, host, &[40, 110, 75, 40, 140]);
        cluster.stack_ok(&["node", "promote", host]);
    }
    let voters = || {
        let output = cluster.stack(&["cluster", "info", "--format", "json"]);
        let info: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let voters = info["controllers"].as_array().into_iter().flatten().filter(|one| one["voter"] == true).count();
        // A stale read warns.
        if voters == 3 && output.stderr.is_empty() { Ok(()) } else { Err(text(&output)) }
    };
    // Only heartbeats renew the leader's lease once the last write is older than that.
    let mut since = None;
    cluster.wait("three seconds of linearizable reads", || {
        let asked = std::time::Instant::now();
        voters().inspect_err(|_| since = None)?;
        let span = asked - *since.get_or_insert(asked);
        if span.as_secs() >= 3 { Ok(()) } else { Err(format!("{span:?}")) }
    });
    cluster.down();
}

#[test]
fn no_command_fails_while_a_controller_restarts_with_longer_timeouts() {
    // The second controller has no vote, so it neither leads nor is needed for a write.
    let cluster = failover_cluster(2, 1, &[]);
    delay_from_node1(&cluster, "node2", &[160]);
    cluster.stack_ok(&["node", "promote", "node2"]);
    cluster.wait("a second controller", || {
        let output = crate::commands::on(&cluster, "node2", &["node", "ls"]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    let socket = cluster.host("node1").stackd_socket;
    let has_restarted = || {
        let log = std::fs::read_to_string(cluster.host_directory("node1").join("log/stackd.log")).expect("a log");
        log.split_once("restarting Raft with longer timeouts")
            .is_some_and(|(_, later)| later.contains("is running again"))
    };
    let until = std::time::Instant::now() + TIMEOUT;
    let is_over = || has_restarted() || std::time::Instant::now() > until;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let socket = cluster.host("node1").docker_host.replace("unix://", "");
            while !is_over() {
                crate::swarm::get(&socket, "/services");
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        });
        while !is_over() {
            let mut write = cluster.command(&["node", "label", "node1", "written=yes"]);
            let output = write.env("STACK_SOCKET", &socket).output().expect("stack runs");
            assert!(output.status.success(), "{}\n{}", text(&output), cluster.logs());
        }
    });
    assert!(has_restarted(), "{}", cluster.logs());
    cluster.down();
}
