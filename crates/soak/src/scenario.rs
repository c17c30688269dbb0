//! The two kinds of cases, as the runner sees them.

use std::io;

use serde::{Deserialize, Serialize};

use crate::case::Case;
use crate::case::incidents::Incident;
use crate::operator::{self, Options};
use crate::transcript::Transcript;

#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Scenario {
    Storage(Case),
    Incidents(Vec<Incident>),
}

impl Scenario {
    pub const fn steps(&self) -> usize {
        match self {
            Self::Storage(case) => case.steps.len(),
            Self::Incidents(all) => all.len(),
        }
    }

    pub fn simplifications(&self) -> Vec<Self> {
        match self {
            Self::Storage(case) => case.simplifications().into_iter().map(Self::Storage).collect(),
            Self::Incidents(all) => {
                let lengths = [all.len() / 2, all.len() / 4, 1].into_iter().filter(|length| *length > 0);
                let ranges = lengths.flat_map(|length| {
                    (0..all.len()).step_by(length).map(move |start| (start, all.len().min(start + length)))
                });
                ranges.map(|(start, end)| Self::Incidents([&all[..start], &all[end..]].concat())).collect()
            }
        }
    }

    /// See [`operator::run`].
    pub fn run(&self, options: &Options, until: Option<&str>) -> io::Result<Transcript> {
        match self {
            Self::Storage(case) => operator::run(case, options, until),
            Self::Incidents(all) => operator::incidents::run(all, options),
        }
    }
}
