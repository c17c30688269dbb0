//! An application under load goes through a good release, a failed migration with a lost host, a bad canary and a rollback.

use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stack_testenv::namespaced::{NamespacedCluster, get};

use super::{exits_with, outcomes};
use crate::cluster;

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Bounds the load if the test hangs.
const MAX_REQUESTS: usize = 20_000;

/// A stack with a service `web` of two replicas on the workers. Everything else, and the client, is on `node1`.
pub struct Application<'a> {
    pub cluster: &'a NamespacedCluster,
    pub stack: &'a str,
    pub path: &'a str,
    /// Returns the arguments that deploy a version: `1`, `2`, `failing` (its migration fails), or `canary` (it has a canary, which
    /// is healthy but answers with an error).
    pub deploy: &'a dyn Fn(&str) -> Vec<String>,
}

#[derive(Default)]
struct Load {
    results: Mutex<Vec<Result<String, String>>>,
    is_over: AtomicBool,
}

impl Load {
    fn run(&self, address: Ipv4Addr, path: &str) {
        for _ in (0..MAX_REQUESTS).take_while(|_| !self.is_over.load(Ordering::Relaxed)) {
            let result = get((address, 8080), path).map_err(|error| error.to_string());
            self.results.lock().unwrap().push(result);
            std::thread::sleep(REQUEST_INTERVAL);
        }
    }

    /// The errors since the last call, once the latest requests have all succeeded.
    fn errors(&self, cluster: &NamespacedCluster, phase: &str) -> Vec<String> {
        let start = self.results.lock().unwrap().len();
        let results = cluster.wait("20 successful requests in a row", || {
            let mut results = self.results.lock().unwrap();
            let is_calm = results.len() >= start + 20 && results.iter().rev().take(20).all(Result::is_ok);
            if is_calm { Ok(std::mem::take(&mut *results)) } else { Err(results.last().cloned()) }
        });
        let errors: Vec<String> = results.iter().filter_map(|result| result.clone().err()).collect();
        println!("{phase}: {} of {} requests failed", errors.len(), results.len());
        errors
    }
}

/// Stops the load when the test ends, also by a panic.
struct Stop<'a>(&'a Load);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

impl Application<'_> {
    fn release(&self, version: &str, flags: &[&str], code: i32) -> String {
        let arguments = (self.deploy)(version);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).chain(flags.iter().copied()).collect();
        exits_with(self.cluster, code, &arguments)
    }

    fn versions(&self) -> Vec<String> {
        let tasks = self.cluster.wait_ready(&format!("{}/web", self.stack), 2);
        tasks
            .iter()
            .map(|task| self.cluster.stack_ok(&["exec", task["id"].as_str().unwrap(), "sh", "-c", "echo -n $V"]))
            .collect()
    }

    pub fn check(&self) {
        let Self { cluster, stack, path, .. } = *self;
        let (load, address, none) = (Load::default(), cluster.host("node1").address, Vec::<String>::new());
        self.release("1", &[], 0);
        cluster.wait("the first response", || get((address, 8080), path));
        std::thread::scope(|scope| {
            let _stop = Stop(&load);
            scope.spawn(|| load.run(address, path));

            self.release("2", &[], 0);
            assert_eq!(load.errors(cluster, "good release"), none);

            assert!(self.release("failing", &[], 4).contains("failed permanently"));
            assert_eq!(load.errors(cluster, "failed migration"), none);
            let lost = cluster.wait_ready(&format!("{stack}/web"), 2).remove(0)["node"].clone();
            cluster.dev(&["kill", lost.as_str().unwrap()]);
            cluster.wait("the replacement", || {
                let tasks = cluster.tasks(&format!("{stack}/web"));
                let is_healed = tasks.iter().filter(|task| task["ready"] == true && task["node"] != lost).count() == 2;
                if is_healed { Ok(()) } else { Err(tasks) }
            });
            load.errors(cluster, "lost host");
            assert_eq!(self.versions(), ["2", "2"]);

            self.release("canary", &["--detach"], 0);
            assert!(exits_with(cluster, 8, &["rollout", "status", stack, "--wait"]).contains("await promotion"));
            cluster.wait("a request to the canary", || {
                load.results.lock().unwrap().iter().any(Result::is_err).then_some(()).ok_or(())
            });
            cluster.stack_ok(&["rollout", "abort", stack]);
            let errors = load.errors(cluster, "bad canary");
            assert!(errors.iter().all(|error| error.contains(" 404 ")), "only the canary's own responses: {errors:?}");
            assert_eq!(self.versions(), ["2", "2"]);

            let first = cluster.json(&["history", stack]).as_array().unwrap().last().unwrap()["revision"].to_string();
            cluster.stack_ok(&["rollback", stack, "--to", &first]);
            assert_eq!(load.errors(cluster, "rollback"), none);
        });
        assert_eq!(self.versions(), ["1", "1"]);
        assert_eq!(
            outcomes(cluster, stack),
            ["succeeded", "succeeded", "failed", "rolled_back", "succeeded", "succeeded"]
        );
    }
}

#[test]
fn only_requests_to_the_lost_host_or_the_bad_canary_fail() {
    // After the loss one host has both replicas, and must not count as down because the machine is busy.
    let cluster = cluster(3, 1, &["--set", "node_timeout=15s"]);
    let deploy = |version: &str| {
        let text = format!(
            r#"name: shop
services:
  web:
    image: busybox:test
    init: true
    command: [sh, -c, "touch /www/health; [ $$V = canary ] || echo $$V >/www/page; exec httpd -f -p 80 -h /www"]
    environment: {{V: "{version}"}}
    ports: ["8080:80"]
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1/health"], timeout: 20s, start_period: 60s, start_interval: 200ms}}
    pre_stop: [{{command: [sleep, "1"]}}]
    pre_start: [{{command: [sh, -c, "[ $$V != failing ]"]}}]
    x-stack-canary: {}
    deploy:
      replicas: 2
      placement: {{constraints: [node.role == worker]}}
      update_config: {{order: start-first, monitor: 1s}}
"#,
            u8::from(version == "canary")
        );
        vec!["deploy".to_owned(), cluster.file("shop.yml", &text)]
    };
    Application { cluster: &cluster, stack: "shop", path: "/page", deploy: &deploy }.check();
    cluster.down();
}
