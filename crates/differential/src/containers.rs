//! Engine test cases: commands for one or two containers with random options.

mod grammar;
mod session;
mod views;

use std::sync::{Mutex, PoisonError};
use std::{fmt, io};

use self::session::Session;
use crate::compare::compare;
use crate::daemons::{Daemon, Daemons};
use crate::random::Random;
use crate::runner::{Case, Outcome};
use crate::shrink::without_each;

/// In all its strings, `@CASE@` is replaced with the name of the run and `@HOST@` with a host directory.
#[derive(Clone)]
pub struct Sequence {
    commands: Vec<Command>,
}

#[derive(Clone)]
struct Command {
    /// The container is created as `@CASE@-a` or `@CASE@-b`.
    container: char,
    action: Action,
    /// Request body fields, as `Path.To.Field=JSON`. Lists and maps for the same field are merged.
    options: Vec<String>,
}

#[derive(Clone)]
enum Action {
    Create(Program),
    /// A method and a path, with `@ID@` for the container. `name` is the CLI command.
    Request {
        name: &'static str,
        request: String,
    },
    /// `stop` or `restart`, with a timeout that never races with the program.
    Stop(&'static str),
    Kill(&'static str),
    /// A script, or the probe if `None`.
    Exec(Option<String>),
    CopyIn(String),
    Commit(String),
}

/// What a container does after printing its view from inside.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Program {
    /// Ignores HUP, and exits with a distinct code for each other signal.
    Server,
    IgnoresSignals,
    Exits(u8),
    /// A command that cannot be executed.
    Broken(&'static str),
}

impl fmt::Display for Command {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: ", self.container)?;
        match &self.action {
            Action::Create(program) => write!(out, "create {program:?}"),
            Action::Request { request, .. } => write!(out, "{request}"),
            Action::Stop(verb) => write!(out, "{verb}"),
            Action::Kill(signal) => write!(out, "kill {signal}"),
            Action::Exec(script) => write!(out, "exec `{}`", script.as_deref().unwrap_or("probe.sh")),
            Action::CopyIn(query) => write!(out, "PUT /containers/@ID@/archive?{query}"),
            Action::Commit(change) => write!(out, "commit --change '{change}'"),
        }?;
        self.options.iter().try_for_each(|option| write!(out, " {option}"))
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.commands.iter().try_for_each(|command| writeln!(out, "  | {command}"))
    }
}

impl Case for Sequence {
    const KIND: &str = "containers";

    fn generate(random: &mut Random) -> Self {
        grammar::sequence(random)
    }

    fn smaller(&self) -> Vec<Self> {
        let mut all = without_each(self, |sequence| &mut sequence.commands);
        for index in 0..self.commands.len() {
            all.extend(without_each(self, |sequence| &mut sequence.commands[index].options));
        }
        all
    }

    fn run(&self, daemons: &Daemons, name: &str) -> io::Result<Outcome> {
        let text = self.to_string();
        let ours = Mutex::new(Session::open(&daemons.ours, name, &text)?);
        let docker = Mutex::new(Session::open(&daemons.docker, name, &text)?);
        let session = |daemon: &Daemon| {
            let session = if std::ptr::eq(daemon, &daemons.ours) { &ours } else { &docker };
            session.lock().unwrap_or_else(PoisonError::into_inner)
        };
        let compare_commands = || {
            let mut outcome = Outcome::default();
            for command in &self.commands {
                let (ours, docker) = daemons.both(|daemon| session(daemon).execute(command))?;
                outcome.steps += 1;
                outcome.failed_steps += usize::from(!docker.note.is_empty());
                let mut differences = compare(&command.to_string(), &ours, &docker);
                // The daemons' states have diverged, so any further differences would be consequences.
                if ours.note.is_empty() != docker.note.is_empty()
                    || ours.get("State.Status") != docker.get("State.Status")
                {
                    differences.retain(|found| found.key.starts_with("status.") || found.key == "State.Status");
                    outcome.differences.extend(differences);
                    return Ok(outcome);
                }
                outcome.differences.extend(differences);
            }
            let (ours, docker) = daemons.both(|daemon| session(daemon).events())?;
            outcome.differences.extend(compare("after `rm --force`", &ours, &docker));
            io::Result::Ok(outcome)
        };
        let outcome = compare_commands();
        let closed = daemons.both(|daemon| session(daemon).close());
        outcome.and_then(|outcome| closed.map(|_| outcome))
    }
}
