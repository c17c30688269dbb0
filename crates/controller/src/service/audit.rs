//! Writes accesses and denials to the audit log, and queries it. Changes are recorded by `apply`.
//!
//! Auditing never blocks an operation for long: without a quorum, entries wait in a bounded queue.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use stack_api::access::AuditQuery;
use stack_api::routes::Route;
use stack_identity::Peer;
use stack_impact::protocol;
use stack_model::StackName;
use stack_model::access::ObjectKind;
use stack_model::audit::{AuditEntry, AuditKind};
use stack_model::node::PROTOCOL_0_3;
use stack_planner::Command;
use stack_planner::access::owners;
use stack_store::Store;
use tokio::sync::{Notify, watch};

use super::authentication::QUORUM_TIMEOUT;
use super::stacks::stack_name;
use super::{Actor, Context, Failure, admission};

const MAX_QUEUED: usize = 2_000;
const MAX_BATCH: usize = 500;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Identical denials are recorded once in this time, and the limits below count in it.
const WINDOW: Duration = Duration::from_secs(60);
/// Anybody can cause these, and each one is a write to the disks of all controllers.
const MAX_ANONYMOUS_DENIALS: usize = 30;
const MAX_DENIALS_OF_ONE_ACTOR: usize = 300;
const ANONYMOUS: &str = "anonymous";

/// Pure. The entries that are not committed yet.
#[derive(Debug, Default)]
struct Queue {
    entries: VecDeque<AuditEntry>,
    /// The number of entries that were ever queued.
    accepted: u64,
    dropped: u64,
    window: Option<Instant>,
    /// The denials of each actor in the current window.
    denials: HashMap<String, Vec<(String, String)>>,
}

impl Queue {
    fn push(&mut self, entry: AuditEntry, now: Instant) {
        if self.window.is_none_or(|start| now >= start + WINDOW) {
            (self.window, self.denials) = (Some(now), HashMap::new());
        }
        if entry.kind == AuditKind::Denial {
            let max = if entry.actor == ANONYMOUS { MAX_ANONYMOUS_DENIALS } else { MAX_DENIALS_OF_ONE_ACTOR };
            let (recent, key) =
                (self.denials.entry(entry.actor.clone()).or_default(), (entry.action.clone(), entry.detail.clone()));
            if recent.contains(&key) {
                return;
            }
            if recent.len() >= max {
                self.dropped += 1;
                return;
            }
            recent.push(key);
        }
        if self.entries.len() >= MAX_QUEUED {
            self.dropped += 1;
            return;
        }
        let dropped = std::mem::take(&mut self.dropped);
        let detail = format!("{dropped} entries exceeded the limits, and are only in the log of the controller");
        let gap = (dropped > 0).then(|| AuditEntry::new(AuditKind::Denial, entry.time, "audit", "dropped", &detail));
        for entry in gap.into_iter().chain([entry]) {
            self.entries.push_back(entry);
            self.accepted += 1;
        }
    }
}

#[derive(Debug, Default)]
struct Inner {
    queue: Mutex<Queue>,
    wake: Notify,
    /// The number of entries that have left the queue.
    written: watch::Sender<u64>,
}

/// The queue of one controller. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Auditor(Arc<Inner>);

impl Auditor {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock()
    }

    fn record(&self, entry: AuditEntry) {
        self.queue().push(entry, Instant::now());
        self.0.wake.notify_one();
    }

    /// Waits until all queued entries are committed, if a quorum can do that soon.
    async fn flush(&self, store: &Store) {
        let accepted = self.queue().accepted;
        if store.is_in_touch() {
            let mut written = self.0.written.subscribe();
            let _ = tokio::time::timeout(QUORUM_TIMEOUT, written.wait_for(|written| *written >= accepted)).await;
        }
    }

    pub(crate) async fn run(self, store: Store) {
        loop {
            let entries: Vec<AuditEntry> = self.queue().entries.iter().take(MAX_BATCH).cloned().collect();
            let count = entries.len();
            if count == 0 {
                self.0.wake.notified().await;
                continue;
            }
            // While a controller runs an earlier release, there is only the log of each host.
            if store.state().controllers_support(PROTOCOL_0_3)
                && super::record(&store, &Command::Audit { entries }, None).await.is_err()
            {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            self.queue().entries.drain(..count);
            self.0.written.send_modify(|written| *written += count as u64);
        }
    }
}

/// Pure. The action of a route that exports credentials or data, or changes a host without a command. Operations on containers
/// audit themselves, with details from their bodies.
fn action_of(route: Route) -> Option<&'static str> {
    Some(match route.name {
        "CLUSTER_BACKUP" | "CLUSTER_BACKUP_WITH_IMAGES" => "cluster backup",
        "RESTORE_IMAGES" => "cluster restore",
        "CONFIRM_UPGRADE" => "cluster confirm-upgrade",
        "CHECK_UPGRADE" => "cluster upgrade check",
        "NODE_PROGRAM" => "cluster upgrade upload",
        "TOKENS" => "cluster token",
        "NODE_IMAGE_LOAD" => "image load",
        "NODE_IMAGE_IMPORT" => "image import",
        "NODE_IMAGE_PULL" => "image pull",
        "NODE_IMAGE_REMOVE" => "image rm",
        "NODE_IMAGE_PRUNE" => "image prune",
        "NODE_IMAGE_CHECK" => "image check",
        "NODE_BUILD_PRUNE" => "builder prune",
        "REMOVE_VOLUME" => "volume rm",
        "BACKUP_VOLUME" => "volume backup",
        "RESTORE_VOLUME" => "volume restore",
        "TEST_RECEIVER" => "alert test",
        "RUN_BACKUP" => "backup run",
        "VOLUME_BACKUP" => "backup download",
        _ => return None,
    })
}

