//! Kills a container's shim at every step of the daemon, and at arbitrary times during a start. The container's
//! processes must die with it, the exit must be reported with a reason, restart policies must apply, and the container
//! must remain startable and removable.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::play;
use super::scenarios::{GROUPS, Host, Scenario};
use super::world::{DaemonGone, TIMEOUT};

/// The scenarios in which a container has a shim at some point.
const SHIM_SCENARIOS: [&str; 12] = [
    "start",
    "start again",
    "stop",
    "stop one that does not listen",
    "kill",
    "remove one that runs",
    "update",
    "pause",
    "exec",
    "copy into one that runs",
    "connect",
    "disconnect",
];

/// Any work that the daemon does on a container after responding starts within this time.
const AFTERWARDS: Duration = Duration::from_secs(1);

fn scenario(name: &str) -> &'static Scenario {
    GROUPS.iter().flat_map(|group| group.scenarios).find(|scenario| scenario.name == name).unwrap()
}

fn inspect(host: &Host) -> Option<Value> {
    // It may have been renamed, so take any container except the bystander.
    let all = host.world.get("/containers/json?all=1");
    let id = all.as_array().unwrap().iter().find(|one| one["Names"][0] != "/bystander")?["Id"].as_str()?.to_owned();
    let (status, response) = host.world.ask("GET", &format!("/containers/{id}/json"), None).unwrap();
    (status == 200).then(|| serde_json::from_slice(&response).unwrap())
}

/// Kills the subject's shims of one kind and returns their number.
fn kill_shims(host: &Host, id: &str, kind: &str) -> usize {
    let shims = host.world.shims(id, kind);
    for shim in &shims {
        // It may have exited in the meantime.
        let _ = kill(Pid::from_raw(*shim), Signal::SIGKILL);
    }
    shims.len()
}

