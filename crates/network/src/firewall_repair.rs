//! Restores firewall rules that other programs removed. Reloading the nftables service deletes every table.

use std::time::Duration;

use stack_netlink::nftables::Table;

use super::forwarding::enable_forwarding;
use super::kernel::{self, KernelError, RulesSocket, refused};
use super::networks::Networks;
use super::ruleset::udp_backends;

/// How often to check for changes. If no table changed, a check is a single netlink request.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The last observed state of the tables in the host's network namespace.
#[derive(Debug, Default)]
struct LastSeen {
    socket: Option<RulesSocket>,
    /// Incremented by every change to any table.
    generation: Option<u32>,
}

impl Networks {
    /// Checks and repairs the rules for published ports and NAT every two seconds. Runs until dropped.
    pub async fn keep(&self) {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut seen = LastSeen::default();
        let mut last = None;
        loop {
            ticks.tick().await;
            let problem = match self.check_rules(&mut seen).await {
                Ok(false) => None,
                Ok(true) => {
                    tracing::info!("restored this host's network rules after they were removed or changed");
                    None
                }
                Err(error) => Some(stack_faults::full_text(&error)),
            };
            // Log each problem only once.
            if let Some(problem) = problem.as_ref().filter(|_| problem != last) {
                tracing::warn!("this host's network rules may be missing: {problem}");
            }
            last = problem;
        }
    }

    /// Checks the rules and repairs them if needed. Returns whether anything was repaired.
    async fn check_rules(&self, seen: &mut LastSeen) -> Result<bool, KernelError> {
        // Reloading the sysctl configuration files may have disabled forwarding.
        if self.records().iter().any(|network| network.subnet.is_some())
            && let Err(error) = enable_forwarding()
        {
            tracing::debug!(%error, "could not enable IP forwarding for containers");
        }
        let socket = match seen.socket.take() {
            Some(socket) => socket,
            None => RulesSocket::open(None)?,
        };
        let generation = socket.generation();
        let generation = generation.map_err(refused(|| "check whether nftables tables have changed".to_owned()))?;
        seen.socket = Some(socket);
        if seen.generation == Some(generation) {
            return Ok(false);
        }
        let is_changed = self.repair().await?;
        self.open_firewalls()?;
        // Use the generation from before the check, so that concurrent changes are detected next time.
        seen.generation = Some(generation);
        Ok(is_changed)
    }
}

/// Deletes stale UDP conntrack entries so that active clients reach the current backends. `present` is the previous
/// ruleset, if known.
pub(super) async fn flush_stale_udp_flows(present: Option<&Table>, desired: &Table) {
    let (had, has) = (present.map(udp_backends), udp_backends(desired));
    if had.as_ref() == Some(&has) || (had.is_none() && has.is_empty()) {
        return;
    }
    // Not fatal: the rules are in effect, and a stale entry expires once its client is idle.
    if let Err(error) = kernel::flush_stale_flows(None, &had.unwrap_or_default(), &has) {
        tracing::warn!(error = stack_faults::full_text(&error), "clients of published UDP ports may get no responses");
    }
}
