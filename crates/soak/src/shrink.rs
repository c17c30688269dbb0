//! Reduces a case while it has a violation with the same signature.

use std::io;
use std::time::Instant;

/// Greedy and bounded by the deadline, because each attempt needs a cluster. `attempt` returns the evidence if the case
/// still fails.
pub fn shrink<Case, T>(
    mut best: (Case, T),
    simplifications: impl Fn(&Case) -> Vec<Case>,
    deadline: Instant,
    mut attempt: impl FnMut(&Case) -> io::Result<Option<T>>,
) -> io::Result<(Case, T)> {
    // Variants that passed would pass again after most simplifications, so the search goes on where it was.
    let (mut position, mut has_shrunk) = (0, false);
    while Instant::now() < deadline {
        match simplifications(&best.0).into_iter().nth(position) {
            Some(variant) => match attempt(&variant)? {
                Some(evidence) => {
                    (best, has_shrunk, position) = ((variant, evidence), true, position.saturating_sub(2))
                }
                None => position += 1,
            },
            None if has_shrunk => (position, has_shrunk) = (0, false),
            None => break,
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::case::{Action, Case};

    #[test]
    fn only_the_step_that_matters_is_left() {
        let fails = |case: &Case| case.has(|action| *action == Action::RemoveStack);
        let deadline = Instant::now() + Duration::from_secs(600);
        for case in (0..100).map(Case::generate).filter(fails) {
            let (small, ()) =
                shrink((case, ()), Case::simplifications, deadline, |case| Ok(fails(case).then_some(()))).unwrap();
            assert_eq!((small.steps.len(), small.project.services.len()), (1, 1));
        }
    }
}