/// Waits until a condition holds.
fn until(what: &str, mut condition: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        if Instant::now() >= deadline {
            return Err(format!("never came: {what}"));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Checks the invariants that must hold after a shim was killed at any point.
fn settles(host: &mut Host, id: &str) -> Result<(), String> {
    let mut seen = Value::Null;
    let settled = until("the container is at rest", || {
        let Some(found) = inspect(host) else { return host.world.members(id).is_empty() };
        let status = found["State"]["Status"].as_str().unwrap().to_owned();
        seen = found;
        match status.as_str() {
            "running" | "paused" => {
                let pid = seen["State"]["Pid"].as_i64().unwrap();
                host.world.shims(id, "run").len() == 1 && std::path::Path::new(&format!("/proc/{pid}")).exists()
            }
            "created" | "exited" => host.world.members(id).is_empty() && host.world.shims(id, "run").is_empty(),
            _ => false,
        }
    });
    settled.map_err(|error| format!("{error}: {} with {:?}", seen["State"], host.world.members(id)))?;
    if !host.is_bystander_untouched() {
        return Err("another container does not go on".to_owned());
    }
    Ok(())
}

/// Checks the state reported by a container whose shim was killed. If it had not started, it has Docker's exit code.
fn says_why(found: &Value) -> Result<(), String> {
    let state = &found["State"];
    let is_told = state["Status"] == "exited"
        && (state["ExitCode"] == 137 || state["ExitCode"] == 128)
        && state["Error"].as_str().is_some_and(|error| error.contains("shim"));
    if is_told { Ok(()) } else { Err(format!("the end is not told: {state}")) }
}

/// Checks that the container can be restarted if it still exists, and leaves nothing behind when removed.
fn goes_on(host: &mut Host) -> Result<(), String> {
    let mut wrong = Ok(());
    if let Some(found) = inspect(host) {
        let id = found["Id"].as_str().unwrap().to_owned();
        if matches!(found["State"]["Status"].as_str(), Some("created" | "exited")) {
            wrong = host.start(&id).map_err(|error| format!("cannot be started again: {error:?}"));
        }
    }
    host.world.may_reject.store(false, Ordering::Relaxed);
    host.clear();
    let clean = host.clean.clone();
    if let Err(seen) = host.world.becomes(&[&clean], TIMEOUT) {
        wrong = wrong.and(Err(format!("left when all is removed: {}", seen.against(&clean))));
        // Reset the baseline, so that later cases are judged independently.
        host.clean = seen;
    }
    wrong
}

/// The result of one run: whether the daemon paused at the point, and whether there was a shim to kill.
struct Killed {
    held: bool,
    any: bool,
}

fn killed_at(host: &mut Host, scenario: &Scenario, point: &str, kind: &str) -> Result<Killed, String> {
    (scenario.before)(host).unwrap();
    host.world.at_rest();
    let id = inspect(host).unwrap()["Id"].as_str().unwrap().to_owned();
    host.world.hold(point, 1);
    host.world.may_reject.store(true, Ordering::Relaxed);
    let shared = &*host;
    let (killed, response) = std::thread::scope(|scope| {
        let act = scope.spawn(|| (scenario.act)(shared));
        // Some points are reached shortly after the response.
        let mut answered = None;
        let held = until("the daemon comes by", || {
            let is_over = act.is_finished() && answered.get_or_insert_with(Instant::now).elapsed() > AFTERWARDS;
            shared.world.is_held() || is_over
        });
        let is_held = shared.world.is_held();
        let any = kill_shims(shared, &id, kind) > 0;
        shared.world.release();
        let response: Result<(), DaemonGone> = act.join().unwrap();
        (held.map(|()| Killed { held: is_held, any }), response)
    });
    let outcome = killed.and_then(|killed| {
        settles(host, &id)?;
        let Some(found) = inspect(host) else { return Ok(killed) };
        let is_over = found["State"]["Status"] == "exited";
        // A container that exited earlier, or was signaled at the same time, has reported its own status.
        if killed.any
            && kind == "run"
            && is_over
            && !host.world.path().join("state/containers").join(&id).join("exit.json").exists()
        {
            says_why(&found)?;
        }
        if kind == "exec" && found["State"]["Status"] != "running" {
            return Err(format!("the container went with a command in it: {}", found["State"]));
        }
        Ok(killed)
    });
    let outcome = outcome.map_err(|error| format!("{error} (answered {response:?})"));
    let more = goes_on(host);
    outcome.and_then(|killed| more.map(|()| killed))
}

/// Kills the shim at every point that the daemon reaches in these scenarios.
pub fn killed_at_every_step() {
    let mut host = Host::make("shims");
    let (mut failures, mut count, mut points_held, mut points_all) = (Vec::new(), 0, 0, 0);
    for name in SHIM_SCENARIOS {
        let scenario = scenario(name);
        let points: Vec<String> = play(&mut host, scenario).points.into_keys().collect();
        for point in points {
            let kinds: &[&str] = if name == "exec" { &["run", "exec"] } else { &["run"] };
            for kind in kinds {
                points_all += 1;
                match killed_at(&mut host, scenario, &point, kind) {
                    Ok(Killed { held, any }) => {
                        points_held += usize::from(held);
                        count += usize::from(any);
                    }
                    Err(error) => failures.push(format!("{name} at {point}, {kind}: {error}")),
                }
            }
        }
    }
    assert!(failures.is_empty(), "{count} kills:\n{}", failures.join("\n"));
    assert!(count > 20, "only {count} times there was a shim");
    // Some points are reached after the response, when the test is no longer waiting.
    assert!(points_held * 10 >= points_all * 9, "the daemon stood still at {points_held} of {points_all} points only");
    eprintln!("{count} shims were killed");
}

/// Kills the shim at arbitrary times during a start, while it sets up namespaces and mounts that the daemon cannot see.
pub fn killed_at_any_moment() {
    let mut host = Host::make("moments");
    let (mut failures, mut rejected, mut acknowledged) = (Vec::new(), 0, 0);
    for step in 0..40_u64 {
        host.create("subject", json!({"HostConfig": {"NetworkMode": "shared"}, "Volumes": {"/anonymous": {}}}))
            .unwrap();
        let id = inspect(&host).unwrap()["Id"].as_str().unwrap().to_owned();
        host.world.may_reject.store(true, Ordering::Relaxed);
        let shared = &host;
        let response = std::thread::scope(|scope| {
            let act = scope.spawn(|| shared.start("subject"));
            let there = until("there is a shim", || !shared.world.shims(&id, "run").is_empty());
            std::thread::sleep(Duration::from_micros(step * 500));
            kill_shims(shared, &id, "run");
            there.map(|()| act.join().unwrap())
        });
        let outcome = settles(&mut host, &id).and_then(|()| {
            let found = inspect(&host).unwrap();
            match response? {
                Ok(()) => {
                    acknowledged += 1;
                    says_why(&found)
                }
                Err(DaemonGone(text)) if text.contains("shim") => {
                    rejected += 1;
                    Ok(())
                }
                Err(DaemonGone(text)) => Err(format!("the refusal does not say why: {text}")),
            }
        });
        if let Err(error) = outcome.and(goes_on(&mut host)) {
            failures.push(format!("after {} us: {error}", step * 500));
        }
    }
    assert!(failures.is_empty(), "{} of 40:\n{}", failures.len(), failures.join("\n"));
    eprintln!("{rejected} starts were refused, {acknowledged} containers ended");
}

/// Checks that the restart policy applies to such an exit.
pub fn killed_under_a_policy() {
    let mut host = Host::make("policies");
    host.run("subject", json!({"HostConfig": {"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 2}}}))
        .unwrap();
    let id = inspect(&host).unwrap()["Id"].as_str().unwrap().to_owned();
    for round in 1..=2 {
        let before = inspect(&host).unwrap()["State"]["Pid"].clone();
        assert_eq!(kill_shims(&host, &id, "run"), 1);
        until("it is started again", || {
            let found = inspect(&host).unwrap();
            found["RestartCount"] == round && found["State"]["Status"] == "running" && found["State"]["Pid"] != before
        })
        .unwrap();
        let old = i32::try_from(before.as_i64().unwrap()).unwrap();
        until("the old one is gone", || !host.world.members(&id).contains(&old)).unwrap();
    }
    assert_eq!(kill_shims(&host, &id, "run"), 1);
    until("its policy is spent", || inspect(&host).unwrap()["State"]["Status"] == "exited").unwrap();
    says_why(&inspect(&host).unwrap()).unwrap();
    goes_on(&mut host).unwrap();

    host.run("subject", json!({"HostConfig": {"AutoRemove": true}})).unwrap();
    let id = inspect(&host).unwrap()["Id"].as_str().unwrap().to_owned();
    assert_eq!(kill_shims(&host, &id, "run"), 1);
    until("it goes with its end", || inspect(&host).is_none()).unwrap();
    goes_on(&mut host).unwrap();
}
