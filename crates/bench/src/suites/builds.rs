//! Builds by `docker build` with both daemons, and by `stack build`.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use super::debian;
use crate::daemon::Daemon;
use crate::process::{Run, cpu_seconds};
use crate::report::{Report, Unit};
use crate::workspace::{IMAGE, Workspace};

#[derive(clap::Args)]
pub struct Options {
    /// Only the build with 120 steps.
    #[arg(long)]
    quick: bool,
    /// Also a build with apt, pip and npm, whose packages are downloaded first.
    #[arg(long)]
    pub debian: bool,
}

/// Each has projects with its own content, so that none finds another's steps in the cache.
struct Builder<'a> {
    workspace: &'a Workspace,
    daemon: &'a Daemon<'a>,
    /// Whether the client is `stack build`.
    is_native: bool,
}

impl Builder<'_> {
    fn name(&self) -> &str {
        if self.is_native { "stack build" } else { &self.daemon.name }
    }

    fn directory(&self, project: &str) -> String {
        format!("projects/{}/{project}", self.name())
    }

    /// Writes the Dockerfile, and the first `files` files with a new version.
    fn edit(&self, project: &str, dockerfile: &str, files: usize, version: &str) -> Result<()> {
        let write = |name: &str, text: &str| {
            self.workspace.write(&format!("{}/{name}", self.directory(project)), text).map(drop)
        };
        write("Dockerfile", dockerfile)?;
        write("stack.yml", &format!("name: {project}\nservices: {{all: {{build: .}}}}\n"))?;
        (0..files).try_for_each(|number| {
            write(&format!("files/{number}"), &format!("{} {project} {version} {number}", self.name()))
        })
    }

    fn build(&self, work: &str, project: &str, report: &mut Report) -> Result<()> {
        let mut command =
            if self.is_native { self.daemon.stack("build stack.yml") } else { self.daemon.docker("build -q .") };
        command.current_dir(self.workspace.directory.join(self.directory(project)));
        nix::unistd::sync();
        report.time(work, self.name(), || command.run()).map(drop)
    }

    fn build_with_cpu_time(&self, work: &str, project: &str, report: &mut Report) -> Result<()> {
        let before = cpu_seconds(&self.daemon.pids)?;
        self.build(work, project, report)?;
        // Work that the daemon has deferred counts, too.
        sleep(Duration::from_millis(500));
        let used = cpu_seconds(&self.daemon.pids)? - before;
        report.record(&format!("{work}, CPU time of the daemon"), self.name(), Unit::Milliseconds, used * 1000.0);
        Ok(())
    }
}

fn last_stage(count: usize, step: impl Fn(usize) -> String) -> String {
    format!("FROM {IMAGE}\n{}", (0..count).map(step).collect::<String>())
}

pub fn run(workspace: &Workspace, options: &Options, report: &mut Report) -> Result<()> {
    let daemons = Daemon::swarms(workspace, report)?;
    let mut builders: Vec<_> = daemons.iter().map(|daemon| Builder { workspace, daemon, is_native: false }).collect();
    builders.push(Builder { workspace, daemon: &daemons[0], is_native: true });
    for builder in builders.iter().filter(|builder| options.debian && !builder.is_native) {
        debian::prepare(builder.daemon, &workspace.directory.join(builder.directory("debian")))?;
    }
    for round in workspace.rounds().map(|round| round.to_string()) {
        for builder in &builders {
            builder.edit("copies", &last_stage(120, |step| format!("COPY files/{step} /file{step}\n")), 120, &round)?;
            builder.build_with_cpu_time("120 `COPY` steps", "copies", report)?;
            if options.debian && !builder.is_native {
                builder.edit("debian", debian::DOCKERFILE, 1, &round)?;
                builder.build_with_cpu_time("Debian with apt, pip and npm", "debian", report)?;
            }
            if !options.quick {
                small_projects(builder, &round, report)?;
            }
        }
    }
    Ok(())
}

fn small_projects(builder: &Builder<'_>, round: &str, report: &mut Report) -> Result<()> {
    let steps = last_stage(5, |step| format!("COPY files/{step} /file{step}\nRUN cat /file{step} >/made{step}\n"));
    builder.edit("steps", &steps, 5, round)?;
    builder.build("10 steps: 5 `COPY`, 5 `RUN`", "steps", report)?;
    builder.build("10 steps, cached", "steps", report)?;

    let many = format!("FROM {IMAGE}\nCOPY files /files\n");
    builder.edit("many", &many, 10_000, round)?;
    builder.build("10,000 files, all changed", "many", report)?;
    builder.edit("many", &many, 1, &format!("{round} changed"))?;
    builder.build("10,000 files, one changed", "many", report)?;
    builder.build("10,000 files, cached", "many", report)?;

    let stage =
        |stage| format!("FROM {IMAGE} AS stage{stage}\nCOPY files/0 /file\nRUN sleep 0.2; cat /file >/made{stage}\n");
    let stages = (0..20).map(stage).collect::<String>()
        + &last_stage(20, |stage| format!("COPY --from=stage{stage} /made{stage} /\n"));
    builder.edit("stages", &stages, 1, round)?;
    builder.build("20 stages of 0.2 s each", "stages", report)
}
