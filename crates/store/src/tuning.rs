//! Timeouts and limits, with defaults for most clusters.

use std::time::Duration;

/// Intervals and limits of a controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tuning {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The lower bound of the random election timeout. A controller starts an election after `election_max` plus that
    /// timeout without hearing from a leader.
    pub election_min: Duration,
    /// The upper bound of the random election timeout. With the defaults, a killed leader is replaced 0.55 to 0.7 s
    /// after its last message.
    pub election_max: Duration,
    /// The least multiplier of the three times above. A larger one is used if the latency requires it.
    pub raft_multiplier: u32,
    /// The number of entries between snapshots.
    pub snapshot_after: u64,
    /// The log size in bytes above which a snapshot is taken and the log is compacted.
    pub log_bytes: u64,
    /// The interval for checking the log size.
    pub log_look: Duration,
    /// The number of entries kept before a snapshot, for lagging controllers.
    pub keep_log: u64,
    /// The timeout for sending a snapshot to another controller.
    pub snapshot_timeout: Duration,
    /// The agents' heartbeat interval.
    pub node_heartbeat: Duration,
    /// A node that is silent for this long is down.
    pub node_timeout: Duration,
    /// The same for a node whose kernel answers.
    pub slow_node_timeout: Duration,
    /// A new leader declares no node down before this time and `node_timeout` have passed.
    pub leader_grace: Duration,
    /// How long node reports are batched under load before they are proposed.
    pub report_delay: Duration,
    /// How long a node's certificate is valid; it is renewed between 50 and 80 % of that.
    pub certificate_lifetime: Duration,
    /// The number of hosts that store each cluster image.
    pub image_copies: usize,
    /// How long a proposal or read waits for a leader.
    pub timeout: Duration,
}

impl Tuning {
    /// The possible multipliers of Raft's timeouts.
    pub const RAFT_MULTIPLIERS: [u32; 4] = [1, 2, 4, 8];

    /// Scales all Raft timeouts by `factor`, for controllers with higher latency.
    #[must_use]
    pub fn at_distance(self, factor: u32) -> Self {
        Self {
            heartbeat: self.heartbeat * factor,
            election_min: self.election_min * factor,
            election_max: self.election_max * factor,
            ..self
        }
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(350),
            raft_multiplier: 1,
            snapshot_after: 10_000,
            log_bytes: 128 * 1024 * 1024,
            log_look: Duration::from_secs(5),
            keep_log: 500,
            snapshot_timeout: Duration::from_secs(60),
            node_heartbeat: Duration::from_millis(500),
            node_timeout: Duration::from_millis(2500),
            slow_node_timeout: Duration::from_secs(30),
            leader_grace: Duration::from_secs(3),
            report_delay: Duration::from_millis(20),
            certificate_lifetime: Duration::from_secs(90 * 24 * 3600),
            image_copies: 2,
            timeout: Duration::from_secs(5),
        }
    }
}
