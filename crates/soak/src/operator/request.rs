//! Issues commands at the pace of their step, records them, and tells the oracle how they ended.

use std::io;
use std::time::Duration;

use super::Operator;
use super::shell::Running;
use crate::case::Pace;
use crate::clock;
use crate::oracle::{Claim, Intent, Outcome, Scope, Violation};

/// Seconds that the operator waits for a command to reach its goal. To give up is no violation.
const TIMEOUT: u32 = 12;
/// The same while something is broken, when many commands cannot.
const SHORT_TIMEOUT: u32 = 6;
const NOT_CONVERGED: i32 = 4;

/// A command of `stack` that changes something.
pub(super) struct Request {
    command: &'static str,
    arguments: String,
    /// The host whose daemon gets it, if that is not the usual controller.
    host: Option<String>,
    has_timeout: bool,
    has_detach: bool,
    intent: Intent,
    claim: Option<Claim>,
}

pub(super) struct Pending {
    request: Request,
    line: String,
    running: Running,
}

impl Request {
    pub fn new(command: &'static str, arguments: impl Into<String>) -> Self {
        let arguments = arguments.into();
        Self {
            command,
            arguments,
            host: None,
            has_timeout: false,
            has_detach: false,
            intent: Intent::Keep,
            claim: None,
        }
    }

    /// It has `--timeout` and `--detach`.
    pub fn waiting(self) -> Self {
        self.with_timeout().with_detach()
    }

    pub fn with_timeout(self) -> Self {
        Self { has_timeout: true, ..self }
    }

    pub fn with_detach(self) -> Self {
        Self { has_detach: true, ..self }
    }

    pub fn on_host(self, host: &str) -> Self {
        Self { host: Some(host.to_owned()), ..self }
    }

    pub fn intending(self, intent: Intent) -> Self {
        Self { intent, ..self }
    }

    pub fn claiming(self, claim: impl Into<Option<Claim>>) -> Self {
        Self { claim: claim.into(), ..self }
    }

    fn line(&self, pace: Pace, timeout: u32) -> String {
        let limit = match pace {
            Pace::CtrlC { after_ms } => format!("limit={} ", Duration::from_millis(after_ms).as_secs_f32()),
            _ if timeout == TIMEOUT => String::new(),
            _ => format!("limit={} ", 2 * timeout),
        };
        let flag = match pace {
            Pace::Detach if self.has_detach => " --detach".to_owned(),
            _ if self.has_timeout => format!(" --timeout {timeout}s"),
            _ => String::new(),
        };
        let via = self.host.as_ref().map(|host| format!("via={host} ")).unwrap_or_default();
        format!("{via}{limit}stack {} {}{flag}", self.command, self.arguments)
    }
}

impl Operator<'_> {
    /// Returns whether the command is known to have succeeded.
    pub(super) fn issue(&mut self, mut request: Request, pace: Pace) -> io::Result<bool> {
        let is_broken = !self.faults.is_empty() || !self.was_calm && self.ledger.last_look() > 0;
        let line = request.line(pace, if is_broken { SHORT_TIMEOUT } else { TIMEOUT });
        if let Pace::SecondClient { head_start_ms } = pace {
            let (line, head_start) = (format!("via= {line}"), Duration::from_millis(head_start_ms));
            self.note(&format!("{line} & sleep {}", head_start.as_secs_f32()));
            self.pending.push(Pending { request, running: self.shell.start(&line)?, line });
            self.is_calm = false;
            return clock::pause(head_start).map(|()| false);
        }
        let mut outcome = self.execute(&line)?;
        (outcome.disturbed, outcome.overlapped) = (!self.is_calm, !self.pending.is_empty());
        self.conclude(&request, &outcome);
        self.was_calm &= outcome.code != Some(NOT_CONVERGED);
        self.is_calm &= outcome.succeeded() && !(pace == Pace::Detach && request.has_detach);
        // Looking takes time, which would make the hasty paces patient.
        if let Some(claim) = request.claim.take().filter(|_| self.is_calm && pace == Pace::Settle)
            && let Some(seen) = self.observe(Scope::Mounted)?
            && seen.last_outage() < self.ledger.last_look()
        {
            self.report(claim.judge(request.command, &seen));
        }
        Ok(outcome.succeeded())
    }

    pub(super) fn wait_for_second_client(&mut self) -> io::Result<()> {
        if !self.pending.is_empty() {
            self.note("wait");
        }
        for Pending { request, line, running } in std::mem::take(&mut self.pending) {
            let outcome = Outcome { disturbed: true, overlapped: true, ..running.finish()? };
            self.log(&format!("ended: {line}"));
            self.log_outcome(&outcome);
            self.conclude(&request, &outcome);
        }
        Ok(())
    }

    pub(super) fn conclude(&mut self, request: &Request, outcome: &Outcome) {
        self.transcript.count(request.command, outcome.succeeded());
        let violations = self.ledger.apply(&request.intent, outcome);
        self.report(violations);
    }

    pub(super) fn report(&mut self, violations: impl IntoIterator<Item = Violation>) {
        for violation in violations {
            self.log(&format!("VIOLATION {violation}"));
            self.ledger.write_off(&violation);
            self.transcript.add_finding(violation);
        }
    }

    /// Runs a line and records it.
    pub(super) fn execute(&mut self, line: &str) -> io::Result<Outcome> {
        self.note(line);
        let outcome = self.shell.run(line)?;
        self.log_outcome(&outcome);
        Ok(outcome)
    }

    /// Runs a line without which the case cannot go on. Its failure says nothing about data.
    pub(super) fn must(&mut self, line: &str) -> io::Result<()> {
        let outcome = self.execute(line)?;
        if outcome.succeeded() { Ok(()) } else { Err(io::Error::other(format!("`{line}` failed: {}", outcome.stderr))) }
    }

    pub(super) fn assign(&mut self, name: &str, value: &str) {
        if self.shell.get(name) != Some(value) {
            self.note(&format!("{name}={value}"));
            self.shell.set(name, value);
        }
    }

    /// Stores the output of a line in a new variable. Returns the reference to it, and its value.
    pub(super) fn evaluate(&mut self, line: &str) -> io::Result<Option<(String, String)>> {
        let outcome = self.shell.run(&format!("limit=6; {line}"))?;
        if !outcome.succeeded() {
            return Ok(None);
        }
        let (name, value) = (self.unique("host"), outcome.stdout.trim());
        self.note(&format!("{name}=$({line}) # {value}"));
        self.shell.set(&name, value);
        Ok(Some((format!("${name}"), value.to_owned())))
    }

    /// Adds a line to the script.
    pub(super) fn note(&mut self, line: &str) {
        self.log(&format!("$ {line}"));
        self.transcript.add_line(line);
    }

    fn log_outcome(&mut self, outcome: &Outcome) {
        for line in outcome.stdout.lines().chain(outcome.stderr.lines()) {
            self.log(&format!("    {line}"));
        }
        if !outcome.succeeded() {
            self.log(&format!("    exit code {:?}", outcome.code));
        }
    }

    pub(super) fn log(&mut self, text: &str) {
        let line = self.transcript.add_to_log(clock::now(), text);
        if self.options.verbose {
            println!("{line}");
        }
    }
}
