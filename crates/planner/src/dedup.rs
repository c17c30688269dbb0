//! Pure. Deduplicates proposals. After a leader change a controller retries its proposal, although the first attempt
//! may be in the log. The duplicate then has no effect and gets the same result.

use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};
use stack_model::{Milliseconds, ProposalId, Timestamp};

use crate::apply::Applied;
use crate::rejected::Rejected;

/// Longer than any controller keeps retrying a proposal.
const RETENTION: Milliseconds = Milliseconds::from_seconds(60);
/// The maximum number of results kept regardless of age, because they are part of every snapshot.
const MAX_RESULTS: usize = 10_000;

/// The results of recent proposals, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vector<StoredResult>", into = "Vector<StoredResult>")]
pub(crate) struct Results {
    in_order: Vector<StoredResult>,
    /// Index over `in_order`.
    outcomes: OrdMap<ProposalId, Result<Applied, Rejected>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct StoredResult {
    proposal: ProposalId,
    at: Timestamp,
    outcome: Result<Applied, Rejected>,
}

impl Results {
    pub(crate) fn is_empty(&self) -> bool {
        self.in_order.is_empty()
    }

    pub(crate) fn get(&self, proposal: ProposalId) -> Option<&Result<Applied, Rejected>> {
        self.outcomes.get(&proposal)
    }

    pub(crate) fn remember(&mut self, proposal: ProposalId, at: Timestamp, outcome: Result<Applied, Rejected>) {
        let is_old = |oldest: &StoredResult| at.since(oldest.at) > RETENTION;
        while self.in_order.len() >= MAX_RESULTS || self.in_order.front().is_some_and(is_old) {
            let Some(oldest) = self.in_order.pop_front() else { break };
            self.outcomes.remove(&oldest.proposal);
        }
        self.outcomes.insert(proposal, outcome.clone());
        self.in_order.push_back(StoredResult { proposal, at, outcome });
    }
}

impl From<Vector<StoredResult>> for Results {
    fn from(in_order: Vector<StoredResult>) -> Self {
        let outcomes = in_order.iter().map(|response| (response.proposal, response.outcome.clone())).collect();
        Self { in_order, outcomes }
    }
}

impl From<Results> for Vector<StoredResult> {
    fn from(responses: Results) -> Self {
        responses.in_order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_kept_for_a_minute_up_to_the_limit() {
        let id = |number: usize| ProposalId::from_bits(number as u128);
        let mut responses = Results::default();
        for number in 0..MAX_RESULTS + 5 {
            responses.remember(id(number), Timestamp(1_000), Ok(Applied::default()));
        }
        assert_eq!((responses.in_order.len(), responses.outcomes.len()), (MAX_RESULTS, MAX_RESULTS));
        assert!(responses.get(id(4)).is_none() && responses.get(id(5)).is_some());
        let later = Timestamp(1_000) + RETENTION + Milliseconds(1);
        responses.remember(id(0), later, Err(Rejected::NotInitialized));
        assert_eq!(responses.get(id(0)), Some(&Err(Rejected::NotInitialized)));
        assert_eq!((responses.in_order.len(), responses.outcomes.len()), (1, 1));
        let text = serde_json::to_string(&responses).unwrap();
        assert_eq!(serde_json::from_str::<Results>(&text).unwrap(), responses);
    }
}
