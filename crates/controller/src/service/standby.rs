//! Standby copies of volumes, for operators.

use std::collections::{BTreeMap, BTreeSet};

use stack_api::ErrorCode;
use stack_api::standby::{PromoteRequest, PromotedView, RenewRequest, RenewResponse, StandbyView};
use stack_model::{Readiness, Timestamp};
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::{self, inventory, reconciliation, standby};
use stack_planner::{Command, State};

use super::nodes::find_node;
use super::session::only_the_leader;
use super::{Context, Failure};

/// Pure. What is wrong with the standby copies and the failover of all volumes.
pub(super) struct Standbys {
    problems: BTreeMap<String, Option<String>>,
    failovers: BTreeMap<String, Option<String>>,
    /// The volumes that are about to get a new pairing, because their group has changed.
    regrouped: BTreeSet<String>,
}

impl Standbys {
    pub(super) fn new(state: &State, now: Timestamp) -> Self {
        Self {
            problems: stack_impact::standby::status(state, now),
            failovers: stack_impact::failover::status(state, now),
            regrouped: stack_impact::standby::regrouped(state),
        }
    }

    pub(super) fn view(&self, state: &State, name: &str) -> Option<StandbyView> {
        let (home, newest) = (state.volumes.get(name)?, standby::newest(state, name));
        let (promoting, failover) = (home.promotion().is_some(), self.failovers.get(name));
        let is_image = inventory::reported(state, name, home.last()).is_some_and(|copy| copy.is_image);
        (promoting || newest.is_some() || self.problems.contains_key(name)).then(|| StandbyView {
            node: newest.and_then(|found| state.nodes.get(&found.node)).map(|node| node.name.clone()),
            taken_at: newest.map(|found| found.taken_at),
            problem: match self.problems.get(name) {
                _ if promoting => home.standby_problem.clone(),
                Some(problem) => problem.clone(),
                None => Some("no stack asks for it any more".to_owned()),
            },
            promoting,
            in_sync: is_image.then(|| newest.is_some_and(|found| found.is_in_sync)),
            catching_up: home.standby_problem.is_none()
                && stack_planner::volumes::pairing::of(state, name).is_some_and(|pairing| {
                    let terms = &pairing.terms;
                    terms.mirrored
                        && (pairing.stage == stack_model::failover::PairingStage::Offered
                            || self.regrouped.contains(name))
                        && state.is_up(terms.holder)
                        && state.is_up(terms.standby)
                }),
            armed: failover.map(Option::is_none),
            failover_problem: failover.cloned().flatten(),
            last_failover: home.replication.as_ref().and_then(|replication| replication.failover.clone()),
        })
    }
}

pub async fn renew(context: &Context, request: RenewRequest) -> Result<RenewResponse, Failure> {
    only_the_leader(context)?;
    let granted = context.control.renew_leases(request).await;
    granted
        .map(|granted| RenewResponse { granted })
        .ok_or_else(|| Failure::new(ErrorCode::Unavailable, "this controller has no quorum"))
}

pub async fn promote(
    context: &Context,
    name: String,
    PromoteRequest { node }: PromoteRequest,
) -> Result<PromotedView, Failure> {
    let state = context.read().await?;
    let node = node.map(|node| find_node(&state, &node).map(|node| node.id)).transpose()?;
    let found = standby::promotable(&state, &name, node)?;
    let promoted = standby::promoted(&state, &name, &found);
    for task in promoted.iter().flat_map(|name| volumes::tasks(&state, name)) {
        reconciliation::check_replaceable(&state, &task.service)?;
    }
    let change = VolumeChange::Promote { node: found.node };
    context.propose(Command::ChangeVolume { name: name.clone(), change }).await?;
    let previous = standby::source(&state, &name).and_then(|node| state.nodes.get(&node));
    let copy_of = |name| standby::copies(&state, name).find(|copy| copy.node == found.node);
    let copies: Vec<_> = promoted.iter().copied().filter_map(copy_of).collect();
    Ok(PromotedView {
        in_sync: copies.iter().all(|copy| copy.is_in_sync),
        volumes: promoted.into_iter().map(str::to_owned).collect(),
        node: find_node(&state, &found.node.to_string())?.name.clone(),
        taken_at: copies.iter().map(|copy| copy.taken_at).min().unwrap_or(found.taken_at),
        former_node: previous.map(|node| node.name.clone()),
        down_since: previous.filter(|node| node.readiness == Readiness::Down).map(|node| node.readiness_since),
    })
}
