//! Pure. Formats build output as lines.

use std::collections::{BTreeMap, VecDeque};

use stack_api::builds::BuildLine;

/// Number of trailing output lines of a failed step to print again if other steps' output came after them.
const LAST_LINES: usize = 20;
/// Maximum line length in bytes. Longer lines are split.
const MAX_LINE_LENGTH: usize = 16 << 10;

/// Tracks the steps of a build and formats their output.
#[derive(Debug)]
pub struct Transcript<'a> {
    service: &'a str,
    /// The name of the Dockerfile.
    file: &'a str,
    steps: BTreeMap<u32, Step>,
    /// The step that most recently produced output.
    current: Option<u32>,
    /// The step that failed, and the line of its instruction.
    failed: Option<(u32, u32)>,
}

#[derive(Debug, Default)]
struct Step {
    description: String,
    /// The current incomplete line.
    open: String,
    last: VecDeque<String>,
}

impl Step {
    /// Appends output and returns the lines that it completes.
    fn write(&mut self, text: &str) -> Vec<String> {
        self.open.push_str(text);
        let mut lines = Vec::new();
        while let Some(end) = self.open.find('\n').or((self.open.len() > MAX_LINE_LENGTH).then_some(self.open.len())) {
            let rest = self.open.split_off((end + 1).min(self.open.len()));
            let line = std::mem::replace(&mut self.open, rest);
            let line = line.trim_end_matches(['\n', '\r']);
            // Progress bars redraw the line with `\r`; keep only the last version.
            lines.push(line.rsplit('\r').next().unwrap_or(line).to_owned());
        }
        for line in &lines {
            if self.last.len() == LAST_LINES {
                self.last.pop_front();
            }
            self.last.push_back(line.clone());
        }
        lines
    }
}

impl<'a> Transcript<'a> {
    pub fn new(service: &'a str, file: &'a str) -> Self {
        Self { service, file, steps: BTreeMap::new(), current: None, failed: None }
    }

    /// Handles a build event and returns the lines to print.
    pub fn handle_event(&mut self, line: BuildLine) -> Vec<String> {
        let service = self.service;
        match line {
            BuildLine::Pull { reference } => vec![format!("{service}: pulling {reference}")],
            BuildLine::Warning { text } => text.lines().map(|line| format!("{service}: {line}")).collect(),
            BuildLine::Step { number, description, .. } => {
                self.steps.entry(number).or_default().description = description;
                Vec::new()
            }
            BuildLine::Cached { number } => {
                self.current = None;
                let description = self.steps.remove(&number).unwrap_or_default().description;
                vec![format!("{service}: {description} (cached)")]
            }
            BuildLine::Running { number } => self.write(number, ""),
            BuildLine::Output { number, text } => self.write(number, &text),
            BuildLine::Done { number } => self.end(number),
            BuildLine::Failed { number, line } => {
                self.failed = Some((number, line));
                self.end(number)
            }
            BuildLine::Agent(_) | BuildLine::Image(_) | BuildLine::Error(_) => Vec::new(),
        }
    }

    /// Prints the step's description first whenever output switches to another step.
    fn write(&mut self, number: u32, text: &str) -> Vec<String> {
        let service = self.service;
        let step = self.steps.entry(number).or_default();
        let mut lines = Vec::new();
        if self.current != Some(number) {
            self.current = Some(number);
            lines.push(format!("{service}: {}", step.description));
        }
        lines.extend(step.write(text).into_iter().map(|line| format!("{service}:   {line}")));
        lines
    }

    fn end(&mut self, number: u32) -> Vec<String> {
        // A cached step has already been printed in full.
        let Some(step) = self.steps.get(&number) else { return Vec::new() };
        let rest = if step.open.is_empty() { "" } else { "\n" };
        self.write(number, rest)
    }

    /// The last lines of the failed step, if other output followed them.
    pub fn last_lines(&self) -> Vec<String> {
        let Some((number, _)) = self.failed.filter(|(number, _)| self.current != Some(*number)) else {
            return Vec::new();
        };
        let Some(step) = self.steps.get(&number) else { return Vec::new() };
        let service = self.service;
        let last = step.last.iter().map(|line| format!("{service}:   {line}"));
        std::iter::once(format!("{service}: {}", step.description)).chain(last).collect()
    }

    /// Formats the build error with its Dockerfile location.
    pub fn failure(&self, message: &str) -> String {
        match self.failed {
            Some((_, line)) => format!("{}: {}:{line}: {message}", self.service, self.file),
            None => format!("{}: {message}", self.service),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(number: u32, description: &str) -> BuildLine {
        BuildLine::Step { number, total: 3, description: description.to_owned() }
    }

    fn output(number: u32, text: &str) -> BuildLine {
        BuildLine::Output { number, text: text.to_owned() }
    }

    #[test]
    fn lines_name_their_step_when_it_changes() {
        let mut transcript = Transcript::new("web", "Dockerfile");
        let received = [
            step(1, "[1/3] FROM a"),
            BuildLine::Cached { number: 1 },
            BuildLine::Done { number: 1 },
            step(2, "[2/3] RUN x"),
            step(3, "[3/3] RUN y"),
            output(2, "one\nt"),
            output(2, "wo\n10%\r20%\n"),
            output(3, "other\n"),
            output(2, "last"),
            BuildLine::Done { number: 2 },
            BuildLine::Done { number: 3 },
        ];
        let lines: Vec<String> = received.into_iter().flat_map(|line| transcript.handle_event(line)).collect();
        let expected = [
            "web: [1/3] FROM a (cached)",
            "web: [2/3] RUN x",
            "web:   one",
            "web:   two",
            "web:   20%",
            "web: [3/3] RUN y",
            "web:   other",
            "web: [2/3] RUN x",
            "web:   last",
            "web: [3/3] RUN y",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_failure_shows_its_location_and_last_lines() {
        let mut transcript = Transcript::new("web", "docker/Dockerfile");
        for line in [step(1, "[1/2] RUN x"), step(2, "[2/2] RUN y"), output(1, "reason\n")] {
            transcript.handle_event(line);
        }
        transcript.handle_event(BuildLine::Failed { number: 1, line: 7 });
        assert_eq!(transcript.last_lines(), Vec::<String>::new());
        transcript.handle_event(output(2, "more\n"));
        assert_eq!(transcript.last_lines(), ["web: [1/2] RUN x", "web:   reason"]);
        assert_eq!(transcript.failure("exit code 2"), "web: docker/Dockerfile:7: exit code 2");
    }
}
