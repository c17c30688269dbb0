//! Pure. Converts build events to BuildKit `Status` messages, which clients render.

use std::collections::BTreeMap;

use bollard_buildkit_proto::google::protobuf::Timestamp;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::WarnRequest;
use bollard_buildkit_proto::moby::buildkit::v1::{StatusResponse, Vertex, VertexLog, VertexStatus, VertexWarning};
use bollard_buildkit_proto::pb::{Position, Range, SourceInfo};
use stack_build::{Event, StepEvent};
use stack_images::PullProgress;
use stack_oci::Digest;

/// The steps reported so far.
#[derive(Debug, Default)]
pub struct Progress {
    /// Keyed by digest.
    steps: BTreeMap<String, Vertex>,
    failed_at: Option<(u32, u32)>,
}

/// The name of the build phase that reads the Dockerfile.
pub const DEFINITION: &str = "load build definition";

/// The vertex digest for an internal build phase, one that is not a Dockerfile step.
pub fn internal_vertex(name: &str) -> String {
    Digest::of(name.as_bytes()).to_string()
}

fn pull_vertex(reference: &str) -> String {
    internal_vertex(&format!("pull {reference}"))
}

/// Converts to a protobuf timestamp.
pub fn stamp(at: jiff::Timestamp) -> Timestamp {
    Timestamp { seconds: at.as_second(), nanos: at.subsec_nanosecond() }
}

fn of_step(step: Vertex) -> StatusResponse {
    StatusResponse { vertexes: vec![step], ..StatusResponse::default() }
}

fn count(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// A warning submitted by the client.
pub fn warning(warning: WarnRequest) -> StatusResponse {
    let WarnRequest { digest: vertex, level, short, detail, url, info, ranges } = warning;
    let warning = VertexWarning { vertex, level, short, detail, url, info, ranges };
    StatusResponse { warnings: vec![warning], ..StatusResponse::default() }
}

/// A warning about an ignored option.
pub fn unused(vertex: &str, text: &str) -> StatusResponse {
    let warning = VertexWarning { vertex: vertex.to_owned(), level: 1, short: text.into(), ..VertexWarning::default() };
    StatusResponse { warnings: vec![warning], ..StatusResponse::default() }
}

impl Progress {
    /// The lines of the instruction that failed.
    pub fn failed_at(&self) -> Option<(u32, u32)> {
        self.failed_at
    }

    /// The message for an event. `None` if there is nothing to display.
    pub fn message(&mut self, event: Event, at: jiff::Timestamp) -> Option<StatusResponse> {
        match event {
            Event::Pull { reference, progress } => self.pull(&reference, &progress, at),
            Event::Pulled { reference, problem } => {
                let step = self.steps.get_mut(&pull_vertex(&reference))?;
                step.completed = Some(stamp(at));
                step.error = problem.unwrap_or_default();
                Some(of_step(step.clone()))
            }
            Event::Cache { title, problem } => {
                let at = Some(stamp(at));
                let error = problem.unwrap_or_default();
                let digest = internal_vertex(&title);
                Some(of_step(Vertex { digest, name: title, started: at, completed: at, error, ..Vertex::default() }))
            }
            Event::Unused { text } => Some(unused(&internal_vertex(DEFINITION), &text)),
            Event::Warnings { file, text, warnings } => {
                let info = SourceInfo { filename: file, data: text, ..SourceInfo::default() };
                let position =
                    |line: u32| Some(Position { line: i32::try_from(line).unwrap_or_default(), character: 0 });
                let all = warnings.into_iter().map(|found| VertexWarning {
                    vertex: internal_vertex(DEFINITION),
                    level: 1,
                    short: format!("{}: {} (line {})", found.rule.name(), found.message, found.span.line).into_bytes(),
                    detail: vec![found.rule.description().as_bytes().to_vec()],
                    url: found.rule.url().unwrap_or_default(),
                    info: Some(info.clone()),
                    ranges: vec![Range { start: position(found.span.line), end: position(found.span.last_line) }],
                });
                Some(StatusResponse { warnings: all.collect(), ..StatusResponse::default() })
            }
            Event::Step { id, what, .. } => self.step(&id, what, at),
        }
    }

    fn step(&mut self, id: &Digest, what: StepEvent, at: jiff::Timestamp) -> Option<StatusResponse> {
        let at = stamp(at);
        let step =
            self.steps.entry(id.to_string()).or_insert_with(|| Vertex { digest: id.to_string(), ..Vertex::default() });
        match what {
            StepEvent::Started { description, inputs } => {
                step.name = description;
                step.inputs = inputs.iter().map(Digest::to_string).collect();
                step.started = Some(at);
                // A step runs again if a remote cache no longer has its result.
                (step.completed, step.cached) = (None, false);
            }
            StepEvent::Cached => {
                step.cached = true;
                return None;
            }
            StepEvent::Running { .. } => return None,
            StepEvent::Output { bytes, is_stderr } => {
                let stream = if is_stderr { 2 } else { 1 };
                let log = VertexLog { vertex: id.to_string(), timestamp: Some(at), stream, msg: bytes };
                return Some(StatusResponse { logs: vec![log], ..StatusResponse::default() });
            }
            StepEvent::Done { .. } => step.completed = Some(at),
            StepEvent::Failed { lines, problem } => {
                self.failed_at = Some(lines).filter(|(first, _)| *first > 0);
                step.completed = Some(at);
                step.error = problem;
            }
        }
        Some(of_step(step.clone()))
    }

    fn pull(&mut self, reference: &str, progress: &PullProgress, at: jiff::Timestamp) -> Option<StatusResponse> {
        let at = stamp(at);
        let vertex = pull_vertex(reference);
        let is_new = !self.steps.contains_key(&vertex);
        let step = self.steps.entry(vertex.clone()).or_insert_with(|| Vertex {
            digest: vertex.clone(),
            name: format!("[internal] pull {reference}"),
            started: Some(at),
            ..Vertex::default()
        });
        let vertexes: Vec<Vertex> = is_new.then(|| step.clone()).into_iter().collect();
        let layer = |layer: &Digest, current: u64, total: u64, is_done: bool| VertexStatus {
            id: layer.to_string(),
            vertex: vertex.clone(),
            name: layer.to_string(),
            current: count(current),
            total: count(total),
            timestamp: Some(at),
            started: Some(at),
            completed: is_done.then_some(at),
        };
        let statuses = match progress {
            PullProgress::Resolved { .. } | PullProgress::Present { .. } if vertexes.is_empty() => return None,
            PullProgress::Resolved { .. } | PullProgress::Present { .. } => Vec::new(),
            PullProgress::Transferred { layer: digest, bytes, total_bytes } => {
                vec![layer(digest, *bytes, *total_bytes, false)]
            }
            PullProgress::Unpacked { layer: digest } => vec![layer(digest, 0, 0, true)],
        };
        Some(StatusResponse { vertexes, statuses, ..StatusResponse::default() })
    }
}
