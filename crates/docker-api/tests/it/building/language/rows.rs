//! Tables of Dockerfiles and of what they do. A row ends with an empty line:
//!
//! ```text
//! ENV A=1                 after `FROM box:1`, or a whole Dockerfile if it has a `FROM`
//! ? echo $A               a command in the last stage, and below it what it writes
//! 1
//! = .Config.Env ["A=1"]   or a part of `docker image inspect`
//! ! no such file          or a part of the error
//! ```
//!
//! Many rows share a build: each is a stage of it.

use std::fmt::Write as _;
use std::path::Path;
use std::time::SystemTime;

/// Runs the Docker CLI. Returns whether it succeeded, and its output.
pub type Docker<'a> = &'a dyn Fn(&[&str]) -> (bool, String);

/// Maximum number of rows per build.
const TOGETHER: usize = 30;
/// Stages that rows can copy from.
const STAGES: &str = include_str!("stages");
/// Build arguments for every build.
const ARGUMENTS: [&str; 4] = ["--build-arg", "GIVEN=given", "--build-arg", "EMPTY="];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Output,
    Inspected,
    Refused,
}

/// Where the commands of a table run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Commands {
    /// In the stage of their row, with its variables and user.
    InStage,
    /// In one step for all rows, on the files of their stages. This is faster.
    OnFiles,
}

struct Expectation {
    line: usize,
    kind: Kind,
    /// The command, the inspect field, or the error substring.
    subject: String,
    answer: String,
}

struct Row {
    line: usize,
    text: String,
    expected: Vec<Expectation>,
}

/// An unexpected result.
pub struct Difference {
    /// The line of the expectation in the table.
    pub line: usize,
    pub text: String,
    pub found: String,
    /// Whether the build failed as expected, but with a different message.
    pub is_reason: bool,
}

fn parse(table: &str) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    let mut ended = true;
    for (line, text) in (1..).zip(table.lines()) {
        if text.is_empty() {
            ended = true;
            continue;
        }
        if std::mem::take(&mut ended) {
            rows.push(Row { line, text: String::new(), expected: Vec::new() });
        }
        let row = rows.last_mut().unwrap();
        let (kind, rest) = match text.split_at_checked(2) {
            Some(("? ", rest)) => (Kind::Output, rest),
            Some(("= ", rest)) => (Kind::Inspected, rest),
            Some(("! ", rest)) => (Kind::Refused, rest),
            _ => {
                let last = row.expected.last_mut().map_or(&mut row.text, |last| &mut last.answer);
                writeln!(last, "{text}").unwrap();
                continue;
            }
        };
        let (subject, response) = if kind == Kind::Inspected { rest.split_once(' ').unwrap() } else { (rest, "") };
        row.expected.push(Expectation { line, kind, subject: subject.to_owned(), answer: response.to_owned() });
    }
    rows
}

impl Row {
    fn is_whole(&self) -> bool {
        self.text.lines().any(|line| line.trim_start().to_ascii_uppercase().starts_with("FROM"))
            || self.text.starts_with('#')
    }

    fn of(&self, kind: Kind) -> impl Iterator<Item = &Expectation> {
        self.expected.iter().filter(move |one| one.kind == kind)
    }

    /// The instructions that run the row's commands. Each prints one line: `ROW 12 a|b|`.
    fn commands(&self) -> String {
        let mut text = String::new();
        // Defeat the cache, because a cached command prints nothing.
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos();
        for Expectation { line, subject, .. } in self.of(Kind::Output) {
            let command = format!(": {now}; echo \"ROW {line} $( ({subject}) 2>&1 | /bin/tr '\\n' '|')\"");
            writeln!(text, "RUN [\"/bin/busybox\", \"sh\", \"-c\", {command:?}]").unwrap();
        }
        text
    }

