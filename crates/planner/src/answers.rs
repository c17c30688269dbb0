//! Pure. Deduplicates proposals. After a leader change a controller retries its proposal, although the first attempt
//! may be in the log. The duplicate then has no effect and gets the same result.

use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};
use stack_model::{Milliseconds, ProposalId, Timestamp};

use crate::apply::Applied;
use crate::rejected::Rejected;

/// Longer than any controller keeps retrying a proposal.
const KEPT_FOR: Milliseconds = Milliseconds::from_seconds(60);
/// The maximum number of results kept regardless of age, because they are part of every snapshot.
const MOST: usize = 10_000;

/// The results of recent proposals, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vector<Answer>", into = "Vector<Answer>")]
pub(crate) struct Answers {
    in_order: Vector<Answer>,
    /// Index over `in_order`.
    outcomes: OrdMap<ProposalId, Result<Applied, Rejected>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Answer {
    proposal: ProposalId,
    at: Timestamp,
    outcome: Result<Applied, Rejected>,
}

impl Answers {
    pub(crate) fn is_empty(&self) -> bool {
        self.in_order.is_empty()
    }

    pub(crate) fn get(&self, proposal: ProposalId) -> Option<&Result<Applied, Rejected>> {
        self.outcomes.get(&proposal)
    }

    pub(crate) fn remember(&mut self, proposal: ProposalId, at: Timestamp, outcome: Result<Applied, Rejected>) {
        let is_old = |oldest: &Answer| at.since(oldest.at) > KEPT_FOR;
        while self.in_order.len() >= MOST || self.in_order.front().is_some_and(is_old) {
            let Some(oldest) = self.in_order.pop_front() else { break };
            self.outcomes.remove(&oldest.proposal);
        }
        self.outcomes.insert(proposal, outcome.clone());
        self.in_order.push_back(Answer { proposal, at, outcome });
    }
}

impl From<Vector<Answer>> for Answers {
    fn from(in_order: Vector<Answer>) -> Self {
        let outcomes = in_order.iter().map(|answer| (answer.proposal, answer.outcome.clone())).collect();
        Self { in_order, outcomes }
    }
}

impl From<Answers> for Vector<Answer> {
    fn from(answers: Answers) -> Self {
        answers.in_order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_kept_for_a_minute_up_to_the_limit() {
        let id = |number: usize| ProposalId::from_bits(number as u128);
        let mut answers = Answers::default();
        for number in 0..MOST + 5 {
            answers.remember(id(number), Timestamp(1_000), Ok(Applied::default()));
        }
        assert_eq!((answers.in_order.len(), answers.outcomes.len()), (MOST, MOST));
        assert!(answers.get(id(4)).is_none() && answers.get(id(5)).is_some());
        let later = Timestamp(1_000) + KEPT_FOR + Milliseconds(1);
        answers.remember(id(0), later, Err(Rejected::NotInitialized));
        assert_eq!(answers.get(id(0)), Some(&Err(Rejected::NotInitialized)));
        assert_eq!((answers.in_order.len(), answers.outcomes.len()), (1, 1));
        let text = serde_json::to_string(&answers).unwrap();
        assert_eq!(serde_json::from_str::<Answers>(&text).unwrap(), answers);
    }
}