impl Context {
    fn entry(&self, kind: AuditKind, action: &str, stack: Option<StackName>, detail: &str) -> AuditEntry {
        let actor = match &self.actor {
            Actor::Peer(peer) => match peer.holder() {
                Peer::Operator { name } => name.clone(),
                Peer::Node { id, .. } => format!("node {id}"),
                Peer::Token { digest } => {
                    let state = self.store.state();
                    state.access.directory.credentials.get(digest).map_or(ANONYMOUS, |record| &record.user).to_owned()
                }
                Peer::LocalSocket | Peer::Anonymous | Peer::Ended(_) => {
                    self.actor.name().unwrap_or(ANONYMOUS).to_owned()
                }
            },
            actor => actor.name().unwrap_or(ANONYMOUS).to_owned(),
        };
        AuditEntry {
            stack,
            address: self.remote.as_ref().map(|remote| remote.address.ip().to_canonical().to_string()),
            request: Some(self.request_id.clone()).filter(|id| !id.is_empty()),
            ..AuditEntry::new(kind, self.store.time(), &actor, action, detail)
        }
    }

    /// Records an access before it happens, so that the loss of this controller cannot hide it.
    pub(super) async fn audit(&self, action: &str, stack: Option<&StackName>, detail: &str) {
        self.auditor.record(self.entry(AuditKind::Access, action, stack.cloned(), detail));
        self.auditor.flush(&self.store).await;
    }

    pub(super) async fn audit_route(&self, parameter: Option<(&str, &str)>) {
        let Some(action) = action_of(self.route) else { return };
        let state = self.store.state();
        let (stack, detail) = match parameter {
            Some(("volume", name)) => (owners::owner(&state, ObjectKind::Volume, name), name),
            Some((_, node)) => (None, super::nodes::find_node(&state, node).map_or(node, |node| &node.name)),
            None => (None, ""),
        };
        self.audit(action, stack, detail).await;
    }

    /// Names the stack that a denial of this request is about.
    pub(super) fn note_stack(&self, stack: &StackName) {
        self.denied_stack.get_or_init(|| stack.clone());
    }

    pub(crate) fn audit_denial(&self, path: &str, reason: &str) {
        let in_path = || path.strip_prefix("/v1/stacks/")?.split('/').next()?.parse().ok();
        let stack = self.denied_stack.get().cloned().or_else(in_path);
        self.auditor.record(self.entry(AuditKind::Denial, &format!("{} {path}", self.route.method), stack, reason));
    }
}

pub async fn query(context: &Context, query: AuditQuery) -> Result<Vec<AuditEntry>, Failure> {
    let stack = stack_name(query.stack.as_deref())?;
    context.auditor.flush(&context.store).await;
    let state = context.read().await?;
    admission::require_on_controllers(&state, protocol::USERS)?;
    let is_wanted = |entry: &&AuditEntry| {
        query.actor.as_ref().is_none_or(|actor| entry.actor == *actor)
            && stack.as_ref().is_none_or(|stack| entry.stack.as_ref() == Some(stack))
            && query.kind.is_none_or(|kind| entry.kind == kind)
            && query.since.is_none_or(|since| entry.time.0 >= since)
            && query.until.is_none_or(|until| entry.time.0 <= until)
            && query.after.is_none_or(|after| entry.id > after)
    };
    let mut entries: Vec<&AuditEntry> = state.audit.entries.values().flatten().filter(is_wanted).collect();
    entries.sort_by_key(|entry| entry.id);
    let skipped = query.tail.map_or(0, |tail| entries.len().saturating_sub(tail));
    Ok(entries.into_iter().skip(skipped).cloned().collect())
}

#[cfg(test)]
mod tests {
    use stack_model::Timestamp;

    use super::*;

    #[test]
    fn a_flood_of_denials_is_counted_and_hides_no_other_actor() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        let denial = |actor, number: usize| {
            AuditEntry::new(AuditKind::Denial, Timestamp(0), actor, "GET /", &number.to_string())
        };
        (0..1000).chain(0..10).for_each(|number| queue.push(denial(ANONYMOUS, number), now));
        queue.push(denial("ci", 0), now);
        let last: Vec<_> =
            queue.entries.iter().skip(MAX_ANONYMOUS_DENIALS).map(|entry| (&*entry.actor, &entry.detail[..1])).collect();
        assert_eq!(last, [("audit", "9"), ("ci", "0")]);
    }

    #[test]
    fn the_queue_is_bounded_without_a_quorum() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for _ in 0..2 * MAX_QUEUED {
            queue.push(AuditEntry::new(AuditKind::Access, Timestamp(0), "ana", "exec", ""), now);
        }
        assert_eq!((queue.entries.len(), queue.dropped), (MAX_QUEUED, MAX_QUEUED as u64));
    }

    #[test]
    fn all_audited_routes_exist() {
        assert_eq!(stack_api::routes::all().filter_map(|route| action_of(*route)).count(), 20);
    }
}
