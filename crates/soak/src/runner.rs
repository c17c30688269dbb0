//! Runs cases in parallel, then shrinks one of each signature and saves its script.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use crate::operator::{self, Options};
use crate::scenario::Scenario;
use crate::shrink::shrink;
use crate::transcript::{Tallies, Transcript};

pub struct Runner {
    pub options: Options,
    pub jobs: u8,
    /// For each signature.
    pub shrink_time: Duration,
    /// For the scripts, cases and logs of findings.
    pub output: PathBuf,
}

#[derive(Default)]
pub struct Summary {
    cases: usize,
    rows: usize,
    commands: Tallies,
    /// The cases with each signature, by name.
    failures: BTreeMap<String, Vec<(String, Scenario)>>,
    /// The cases that could not be carried out.
    errors: Vec<String>,
}

impl Summary {
    pub fn has_violations(&self) -> bool {
        !self.failures.is_empty()
    }

    pub fn has_errors(&self) -> bool {
        !self.errors.is_empty()
    }

    fn add(&mut self, name: &str, case: &Scenario, transcript: &Transcript) {
        self.cases += 1;
        self.rows += transcript.rows;
        for (command, tally) in &transcript.commands {
            let total = self.commands.entry(command).or_default();
            total.issued += tally.issued;
            total.succeeded += tally.succeeded;
        }
        for finding in &transcript.findings {
            self.failures.entry(finding.violation.signature()).or_default().push((name.to_owned(), case.clone()));
        }
        self.errors.extend(transcript.error.iter().map(|_| name.to_owned()));
    }

    fn print(&self, elapsed: Duration) {
        let commands = self.commands.iter().map(|(name, tally)| format!("{name} {}/{}", tally.succeeded, tally.issued));
        println!("\ncommands that succeeded: {}", commands.collect::<Vec<_>>().join(", "));
        println!("{} cases and {} acknowledged rows in {} s", self.cases, self.rows, elapsed.as_secs());
        for (signature, cases) in &self.failures {
            println!("{signature}: {}", cases.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", "));
        }
        if self.has_errors() {
            println!("not carried out: {}", self.errors.join(", "));
        }
    }
}

impl Runner {
    pub fn run(&self, cases: impl Iterator<Item = (String, Scenario)> + Send) -> io::Result<Summary> {
        let (start, summary) = (Instant::now(), Mutex::new(Summary::default()));
        let result = self.in_parallel(cases, |(name, case)| {
            let transcript = self.run_case(&name, &case)?;
            summary.lock().unwrap_or_else(PoisonError::into_inner).add(&name, &case, &transcript);
            Ok(())
        });
        let summary = summary.into_inner().unwrap_or_else(PoisonError::into_inner);
        summary.print(start.elapsed());
        result?;
        if !self.shrink_time.is_zero() {
            self.in_parallel(summary.failures.iter(), |(signature, cases)| {
                let shortest = cases.iter().min_by_key(|(_, case)| case.steps());
                shortest.map_or(Ok(()), |(name, case)| self.shrink_case(name, case, signature))
            })?;
        }
        Ok(summary)
    }

    fn in_parallel<T>(
        &self,
        items: impl Iterator<Item = T> + Send,
        work: impl Fn(T) -> io::Result<()> + Sync,
    ) -> io::Result<()> {
        let items = Mutex::new(items);
        let next = || items.lock().unwrap_or_else(PoisonError::into_inner).next();
        thread::scope(|scope| {
            let workers: Vec<_> =
                (0..self.jobs).map(|_| scope.spawn(|| std::iter::from_fn(next).try_for_each(&work))).collect();
            let mut results = workers.into_iter().map(thread::ScopedJoinHandle::join);
            results.try_for_each(|result| result.unwrap_or_else(|_| Err(io::Error::other("a worker panicked"))))
        })
    }

    fn run_case(&self, name: &str, case: &Scenario) -> io::Result<Transcript> {
        let start = Instant::now();
        let transcript = case.run(&self.options, None)?;
        let mut report = format!("{name}: {} steps, {} s", case.steps(), start.elapsed().as_secs());
        for defect in transcript.explained.iter().filter(|_| transcript.findings.is_empty()) {
            report += &format!("\n  `stack status` explains: {defect}");
        }
        if let Some(error) = &transcript.error {
            report += &format!("\n  error: {error}");
        }
        for finding in &transcript.findings {
            let script = self.save(name, case, &transcript, &finding.violation.signature())?;
            report += &format!("\n  {}\n    {}", finding.violation, script.display());
        }
        if transcript.error.is_some() || !transcript.explained.is_empty() {
            fs::create_dir_all(&self.output)?;
            fs::write(self.output.join(format!("{name}.log")), &transcript.log)?;
        }
        println!("{report}");
        Ok(transcript)
    }

    fn shrink_case(&self, name: &str, case: &Scenario, signature: &str) -> io::Result<()> {
        let attempt = |case: &Scenario| {
            let transcript = case.run(&self.options, Some(signature))?;
            Ok(transcript.find(signature).is_some().then_some(Some(transcript)))
        };
        match shrink((case.clone(), None), Scenario::simplifications, Instant::now() + self.shrink_time, attempt)? {
            (small, Some(transcript)) => {
                let script = self.save(&format!("{name}-shrunk"), &small, &transcript, signature)?;
                println!("{signature}: {name} shrinks to {} steps: {}", small.steps(), script.display());
            }
            (_, None) => println!("{signature}: no smaller variant of {name} failed in time"),
        }
        Ok(())
    }

    /// Writes the script of a finding, with its log and its case. Returns the path of the script.
    fn save(&self, name: &str, case: &Scenario, transcript: &Transcript, signature: &str) -> io::Result<PathBuf> {
        let path = |extension: &str| self.output.join(format!("{name}.{signature}.{extension}"));
        fs::create_dir_all(&self.output)?;
        operator::write_library(&self.output)?;
        fs::write(path("json"), serde_json::to_string(case)?)?;
        fs::write(path("log"), &transcript.log)?;
        fs::write(
            path("sh"),
            transcript.find(signature).map(|finding| transcript.script(finding)).unwrap_or_default(),
        )?;
        Ok(path("sh"))
    }
}
