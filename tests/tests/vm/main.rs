//! Hosts with systemd, `deploy/install` and cgroup v2, in emulated VMs that need nothing from the test machine's
//! kernel. The `guest*` scripts run the checks there, and this file evaluates their output.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod machine;

use std::time::Duration;

use machine::{Console, Machine, Purpose};

/// The line that the guest prints when it has finished.
const END: &str = "# all phases done";
/// Maximum time that a shutting-down host may wait for its containers. systemd would allow 90 s.
const MAX_SHUTDOWN: Duration = Duration::from_secs(60);

#[test]
fn systemd_starts_the_daemon_and_cgroup_v2_enforces_limits() {
    run(Purpose::Smoke);
}

#[test]
fn a_host_with_systemd_and_version_2_control_groups() {
    let console = run(Purpose::Host);
    let asked = console.heard("# asked to reboot").expect("the guest reboots");
    let took = console.heard("reboot: Restarting system").expect("the kernel says so") - asked;
    assert!(took < MAX_SHUTDOWN, "the host was held up by containers: it went down after {took:?}");
}

#[test]
fn a_kernel_with_all_that_containers_can_use() {
    run(Purpose::Kernel);
}

#[test]
fn a_host_that_enforces_a_policy_of_selinux() {
    run(Purpose::Selinux);
}

#[test]
fn systemd_gets_the_previous_daemon_back_after_a_failed_upgrade() {
    run(Purpose::Upgrade);
}

#[test]
fn a_host_with_firewalls_network_managers_and_docker() {
    run(Purpose::Neighbours);
}

fn run(purpose: Purpose) -> Console {
    let console = Machine::make(purpose).run();
    let output = |start: &str| -> Vec<&str> {
        console.lines.iter().map(|line| line.text.as_str()).filter(|line| line.starts_with(start)).collect()
    };
    let failed = output("not ok");
    let ended = output(END).len() == 1;
    // The whole console output has already been printed.
    assert!(
        failed.is_empty() && ended && console.problem.is_none(),
        "{} checks passed, these failed:\n{}\n{}",
        output("ok").len(),
        failed.join("\n"),
        console.problem.as_deref().unwrap_or(if ended { "" } else { "the guest did not come to its end" }),
    );
    console
}
