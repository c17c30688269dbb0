//! The samples of a suite, and their table: one row for each kind of work, one column for each subject.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

use anyhow::Result;
use serde::{Deserialize, Serialize};

/// The subject that "better by" compares with the peer.
pub const STACK: &str = "stack";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    Milliseconds,
    Kilobytes,
    Megabytes,
    Mebibytes,
    PercentOfCore,
    Ratio,
    PerSecond,
    MegabytesPerSecond,
}

impl Unit {
    const fn symbol(self) -> &'static str {
        match self {
            Self::Milliseconds => "ms",
            Self::Kilobytes => "kB",
            Self::Megabytes => "MB",
            Self::Mebibytes => "MiB",
            Self::PercentOfCore => "% of a core",
            Self::Ratio => "ratio",
            Self::PerSecond => "1/s",
            Self::MegabytesPerSecond => "MB/s",
        }
    }
}

#[derive(Serialize)]
struct Row {
    work: String,
    unit: Unit,
    samples: BTreeMap<String, Vec<f64>>,
}

impl Row {
    /// The minimum, the median and the maximum.
    fn summary(&self, subject: &str) -> Option<[f64; 3]> {
        let mut sorted = self.samples.get(subject)?.clone();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len().checked_sub(1)?;
        Some([sorted[0], sorted[last / 2].midpoint(sorted[last.div_ceil(2)]), sorted[last]])
    }

    fn cell(&self, subject: &str) -> Option<String> {
        let [minimum, median, maximum] = self.summary(subject)?.map(number);
        Some(if minimum == maximum { median } else { format!("{median} ({minimum} to {maximum})") })
    }

    fn ratio(&self, peer: &str) -> Option<String> {
        let ([_, ours, _], [_, theirs, _]) = (self.summary(STACK)?, self.summary(peer)?);
        let is_rate = matches!(self.unit, Unit::PerSecond | Unit::MegabytesPerSecond);
        (ours > 0.0 && theirs > 0.0).then(|| format!("{:.1}x", if is_rate { ours / theirs } else { theirs / ours }))
    }
}

fn number(value: f64) -> String {
    let decimals = usize::from(value.abs() < 100.0) + usize::from(value.abs() < 10.0);
    format!("{value:.decimals$}")
}

/// Rows and subjects keep the order of their first sample.
#[derive(Default, Serialize)]
pub struct Report {
    conditions: Vec<String>,
    subjects: Vec<String>,
    peer: Option<&'static str>,
    rows: Vec<Row>,
}

impl Report {
    pub fn note(&mut self, condition: String) {
        self.conditions.push(condition);
    }

    pub fn compare_with(&mut self, peer: &'static str) {
        self.peer = Some(peer);
    }

    pub fn record(&mut self, work: &str, subject: &str, unit: Unit, value: f64) {
        if !self.subjects.iter().any(|known| known == subject) {
            self.subjects.push(subject.to_owned());
        }
        let index = self.rows.iter().position(|row| row.work == work && row.unit == unit).unwrap_or_else(|| {
            self.rows.push(Row { work: work.to_owned(), unit, samples: BTreeMap::new() });
            self.rows.len() - 1
        });
        self.rows[index].samples.entry(subject.to_owned()).or_default().push(value);
    }

    /// Records how long an action takes.
    pub fn time<T>(&mut self, work: &str, subject: &str, action: impl FnOnce() -> Result<T>) -> Result<T> {
        let (result, milliseconds) = timed(action).map_err(|error| error.context(format!("{subject}: {work}")))?;
        self.record(work, subject, Unit::Milliseconds, milliseconds);
        Ok(result)
    }
}

/// The result of an action, and its milliseconds.
pub fn timed<T>(action: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let start = Instant::now();
    Ok((action()?, start.elapsed().as_secs_f64() * 1000.0))
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{}. Medians, with the range in brackets.\n", self.conditions.join("; "))?;
        let ratio = self.peer.map(|peer| format!("better than {peer} by"));
        let columns: Vec<String> = self.subjects.iter().cloned().chain(ratio).collect();
        writeln!(formatter, "| work | unit | {} |\n{}|", columns.join(" | "), "|---".repeat(columns.len() + 2))?;
        for row in &self.rows {
            let cells =
                self.subjects.iter().map(|subject| row.cell(subject)).chain(self.peer.map(|peer| row.ratio(peer)));
            let cells: Vec<String> = cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect();
            writeln!(formatter, "| {} | {} | {} |", row.work, row.unit.symbol(), cells.join(" | "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_medians_and_ratios_in_the_direction_of_the_unit() {
        let mut report = Report::default();
        report.note("2 cores".to_owned());
        report.compare_with("peer");
        for value in [400.0, 1.0, 30.0, 10.0] {
            report.record("start", STACK, Unit::Milliseconds, value);
        }
        report.record("start", "peer", Unit::Milliseconds, 100.0);
        report.record("writes", STACK, Unit::PerSecond, 100.0);
        report.record("writes", "peer", Unit::PerSecond, 200.0);
        report.record("size", STACK, Unit::Megabytes, 0.5);
        let expected = "2 cores. Medians, with the range in brackets.\n\n\
            | work | unit | stack | peer | better than peer by |\n|---|---|---|---|---|\n\
            | start | ms | 20.0 (1.00 to 400) | 100 | 5.0x |\n\
            | writes | 1/s | 100 | 200 | 0.5x |\n\
            | size | MB | 0.50 | - | - |\n";
        assert_eq!(report.to_string(), expected);
    }
}
