//! Pure. Shrinks a failing case.

/// Copies of `case` with one item of a list removed, the last item first.
pub fn without_each<C: Clone, T>(case: &C, list: impl Fn(&mut C) -> &mut Vec<T>) -> Vec<C> {
    let without = |index| {
        let mut copy = case.clone();
        list(&mut copy).remove(index);
        copy
    };
    (0..list(&mut case.clone()).len()).rev().map(without).collect()
}

/// Repeatedly moves to a smaller case that still fails, until there is none or `max_runs` is reached.
pub fn shrink<C>(mut case: C, max_runs: usize, smaller: impl Fn(&C) -> Vec<C>, mut fails: impl FnMut(&C) -> bool) -> C {
    // Do not restart from the first candidate after a success: the earlier ones were just tried, and runs are slow.
    let (mut position, mut misses) = (0, 0);
    for _ in 0..max_runs {
        let mut candidates = smaller(&case);
        if misses >= candidates.len() {
            break;
        }
        position %= candidates.len();
        let candidate = candidates.swap_remove(position);
        if fails(&candidate) {
            (case, misses) = (candidate, 0);
        } else {
            (position, misses) = (position + 1, misses + 1);
        }
    }
    case
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_keeps_only_what_the_failure_needs() {
        let smaller = |case: &Vec<u8>| without_each(case, |case| case);
        let fails = |case: &Vec<u8>| case.contains(&3) && case.contains(&7);
        assert_eq!(shrink((0..10).collect(), 12, smaller, fails), [3, 7]);
        assert_eq!(shrink((0..10).collect(), 1, smaller, fails).len(), 9);
    }
}
