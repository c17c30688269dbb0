//! Pure. The record of one run, and the script that repeats it.

use std::collections::BTreeMap;

use crate::oracle::{Breach, Violation};

#[derive(Default)]
pub struct Transcript {
    /// In the vocabulary of `operator/lib.sh`.
    lines: Vec<String>,
    /// The lines with their times and output.
    pub log: String,
    started: Option<u64>,
    /// The first violation of each signature.
    pub findings: Vec<Finding>,
    pub commands: Tallies,
    /// What did not work at the end, for a cause that `stack status` named.
    pub explained: Vec<String>,
    /// The acknowledged rows at the end.
    pub rows: usize,
    /// Why the case could not be carried out to its end.
    pub error: Option<String>,
}

pub struct Finding {
    pub violation: Violation,
    /// The number of lines that led to it.
    lines: usize,
}

pub type Tallies = BTreeMap<&'static str, Tally>;

#[derive(Default, Clone, Copy)]
pub struct Tally {
    pub issued: usize,
    pub succeeded: usize,
}

impl Transcript {
    pub fn add_line(&mut self, line: &str) {
        self.lines.push(line.to_owned());
    }

    /// Returns the text with its time. `time` is in milliseconds.
    pub fn add_to_log(&mut self, time: u64, text: &str) -> String {
        let elapsed = time.saturating_sub(*self.started.get_or_insert(time));
        let line = format!("{:3}.{} {text}", elapsed / 1000, elapsed % 1000 / 100);
        self.log.extend([&line, "\n"]);
        line
    }

    pub fn add_finding(&mut self, violation: Violation) {
        if self.find(&violation.signature()).is_none() {
            self.findings.push(Finding { violation, lines: self.lines.len() });
        }
    }

    pub fn count(&mut self, command: &'static str, has_succeeded: bool) {
        let tally = self.commands.entry(command).or_default();
        tally.issued += 1;
        tally.succeeded += usize::from(has_succeeded);
    }

    pub fn find(&self, signature: &str) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.violation.signature() == signature)
    }

    /// It needs the files of `write_library` beside it.
    pub fn script(&self, Finding { violation, lines }: &Finding) -> String {
        let check = match violation.breach {
            Breach::Lost | Breach::LeftBehind | Breach::Unreported => Some("expect_rows"),
            Breach::TwoWriters => Some("expect_one_writer"),
            Breach::Split => Some("expect_sharing"),
            Breach::Detached
            | Breach::Outdated
            | Breach::FalseSuccess(_)
            | Breach::NeverRan
            | Breach::Unexplained
            | Breach::Incident(_) => None,
        };
        let check = check.zip(violation.store.as_ref()).map(|(check, store)| format!("{check} {store}\n"));
        // The failed check of an earlier incident would end the script.
        let earlier = self
            .findings
            .iter()
            .filter(|one| one.lines < *lines && matches!(one.violation.breach, Breach::Incident(_)));
        let kept = (1..=*lines).zip(&self.lines).filter(|(number, _)| earlier.clone().all(|one| one.lines != *number));
        format!(
            "#!/bin/bash\n# {violation}\n. \"$(dirname \"$(realpath \"$0\")\")/lib.sh\"\nbegin\n{}\nshow\n{}",
            kept.map(|(_, line)| line.as_str()).collect::<Vec<_>>().join("\n"),
            check.unwrap_or_default()
        )
    }
}
