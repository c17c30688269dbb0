//! Pure. Formats the report of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::outcome::Outcome;
use crate::rules::Tier;

/// The result of a finished test.
pub struct TestResult {
    pub id: String,
    pub outcome: Outcome,
    pub wall: Duration,
    /// CPU time, including all processes that the test started.
    pub cpu: Duration,
}

impl TestResult {
    fn word(&self) -> &'static str {
        match self.outcome {
            Outcome::Passed => "PASS",
            Outcome::Failed(_) => "FAIL",
            Outcome::Skipped(_) => "SKIP",
            Outcome::EntryPoint => "NONE",
        }
    }

    pub fn line(&self) -> String {
        format!("{} {:6.1} s  {}", self.word(), self.wall.as_secs_f64(), self.id)
    }
}

/// Tab-separated, the slowest test first.
pub fn times(results: &[TestResult]) -> String {
    let mut sorted: Vec<_> = results.iter().collect();
    sorted.sort_by_key(|result| std::cmp::Reverse(result.wall));
    let row = |result: &TestResult| {
        let (wall, cpu) = (result.wall.as_secs_f64(), result.cpu.as_secs_f64());
        format!("{}\t{wall:.2}\t{cpu:.2}\t{}\n", result.word(), result.id)
    };
    format!("result\twall\tcpu\ttest\n{}", sorted.into_iter().map(row).collect::<String>())
}

/// `higher` has the tier of each test that is above this run's tier.
pub fn not_run(higher: &[Tier]) -> String {
    let line = |(tier, command)| match higher.iter().filter(|other| **other == tier).count() {
        0 => String::new(),
        count => format!("{count} more tests run only in `{command}`\n"),
    };
    [(Tier::Test, "make test"), (Tier::Full, "make test-full")].map(line).concat()
}

pub fn summary(results: &[TestResult], higher: &[Tier], notes: &[String], elapsed: Duration) -> String {
    let mut skips: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let (mut passed, mut failures) = (0, Vec::new());
    for result in results {
        match &result.outcome {
            Outcome::Passed => passed += 1,
            Outcome::Failed(reason) => failures.push(format!("failed: {} ({reason})\n", result.id)),
            Outcome::Skipped(reason) => skips.entry(reason).or_default().push(&result.id),
            Outcome::EntryPoint => {}
        }
    }
    let mut text = format!("\n== summary, after {} s of tests\n{}", elapsed.as_secs(), not_run(higher));
    text.extend(notes.iter().map(|note| format!("{note}\n")));
    for (reason, ids) in &skips {
        text += &format!("skipped: {reason}\n    {}\n", ids.join("\n    "));
    }
    let skipped: usize = skips.values().map(Vec::len).sum();
    format!("{text}{}{passed} passed, {} failed, {skipped} skipped\n", failures.concat(), failures.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_are_listed_by_reason_and_are_not_passes() {
        let result =
            |id: &str, outcome| TestResult { id: id.into(), outcome, wall: Duration::ZERO, cpu: Duration::ZERO };
        let results = [
            result("a", Outcome::Passed),
            result("b", Outcome::Skipped("no qemu".into())),
            result("c", Outcome::Failed("timeout".into())),
            result("d", Outcome::Skipped("no qemu".into())),
            result("e", Outcome::EntryPoint),
        ];
        assert_eq!(
            summary(&results, &[Tier::Full, Tier::Full], &[], Duration::from_secs(3)),
            "\n== summary, after 3 s of tests\n2 more tests run only in `make test-full`\nskipped: no qemu\n    b\n    d\n\
             failed: c (timeout)\n1 passed, 1 failed, 2 skipped\n"
        );
    }
}
