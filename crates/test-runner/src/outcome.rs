//! Pure. Decides from the exit status and output of a test whether it passed, failed or was skipped.

use serde::{Deserialize, Serialize};
use stack_testenv::SKIP_MARKER;

/// How a test process exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    Code(i32),
    Signal(i32),
    Timeout,
    Interrupted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed(String),
    Skipped(String),
    /// Not a test: another test starts it as a child process.
    EntryPoint,
}

/// libtest's exit code after a failed test.
const FAILURE: i32 = 101;
/// In bytes.
const MAX_EXCERPT: usize = 300;

impl Outcome {
    pub fn new(exit: Exit, output: &str) -> Self {
        match exit {
            Exit::Code(0) => Self::after_success(output),
            Exit::Code(code) => match first_panic(output).and_then(|message| message.strip_prefix(SKIP_MARKER)) {
                Some(reason) if code == FAILURE => Self::Skipped(reason.to_owned()),
                _ => Self::Failed(format!("exit code {code}{}", panic_excerpt(output))),
            },
            Exit::Signal(signal) => Self::Failed(format!("signal {signal}")),
            Exit::Timeout => Self::Failed("timeout".to_owned()),
            Exit::Interrupted => Self::Failed("interrupted".to_owned()),
        }
    }

    /// Exit code 0 does not prove a pass: libtest also returns it if it ran nothing.
    fn after_success(output: &str) -> Self {
        let totals = output.lines().rev().find_map(|line| line.strip_prefix("test result: ok. ")).unwrap_or_default();
        if totals.starts_with("1 passed") {
            return Self::Passed;
        }
        if !totals.contains("; 1 ignored") {
            return Self::Failed("exit code 0 without a passed test".to_owned());
        }
        match output.lines().find_map(|line| line.split_once("... ignored, ")) {
            Some((_, reason)) if reason.starts_with("entry point") => Self::EntryPoint,
            Some((_, reason)) => Self::Skipped(reason.to_owned()),
            None => Self::Failed("#[ignore] without a reason".to_owned()),
        }
    }

    pub fn is_failure(&self) -> bool {
        matches!(self, Self::Failed(_))
    }
}

/// Only the first panic can be a skip: a later one must not hide a failure.
fn first_panic(output: &str) -> Option<&str> {
    output.lines().skip_while(|line| !line.contains(" panicked at ")).nth(1)
}

/// For the summary, because CI services show only the end of a long log.
fn panic_excerpt(output: &str) -> String {
    let place = output.lines().find_map(|line| line.split_once(" panicked at "));
    let Some(((_, place), message)) = place.zip(first_panic(output)) else { return String::new() };
    // The first line of a message often only introduces a list, or the output of a command.
    let rest = output.lines().skip_while(|line| !line.contains(" panicked at ")).skip(2);
    let rest =
        rest.take_while(|line| !["--- ", "note: run with", "stack backtrace"].iter().any(|end| line.starts_with(end)));
    let cause = rest.clone().filter(|line| line.contains("error: ")).chain(rest.take(1)).next().unwrap_or_default();
    let [message, cause] = [message, cause.trim()].map(|line| &line[..line.floor_char_boundary(MAX_EXCERPT)]);
    format!(", {place} {message} {cause}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SKIP: &str = "thread 'a' (7) panicked at a.rs:1:1:\nSKIPPED: no qemu\n";

    #[test]
    fn a_skip_is_recognised_only_as_the_first_panic_of_an_orderly_failure() {
        assert_eq!(Outcome::new(Exit::Code(101), SKIP), Outcome::Skipped("no qemu".to_owned()));
        let after_a_failure = format!("thread 'b' (8) panicked at b.rs:1:1:\nassertion failed\n{SKIP}");
        assert!(Outcome::new(Exit::Code(101), &after_a_failure).is_failure());
        for exit in [Exit::Code(1), Exit::Signal(6), Exit::Timeout] {
            assert!(Outcome::new(exit, SKIP).is_failure(), "{exit:?}");
        }
    }

    #[test]
    fn the_summary_names_the_cause_of_a_failure() {
        for (message, excerpt) in [
            ("1 failed: [\n    refused,\n]\n", "1 failed: [ refused,"),
            ("stack ls: 1\nstdout: \nerror: no quorum\n--- node1\nerror: other\n", "stack ls: 1 error: no quorum"),
            ("wrong\nnote: run with `RUST_BACKTRACE=1`\n\nerror: test failed\n", "wrong"),
        ] {
            let output = format!("thread 'a' (7) panicked at a.rs:1:1:\n{message}");
            assert_eq!(panic_excerpt(&output), format!(", a.rs:1:1: {excerpt}"));
        }
    }

    #[test]
    fn exit_code_0_is_a_pass_only_with_a_passed_test() {
        let after = |output: &str| Outcome::new(Exit::Code(0), output);
        assert_eq!(after("test result: ok. 1 passed; 0 failed; 0 ignored\n"), Outcome::Passed);
        assert!(after("test result: ok. 0 passed; 0 failed; 0 ignored\n").is_failure());
        assert!(after("running 1 test\n").is_failure());
        let ignored =
            |rest: &str| after(&format!("test a ... {rest}\ntest result: ok. 0 passed; 0 failed; 1 ignored\n"));
        assert_eq!(ignored("ignored, no data"), Outcome::Skipped("no data".to_owned()));
        assert_eq!(ignored("ignored, entry point of a child process"), Outcome::EntryPoint);
        assert!(ignored("ignored").is_failure());
    }
}
