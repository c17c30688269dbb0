//! The findings of this host that `stack status` shows without being asked.

use std::net::SocketAddr;

use stack_api::examination::{Finding, Verdict};
use stack_engine::Engine;
use stack_model::alert::HostProblem;

use super::{check_clone, check_engine, kernel};
use crate::network::peers::Peers;

/// The daemon collects them as they occur.
const ENGINE_REMEDY: &str = "`journalctl -u stackd` there has the details; a restart of stackd forgets a past event";

/// Disks, firewall chains and backups have rules of their own. The clock and the limit of open files are only advice.
pub async fn collect(engine: Engine, clone: Option<SocketAddr>, peers: Peers) -> Vec<HostProblem> {
    let look = move || {
        // A kernel gets no other modules while it runs, and its lists of them are long.
        static KERNEL: std::sync::OnceLock<Finding> = std::sync::OnceLock::new();
        let overlays = engine.overlay().problems().into_iter();
        let overlays = overlays.map(|text| Finding::of("overlay networks", Verdict::Failure, text, ENGINE_REMEDY));
        let all = clone.map(check_clone).into_iter().chain([KERNEL.get_or_init(kernel).clone()]);
        all.chain(check_engine(&engine)).chain(overlays).chain(peers.warnings()).filter_map(problem).collect()
    };
    stack_spawn::spawn_blocking(look).await.unwrap_or_default()
}

fn problem(Finding { subject, verdict, text, remedy }: Finding) -> Option<HostProblem> {
    // That warning stays after the chain has got a rule for our links.
    let is_of_chain = text.starts_with(stack_network::CHAIN_WARNING);
    let remedy = remedy.filter(|_| subject != "engine").unwrap_or_else(|| ENGINE_REMEDY.to_owned());
    (verdict != Verdict::Fine && !is_of_chain).then_some(HostProblem { subject, text, remedy })
}
