//! Pure. `RUN`.

use std::fmt::Write as _;

use super::builder::{Inputs, MAIN_CONTEXT};
use super::stages::Source;
use super::state::{Fault, StagePlan, shown};
use crate::expand::Rules;
use crate::graph::{Access, File, Mount, RunStep, Step};
use crate::instruction::{CommandLine, Heredoc, Instruction, Network, Run};
use crate::lines::heredocs_of;
use crate::mount::{self, Kind, MountError, MountOptions};
use crate::paths::{absolute, clean, file_name};
use crate::words::quoted_words;

/// The directory for here-documents with a shebang line.
const SCRIPTS: &str = "/dev/pipes";

impl StagePlan<'_, '_> {
    pub(super) fn run(&mut self, instruction: &Instruction, run: &Run) -> Result<(), Fault> {
        let mut inputs = Inputs::default();
        let root = inputs.add(self.state.root);
        let (arguments, script) = self.command(run);
        let mut mounts = Vec::with_capacity(run.mounts.len());
        let mut secret_variables = Vec::new();
        let mut agents = 0;
        for text in &run.mounts {
            let options = mount::parse::<Fault>(text, |value| self.expand(instruction, value))
                .map_err(|fault| fault.or_at(text))?;
            secret_variables.extend(options.environment.clone());
            let mount = self.mount(instruction, options, &mut inputs, &mut agents);
            mounts.push(mount.map_err(|fault| fault.or_at(text))?);
        }
        let options = self.builder.options;
        let bytes = self.state.environment.iter().map(|(name, value)| name.len() + value.len() + 32).sum();
        self.builder.spend(bytes)?;
        let step = RunStep {
            root,
            arguments: arguments.clone(),
            environment: self.state.environment.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            directory: absolute("/", &self.state.image.config.working_dir),
            user: self.state.image.config.user.clone(),
            mounts,
            script,
            network: run.network.filter(|network| *network != Network::Default).unwrap_or(options.network),
            security: run.security,
            devices: run.devices.clone(),
            platform: self.state.platform.clone(),
            hostname: options.arguments.get("BUILDKIT_SANDBOX_HOSTNAME").cloned(),
            hosts: options.hosts.clone(),
            ulimits: options.ulimits.clone(),
            shm_size: options.shm_size,
        };
        let text = self.shown_command(instruction, run, &secret_variables)?;
        let description = self.describe(&text);
        let about = self.about(instruction, description);
        let node = self.builder.add(Step::Run(Box::new(step)), inputs, about)?;
        self.state.root = Some(node);
        self.state.layers.push(node);
        let text = self.history_text(&arguments)?;
        self.history(text, true)
    }

    /// The program and its arguments, plus the script file if there is one.
    fn command(&self, run: &Run) -> (Vec<String>, Option<File>) {
        let text = match &run.line {
            CommandLine::Exec(words) => return (words.clone(), None),
            CommandLine::Shell(text) => text,
        };
        match run.documents.as_slice() {
            [] => (self.in_shell(text.clone()), None),
            [document] if is_document(text) => {
                let content = document.text();
                if !content.starts_with("#!") || self.state.image.os == "windows" {
                    return (self.in_shell(content), None);
                }
                // Use only the file name, so that it cannot escape the directory.
                let name = file_name(&clean(&document.name)).to_owned();
                (self.in_shell(format!("{SCRIPTS}/{name}")), Some(File { name, content }))
            }
            documents => {
                let mut command = text.clone();
                for Heredoc { name, content, .. } in documents {
                    let _ = write!(command, "\n{content}{name}");
                }
                (self.in_shell(command), None)
            }
        }
    }

    /// The instruction with variables expanded, and values from secrets masked with asterisks.
    fn shown_command(&mut self, instruction: &Instruction, run: &Run, secrets: &[String]) -> Result<String, Fault> {
        let environment = &self.state.environment;
        let lookup = |name: &str| {
            let is_secret = secrets.iter().any(|secret| secret == name);
            if is_secret { Some("****") } else { environment.get(name).map(String::as_str) }
        };
        let rules = Rules::description(self.builder.dockerfile.directives.escape);
        let mut text = shown(&instruction.source, rules, &lookup);
        if let ([document], true) =
            (run.documents.as_slice(), matches!(&run.line, CommandLine::Shell(line) if is_document(line)))
        {
            let content = document.content.trim();
            let first = content.lines().next().unwrap_or_default();
            let more = if content.contains('\n') { "..." } else { "" };
            let _ = write!(text, " ({first}{more})");
        }
        self.builder.spend(text.len())?;
        Ok(text)
    }

