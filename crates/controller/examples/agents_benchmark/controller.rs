//! A controller in a process of its own, so that it can be measured and killed.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use stack_identity::NodeIdentity;
use stack_model::Digest;
use stack_model::access::{Grant, UserKind};
use stack_planner::access::AccessChange;
use stack_store::Tuning;
use tokio_util::sync::CancellationToken;

use crate::support::start_with;

/// Linux reports CPU time in these units.
const TICK: Duration = Duration::from_millis(10);
/// The file in which a leader publishes the join tokens of controllers and workers. Other controllers have none.
const TOKENS: &str = "tokens";

/// The process is killed on drop.
pub struct ControllerProcess {
    child: Child,
    directory: PathBuf,
}

impl Drop for ControllerProcess {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl ControllerProcess {
    /// `admin` is the digest of the token that the benchmark deploys with.
    pub fn spawn(directory: &Path, address: SocketAddr, heartbeat: Duration, admin: &Digest) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg("controller").arg(directory).args([
            address.to_string(),
            heartbeat.as_millis().to_string(),
            admin.to_string(),
        ]);
        Self { child: command.stdin(Stdio::piped()).spawn().unwrap(), directory: directory.to_owned() }
    }

    /// The join tokens of controllers and workers, if this is the leader.
    pub fn tokens(&self) -> Option<(String, String)> {
        let text = fs::read_to_string(self.directory.join(TOKENS)).ok()?;
        text.strip_suffix('\n')?.split_once(' ').map(|(controller, worker)| (controller.to_owned(), worker.to_owned()))
    }

    pub fn cpu_time(&self) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        let fields = stat.rsplit_once(')').unwrap().1.split_whitespace();
        fields.skip(11).take(2).map(|ticks| TICK * ticks.parse().unwrap()).sum()
    }

    /// A field of `/proc/PID/status`.
    pub fn mebibytes(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
    }
}

/// The main function of the process, with the arguments of [`ControllerProcess::spawn`].
pub async fn serve([directory, address, heartbeat, admin]: &[String; 4]) {
    // Its input ends with the benchmark, also if that is killed.
    std::thread::spawn(|| std::process::exit(i32::from(std::io::read_to_string(std::io::stdin()).is_err())));
    let (directory, heartbeat) = (Path::new(directory), Duration::from_millis(heartbeat.parse().unwrap()));
    let tuning = Tuning { node_heartbeat: heartbeat, node_timeout: heartbeat * 5, ..Tuning::default() };
    let identity = NodeIdentity::load(directory).unwrap().unwrap();
    let controller = start_with(tuning, directory, address.parse().unwrap(), identity, &CancellationToken::new()).await;
    let (store, file) = (controller.store(), directory.join(TOKENS));
    loop {
        let _ = fs::remove_file(&file);
        store.leadership_change(false).await.unwrap();
        let (name, credential) = ("benchmark".to_owned(), admin.parse().unwrap());
        let change = AccessChange::AddUser {
            name,
            kind: UserKind::Token,
            grants: vec![Grant::admin()],
            credential,
            expires_at: None,
        };
        // Only the first leader succeeds.
        let _ = store.propose(&stack_planner::Command::ChangeAccess { change }).await;
        let cluster = store.state().identity.clone().unwrap();
        fs::write(&file, format!("{} {}\n", cluster.controller_token.0, cluster.worker_token.0)).unwrap();
        store.leadership_change(true).await.unwrap();
    }
}
