//! Pure. Progress of image builds, as Docker's classic builder writes it.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use stack_build::{BuildError, Cached, Event, StepEvent};
use stack_dockerfile::Warning;
use stack_images::{Image, Reference};

use super::progress::{failure, pull};

/// Formats the output of a build. Steps run concurrently, but each step's lines stay together.
#[derive(Debug, Default)]
pub struct Transcript {
    /// The step whose lines are written immediately.
    current: Option<usize>,
    /// Buffered lines of other steps, and whether each step has finished.
    waiting: BTreeMap<usize, (Vec<Value>, bool)>,
    /// Total size of the buffered lines.
    held: usize,
}

/// Buffer limit in bytes. Beyond it, lines of different steps are interleaved.
const HELD: usize = 16 << 20;

fn stream(text: &str) -> Value {
    json!({ "stream": text })
}

impl Transcript {
    /// The lines to write now.
    pub fn lines(&mut self, event: &Event) -> Vec<Value> {
        let (number, total, what) = match event {
            Event::Pull { progress, .. } => return pull(progress).into_iter().collect(),
            Event::Pulled { .. } | Event::Cache { problem: None, .. } => return Vec::new(),
            Event::Cache { title, problem: Some(problem) } => {
                return vec![stream(&format!("warning: {title}: {problem}\n"))];
            }
            Event::Unused { text } => return vec![stream(&format!(" ---> [Warning] {text}\n"))],
            Event::Warnings { warnings, .. } => return warnings.iter().map(warning).collect(),
            Event::Step { number, total, what, .. } => (*number, total, what),
        };
        let short = |id: &str| id.chars().take(12).collect::<String>();
        let lines = match what {
            StepEvent::Started { description, .. } => {
                vec![stream(&format!("Step {number}/{total} : {description}")), stream("\n")]
            }
            StepEvent::Cached => vec![stream(" ---> Using cache\n")],
            StepEvent::Running { container } => vec![stream(&format!(" ---> Running in {}\n", short(container)))],
            StepEvent::Output { bytes, is_stderr: true } => {
                vec![stream(&format!("\x1b[91m{}\x1b[0m", String::from_utf8_lossy(bytes)))]
            }
            StepEvent::Output { bytes, is_stderr: false } => vec![stream(&String::from_utf8_lossy(bytes))],
            StepEvent::Done { image } => vec![stream(&format!(" ---> {}\n", short(image)))],
            // The final line reports the error.
            StepEvent::Failed { .. } => Vec::new(),
        };
        let ended = matches!(what, StepEvent::Done { .. } | StepEvent::Failed { .. });
        if *self.current.get_or_insert(number) != number && self.held < HELD {
            self.held += lines.iter().map(|line| line["stream"].as_str().map_or(0, str::len)).sum::<usize>();
            let waiting = self.waiting.entry(number).or_default();
            waiting.0.extend(lines);
            waiting.1 = ended;
            return Vec::new();
        }
        if !ended {
            return lines;
        }
        let mut all = lines;
        self.current = None;
        while let Some((next, (lines, ended))) = self.waiting.pop_first() {
            all.extend(lines);
            if !ended {
                self.current = Some(next);
                break;
            }
        }
        all
    }

    /// The lines still buffered when a build ends.
    pub fn rest(&mut self) -> Vec<Value> {
        std::mem::take(&mut self.waiting).into_values().flat_map(|(lines, _)| lines).collect()
    }
}

fn warning(found: &Warning) -> Value {
    stream(&format!(" ---> [Warning] {}: {} (line {})\n", found.rule.name(), found.message, found.span.line))
}

/// The final lines of a successful build.
pub fn built(image: &Image, names: &[Reference]) -> Vec<Value> {
    let id: String = image.id.hex().chars().take(12).collect();
    let mut lines = vec![json!({ "aux": { "ID": image.id.as_str() } }), stream(&format!("Successfully built {id}\n"))];
    lines.extend(names.iter().map(|name| stream(&format!("Successfully tagged {}\n", name.familiar()))));
    lines
}

/// The final line of a failed build.
pub fn failed(error: &BuildError) -> Value {
    let mut line = failure(&stack_faults::full_text(error));
    if let BuildError::Command { code, .. } = error {
        line["errorDetail"]["code"] = json!(code);
    }
    line
}

/// A step in the cache, for `docker system df`.
pub fn cached(step: &Cached) -> Value {
    let used = i64::try_from(step.used_at).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    let used = used.unwrap_or_default().to_string();
    json!({
        "ID": step.name,
        "Type": step.kind(),
        "Description": step.description,
        "InUse": step.in_use,
        "Shared": false,
        "Size": step.bytes,
        "CreatedAt": used,
        "LastUsedAt": used,
        "UsageCount": 1,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_a_step_stay_together() {
        let mut transcript = Transcript::default();
        let mut all = String::new();
        let output = |text: &str| StepEvent::Output { bytes: text.as_bytes().to_vec(), is_stderr: false };
        let started = |text: &str| StepEvent::Started { description: text.to_owned(), inputs: Vec::new() };
        let id = stack_oci::Digest::of(b"");
        let done = || StepEvent::Done { image: "0123456789abcdef".to_owned() };
        for (number, what) in [
            (1, started("[a 1/1] RUN x")),
            (2, started("[b 1/1] RUN y")),
            (2, output("of two\n")),
            (1, output("of one\n")),
            (1, done()),
            (2, output("more of two\n")),
        ] {
            for line in transcript.lines(&Event::Step { number, total: 2, id: id.clone(), what }) {
                all.push_str(line["stream"].as_str().unwrap());
            }
        }
        assert_eq!(
            all,
            "Step 1/2 : [a 1/1] RUN x\nof one\n ---> 0123456789ab\nStep 2/2 : [b 1/1] RUN y\nof two\nmore of two\n"
        );
        assert_eq!(transcript.rest(), Vec::<Value>::new());
    }
}