    /// Equivalent shell commands that run on the files of the row's stage.
    fn commands_on_files(&self) -> String {
        let mut text = String::new();
        for Expectation { line, subject, .. } in self.of(Kind::Output) {
            let subject = subject.replace('\'', "'\\''");
            writeln!(text, "echo \"ROW {line} $(chroot /rows/{} sh -c '{subject}' 2>&1 | tr '\\n' '|')\"", self.line)
                .unwrap();
        }
        text
    }

    /// The row as a standalone Dockerfile.
    fn whole(&self) -> String {
        let start = if self.is_whole() { String::new() } else { format!("{STAGES}\nFROM box:1\n") };
        format!("{start}{}{}", self.text, self.commands())
    }

    /// Compares the output of a build.
    fn differences(&self, output: &str) -> Vec<Difference> {
        let mut all = Vec::new();
        for one in self.of(Kind::Output) {
            let start = format!("ROW {} ", one.line);
            let found = output.lines().find_map(|line| {
                // BuildKit prefixes lines with the step number and a time.
                let (before, found) = line.split_once(&start)?;
                (!before.contains("echo")).then(|| found.replace('|', "\n"))
            });
            let found = found.unwrap_or_else(|| "nothing ran".to_owned());
            if found.trim_end() != one.answer.trim_end() {
                all.push(self.difference(one, found));
            }
        }
        all
    }

    fn difference(&self, one: &Expectation, found: String) -> Difference {
        let text = format!("{}{}\n{}", self.text, one.subject, one.answer);
        Difference { line: one.line, text, found, is_reason: false }
    }
}

/// Builds all rows and returns those with unexpected results. `directory` is the build context.
pub fn differences(docker: Docker<'_>, directory: &Path, table: &str, commands: Commands) -> Vec<Difference> {
    let build = |text: &str, more: &[&str]| {
        std::fs::write(directory.join("Dockerfile"), text).unwrap();
        let place = directory.display().to_string();
        let all: Vec<&str> = ["build"].iter().chain(&ARGUMENTS).chain(more).copied().chain([place.as_str()]).collect();
        docker(&all)
    };
    let rows = parse(table);
    let is_alone = |row: &&Row| row.is_whole() || row.expected.iter().any(|one| one.kind != Kind::Output);
    let (mut alone, together): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(is_alone);
    let mut all = Vec::new();
    for rows in together.chunks(TOGETHER) {
        let (mut text, mut last) = (STAGES.to_owned(), String::from("\nFROM box:1\nRUN "));
        for row in rows {
            let own = if commands == Commands::InStage { row.commands() } else { String::new() };
            write!(text, "\nFROM box:1 AS row{}\n{}{own}", row.line, row.text).unwrap();
            write!(last, "--mount=type=bind,from=row{0},target=/rows/{0} ", row.line).unwrap();
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos();
        let on_files: String = match commands {
            Commands::InStage => String::new(),
            Commands::OnFiles => rows.iter().map(|row| row.commands_on_files()).collect(),
        };
        let (fine, output) = build(&format!("{text}{last}<<COMMANDS\n: {now}\n{on_files}COMMANDS\n"), &[]);
        if fine {
            all.extend(rows.iter().flat_map(|row| row.differences(&output)));
        } else {
            // One of the rows fails, so build each separately.
            alone.extend(rows);
        }
    }
    for row in alone {
        let (fine, output) = build(&row.whole(), &["-t", "row"]);
        let rejected = row.of(Kind::Refused).next();
        match (rejected, row.expected.first()) {
            (Some(one), _) if fine || !output.contains(&one.subject) => {
                all.push(Difference { is_reason: !fine, ..row.difference(one, output) });
            }
            (None, Some(first)) if !fine => all.push(row.difference(first, format!("it fails: {output}"))),
            (None, _) => all.extend(row.differences(&output)),
            (Some(_), _) => {}
        }
        for one in row.of(Kind::Inspected).filter(|_| fine) {
            let (_, found) = docker(&["image", "inspect", "--format", &format!("{{{{json {}}}}}", one.subject), "row"]);
            if found.trim_end() != one.answer.trim_end() {
                all.push(row.difference(one, found));
            }
        }
    }
    all.sort_by_key(|one| one.line);
    all
}