    /// `RUN |1 VERSION=2 /bin/sh -c make`: the number of build arguments, their values, and the command.
    fn history_text(&mut self, arguments: &[String]) -> Result<String, Fault> {
        let mut text = String::from("RUN ");
        if !self.state.arguments.is_empty() {
            let _ = write!(text, "|{}", self.state.arguments.len());
            for (name, value) in &self.state.arguments {
                let value = self.state.environment.get(name).or(value.as_ref()).map_or("", String::as_str);
                let shown = if self.is_given_secret(name) { "****" } else { value };
                let _ = write!(text, " {name}={shown}");
            }
            text.push(' ');
        }
        text.push_str(&arguments.join(" "));
        text.push_str(" # buildkit");
        self.builder.spend(text.len())?;
        Ok(text)
    }

    fn mount(
        &mut self,
        instruction: &Instruction,
        options: MountOptions,
        inputs: &mut Inputs,
        agents: &mut usize,
    ) -> Result<Mount, Fault> {
        let directory = self.state.image.config.working_dir.clone();
        let target = absolute(&directory, &options.target);
        let access = |mode| Access {
            uid: options.uid.unwrap_or_default(),
            gid: options.gid.unwrap_or_default(),
            mode: options.mode.unwrap_or(mode),
        };
        if matches!(options.kind, Kind::Bind | Kind::Cache | Kind::Tmpfs) && target == "/" {
            return Err(MountError::Root.into());
        }
        let source = absolute("/", &options.source);
        let from = match (&options.from, options.kind) {
            (Some(name), _) => {
                let from =
                    self.stages.source(self.builder, self.index, name).map_err(|error| Fault::at(name, error))?;
                self.files(&from, &source, instruction.span)?
            }
            (None, Kind::Bind) => self.files(&Source::Files(MAIN_CONTEXT.to_owned()), &source, instruction.span)?,
            (None, _) => None,
        };
        let from = inputs.add(from);
        Ok(match options.kind {
            Kind::Bind => Mount::Bind { from, source, target, read_only: options.read_only },
            Kind::Cache => {
                let id = if options.id.is_empty() { clean(&options.target) } else { options.id.clone() };
                let namespace = self.builder.options.arguments.get("BUILDKIT_CACHE_MOUNT_NS");
                let id = namespace.filter(|name| !name.is_empty()).map_or(id.clone(), |name| format!("{name}/{id}"));
                let sharing = options.sharing.unwrap_or_default();
                Mount::Cache { id, from, source, target, read_only: options.read_only, sharing, access: access(0o755) }
            }
            Kind::Tmpfs => Mount::Tmpfs { target, size: options.size },
            Kind::Secret => {
                let id = options.name();
                let target = match (options.target.is_empty(), &options.environment) {
                    (false, _) => Some(target),
                    (true, Some(_)) => None,
                    (true, None) => Some(format!("/run/secrets/{}", file_name(&id))),
                };
                let environment = options.environment.clone();
                Mount::Secret { id, target, environment, required: options.required, access: access(0o400) }
            }
            Kind::Ssh => {
                let id = options.name();
                let default = format!("/run/buildkit/ssh_agent.{agents}");
                *agents += 1;
                let target = if options.target.is_empty() { default } else { target };
                Mount::Ssh { id, target, required: options.required, access: access(0o600) }
            }
        })
    }
}

/// Whether a command consists only of a here-document.
fn is_document(command: &str) -> bool {
    let found = heredocs_of(command);
    let start = command.trim_start().trim_start_matches(|letter: char| letter.is_ascii_digit());
    let Some(rest) = start.strip_prefix("<<") else { return false };
    let name = rest.strip_prefix('-').unwrap_or(rest);
    found.len() == 1 && quoted_words(name, '\\').len() == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_can_be_the_whole_command() {
        for (command, expected) in [
            ("<<EOF", true),
            ("<<-'E F'", true),
            ("3<<EOF", true),
            ("<< EOF", true),
            ("cat <<EOF", false),
            ("<<EOF cat", false),
            ("<<A <<B", false),
        ] {
            assert_eq!(is_document(command), expected, "{command}");
        }
    }
}
