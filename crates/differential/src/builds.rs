//! Builder test cases: a Dockerfile, and edits that are each followed by a rebuild.

mod context;
mod execute;
mod grammar;
mod image;

use std::{fmt, io};

use crate::daemons::Daemons;
use crate::random::Random;
use crate::runner::{Case, Outcome};
use crate::shrink::without_each;

#[derive(Clone)]
pub struct Project {
    instructions: Vec<Instruction>,
    /// The first build and the rebuilds.
    rounds: Vec<Vec<Edit>>,
}

#[derive(Clone)]
struct Instruction {
    /// Edits refer to this id, so they stay valid while the case shrinks.
    id: usize,
    keyword: &'static str,
    flags: Vec<String>,
    /// Here and in flags, `@CASE@` is replaced with the name of the run.
    arguments: String,
}

/// A change made before a build.
#[derive(Clone)]
enum Edit {
    /// A shell command in the context directory.
    Files(String),
    /// An option for this build and all later ones.
    Option(String),
    /// Replaces the instruction with the same id.
    Replace(Instruction),
    InsertAfter(usize, Instruction),
    Remove(usize),
}

impl Project {
    fn edits_until(&self, round: usize) -> impl Iterator<Item = &Edit> {
        self.rounds[..=round].iter().flatten()
    }

    fn dockerfile(&self, round: usize) -> String {
        let mut lines: Vec<&Instruction> = self.instructions.iter().collect();
        for edit in self.edits_until(round) {
            match edit {
                Edit::Files(_) | Edit::Option(_) => {}
                Edit::Replace(new) => lines.iter_mut().filter(|old| old.id == new.id).for_each(|old| *old = new),
                Edit::InsertAfter(id, new) => {
                    if let Some(index) = lines.iter().position(|old| old.id == *id) {
                        lines.insert(index + 1, new);
                    }
                }
                Edit::Remove(id) => lines.retain(|old| old.id != *id),
            }
        }
        lines.into_iter().map(Instruction::to_string).collect()
    }

    fn options(&self, round: usize) -> Vec<&str> {
        let options = self.edits_until(round);
        options.filter_map(|edit| if let Edit::Option(option) = edit { Some(option.as_str()) } else { None }).collect()
    }

    fn commands(&self, round: usize) -> impl Iterator<Item = &str> {
        let edits = self.rounds[round].iter();
        edits.filter_map(|edit| if let Edit::Files(command) = edit { Some(command.as_str()) } else { None })
    }
}

impl fmt::Display for Instruction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.keyword)?;
        self.flags.iter().try_for_each(|flag| write!(out, " {flag}"))?;
        writeln!(out, " {}", self.arguments)
    }
}

impl fmt::Display for Project {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for round in 0..self.rounds.len() {
            let dockerfile = self.dockerfile(round);
            if round == 0 || dockerfile != self.dockerfile(round - 1) {
                dockerfile.lines().try_for_each(|line| writeln!(out, "  | {line}"))?;
            }
            self.commands(round).try_for_each(|command| writeln!(out, "  $ {command}"))?;
            writeln!(out, "  $ docker build . {}", self.options(round).join(" "))?;
        }
        Ok(())
    }
}

impl Case for Project {
    const KIND: &str = "builds";

    fn generate(random: &mut Random) -> Self {
        grammar::project(random)
    }

    fn smaller(&self) -> Vec<Self> {
        let mut all = without_each(self, |project| &mut project.rounds);
        all.extend(without_each(self, |project| &mut project.instructions));
        for round in 0..self.rounds.len() {
            all.extend(without_each(self, |project| &mut project.rounds[round]));
        }
        for index in 0..self.instructions.len() {
            all.extend(without_each(self, |project| &mut project.instructions[index].flags));
        }
        all.retain(|project| {
            let first = project.instructions.iter().find(|line| line.keyword != "ARG");
            !project.rounds.is_empty() && first.is_some_and(|line| line.keyword == "FROM")
        });
        all
    }

    fn run(&self, daemons: &Daemons, name: &str) -> io::Result<Outcome> {
        execute::run(self, daemons, name)
    }
}
