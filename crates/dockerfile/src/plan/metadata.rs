//! Pure. The instructions that change only the configuration of the image.

use std::fmt::Write as _;

use stack_oci::Healthcheck;

use super::builder::is_secret;
use super::error::PlanError;
use super::state::{Fault, StagePlan};
use crate::check::Rule;
use crate::expand::Rules;
use crate::healthcheck::write_duration;
use crate::image::HealthConfiguration;
use crate::instruction::{Argument, CommandLine, Instruction, Pair};

/// An index into [`StagePlan::last`].
#[derive(Clone, Copy)]
enum Single {
    Cmd,
    Entrypoint,
    Healthcheck,
}

/// Arguments that control SBOM scanning and are not passed to commands.
const NOT_FOR_COMMANDS: [&str; 2] = ["BUILDKIT_SBOM_SCAN_CONTEXT", "BUILDKIT_SBOM_SCAN_STAGE"];

impl StagePlan<'_, '_> {
    pub(super) fn arg(&mut self, instruction: &Instruction, arguments: &[Argument]) -> Result<(), Fault> {
        let mut text = String::from("ARG");
        for Argument { name, default } in arguments {
            self.check_secret(instruction, "ARG", name);
            let value = match (self.builder.options.arguments.get(name), default) {
                (Some(given), _) => Some(given.clone()),
                (None, Some(default)) => Some(self.expand(instruction, default)?),
                (None, None) => self.globals.get(name).map(str::to_owned),
            };
            let _ = write!(text, " {name}");
            if let Some(value) = &value {
                let shown = if self.is_given_secret(name) { "****" } else { value };
                let _ = write!(text, "={shown}");
                if !NOT_FOR_COMMANDS.contains(&name.as_str()) {
                    self.state.set(name, value, false)?;
                }
            }
            self.state.arguments.insert(name.clone(), value);
        }
        self.history(text, false)
    }

    /// Whether a supplied build argument looks like a secret, judging by its name.
    pub(super) fn is_given_secret(&self, name: &str) -> bool {
        is_secret(name) && self.builder.options.arguments.contains_key(name)
    }

    fn check_secret(&mut self, instruction: &Instruction, keyword: &str, name: &str) {
        if is_secret(name) {
            let message = format!("{keyword} '{name}' looks like a secret; use `RUN --mount=type=secret`");
            self.warn(Rule::SecretsUsedInArgOrEnv, instruction, message);
        }
    }

    fn pairs(
        &mut self,
        instruction: &Instruction,
        keyword: &str,
        pairs: &[Pair],
    ) -> Result<Vec<(String, String)>, Fault> {
        let mut expanded = Vec::with_capacity(pairs.len());
        for pair in pairs {
            if pair.legacy {
                let message = format!("Use `{keyword} {}=VALUE` instead of `{keyword} {0} VALUE`", pair.name);
                self.warn(Rule::LegacyKeyValueFormat, instruction, message);
            }
            let name = self.expand(instruction, &pair.name)?;
            if name.is_empty() {
                return Err(Fault::at(&pair.name, PlanError::Empty { instruction: "NAME" }));
            }
            expanded.push((name, self.expand(instruction, &pair.value)?));
        }
        Ok(expanded)
    }

    pub(super) fn env(&mut self, instruction: &Instruction, pairs: &[Pair]) -> Result<(), Fault> {
        let mut text = String::from("ENV");
        for (name, value) in self.pairs(instruction, "ENV", pairs)? {
            self.check_secret(instruction, "ENV", &name);
            let _ = write!(text, " {name}={value}");
            self.state.set(&name, &value, true)?;
        }
        self.history(text, false)
    }

    pub(super) fn label(&mut self, instruction: &Instruction, pairs: &[Pair]) -> Result<(), Fault> {
        let mut text = String::from("LABEL");
        for (name, value) in self.pairs(instruction, "LABEL", pairs)? {
            let _ = write!(text, " {name}={value}");
            self.state.image.config.labels.insert(name, value);
        }
        self.history(text, false)
    }

    /// Warns about a repeated instruction, since only the last one in a stage takes effect.
    fn once(&mut self, instruction: &Instruction, which: Single) {
        if let Some(span) = self.last[which as usize].replace(instruction.span) {
            let message = format!("Only the last {} of a stage takes effect", instruction.command.name());
            self.builder.warn(Rule::MultipleInstructionsDisallowed, span, &instruction.comments, message);
        }
    }

    fn command_line(&mut self, instruction: &Instruction, line: &CommandLine) -> Vec<String> {
        match line {
            CommandLine::Exec(words) => words.clone(),
            CommandLine::Shell(text) => {
                if self.state.image.config.shell.is_empty() {
                    let message = format!(
                        "{} runs in a shell, which does not forward signals; use the exec form",
                        instruction.command.name()
                    );
                    self.warn(Rule::JsonArgsRecommended, instruction, message);
                }
                self.in_shell(text.clone())
            }
        }
    }

    /// Prefixes the command with the shell.
    pub(super) fn in_shell(&self, command: String) -> Vec<String> {
        let shell = &self.state.image.config.shell;
        let default: &[&str] = if self.state.image.os == "windows" { &["cmd", "/S", "/C"] } else { &["/bin/sh", "-c"] };
        let mut words =
            if shell.is_empty() { default.iter().map(ToString::to_string).collect() } else { shell.clone() };
        words.push(command);
        words
    }

    pub(super) fn cmd(&mut self, instruction: &Instruction, line: &CommandLine) -> Result<(), Fault> {
        self.once(instruction, Single::Cmd);
        let words = self.command_line(instruction, line);
        let text = format!("CMD {}", quoted(&words));
        self.state.image.config.cmd = words;
        // BuildKit sets this on all platforms, but only Windows reads it.
        self.state.image.config.args_escaped = true;
        self.history(text, false)
    }

    pub(super) fn entrypoint(&mut self, instruction: &Instruction, line: &CommandLine) -> Result<(), Fault> {
        self.once(instruction, Single::Entrypoint);
        let words = self.command_line(instruction, line);
        let text = format!("ENTRYPOINT {}", quoted(&words));
        self.state.image.config.entrypoint = words;
        // Clear the inherited command, which was meant for a different entrypoint.
        if self.last[Single::Cmd as usize].is_none() {
            self.state.image.config.cmd.clear();
        }
        self.history(text, false)
    }

    pub(super) fn healthcheck(&mut self, instruction: &Instruction, check: &Healthcheck) -> Result<(), Fault> {
        self.once(instruction, Single::Healthcheck);
        let nanoseconds = |duration: Option<std::time::Duration>| {
            duration.and_then(|duration| u64::try_from(duration.as_nanos()).ok())
        };
        self.state.image.config.healthcheck = Some(HealthConfiguration {
            test: check.test.clone(),
            interval: nanoseconds(check.interval),
            timeout: nanoseconds(check.timeout),
            start_period: nanoseconds(check.start_period),
            start_interval: nanoseconds(check.start_interval),
            retries: check.retries,
        });
        let text = format!(
            "HEALTHCHECK {{Test:[{}] Interval:{} Timeout:{} StartPeriod:{} StartInterval:{} Retries:{}}}",
            check.test.join(" "),
            write_duration(check.interval),
            write_duration(check.timeout),
            write_duration(check.start_period),
            write_duration(check.start_interval),
            check.retries.unwrap_or_default()
        );
        self.history(text, false)
    }

    pub(super) fn expose(&mut self, instruction: &Instruction, ports: &[String]) -> Result<(), Fault> {
        let rules = Rules::arguments(self.builder.dockerfile.directives.escape);
        let mut exposed = Vec::new();
        // Docker lists them in this order in the history.
        let mut ports = Vec::from_iter(ports);
        ports.sort();
        for written in ports {
            for port in self.expand_with(instruction, written, rules)?.words {
                let parsed =
                    parse_ports(&port).ok_or_else(|| Fault::at(written, PlanError::Port { port: port.clone() }))?;
                if parsed.is_mapping {
                    let message = format!("'{port}' includes a host address or port; only the container port is used");
                    self.warn(Rule::ExposeInvalidFormat, instruction, message);
                }
                if parsed.protocol != parsed.protocol.to_lowercase() {
                    let message = format!("Write the protocol of '{port}' in lower case");
                    self.warn(Rule::ExposeProtoCasing, instruction, message);
                }
                let protocol = parsed.protocol.to_lowercase();
                self.builder.spend(parsed.ports.len() * 64)?;
                exposed.extend(parsed.ports.map(|port| format!("{port}/{protocol}")));
            }
        }
        let text = format!("EXPOSE [{}]", exposed.join(" "));
        self.state.image.config.exposed_ports.extend(exposed);
        self.history(text, false)
    }

    pub(super) fn maintainer(&mut self, name: &str) -> Result<(), Fault> {
        self.state.image.author = Some(name.to_owned());
        self.history(format!("MAINTAINER {name}"), false)
    }

    pub(super) fn onbuild(&mut self, text: &str) -> Result<(), Fault> {
        self.builder.spend(text.len())?;
        self.state.image.config.on_build.push(text.to_owned());
        Ok(())
    }

    pub(super) fn shell(&mut self, words: &[String]) -> Result<(), Fault> {
        self.state.image.config.shell = words.to_vec();
        self.history(format!("SHELL [{}]", words.join(" ")), false)
    }

    pub(super) fn stop_signal(&mut self, instruction: &Instruction, signal: &str) -> Result<(), Fault> {
        let signal = self.expand(instruction, signal)?;
        if !is_signal(&signal) {
            return Err(PlanError::Signal { signal }.into());
        }
        self.state.image.config.stop_signal = Some(signal.clone());
        self.history(format!("STOPSIGNAL {signal}"), false)
    }

    pub(super) fn user(&mut self, instruction: &Instruction, user: &str) -> Result<(), Fault> {
        let user = self.expand(instruction, user)?;
        self.state.image.config.user.clone_from(&user);
        self.history(format!("USER {user}"), false)
    }

    pub(super) fn volume(&mut self, instruction: &Instruction, volumes: &[String]) -> Result<(), Fault> {
        let mut expanded = Vec::with_capacity(volumes.len());
        for volume in volumes {
            let volume = self.expand(instruction, volume)?;
            if volume.is_empty() {
                return Err(PlanError::Empty { instruction: "VOLUME" }.into());
            }
            expanded.push(volume);
        }
        let text = format!("VOLUME [{}]", expanded.join(" "));
        self.state.image.config.volumes.extend(expanded);
        self.history(text, false)
    }
}

/// Formats words like Go's `%q`.
fn quoted(words: &[String]) -> String {
    let words: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
    format!("[{}]", words.join(" "))
}

struct Ports<'a> {
    ports: std::ops::RangeInclusive<u16>,
    protocol: &'a str,
    /// Whether the port specification includes a host address or host port.
    is_mapping: bool,
}

/// Parses `[[ADDRESS:]HOST:]PORT[-PORT][/PROTOCOL]`.
fn parse_ports(text: &str) -> Option<Ports<'_>> {
    let (before, port) = text.rsplit_once(':').map_or((None, text), |(before, port)| (Some(before), port));
    let (port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    if !["tcp", "udp", "sctp"].iter().any(|known| protocol.eq_ignore_ascii_case(known)) {
        return None;
    }
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (first.parse::<u16>().ok()?, last.parse::<u16>().ok()?);
        (first <= last).then_some(first..=last)
    };
    if let Some(before) = before {
        let (address, host) = before.rsplit_once(':').unwrap_or(("", before));
        let address = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
        let valid = address.is_empty() || address.parse::<std::net::IpAddr>().is_ok();
        if !valid || !host.is_empty() && range(host).is_none() {
            return None;
        }
    }
    Some(Ports { ports: range(port)?, protocol, is_mapping: before.is_some() })
}

/// Whether a string names a Linux signal: `SIGTERM`, `TERM`, `15`, `RTMIN+3`.
fn is_signal(text: &str) -> bool {
    const NAMES: [&str; 35] = [
        "ABRT", "ALRM", "BUS", "CHLD", "CLD", "CONT", "FPE", "HUP", "ILL", "INT", "IO", "IOT", "KILL", "PIPE", "POLL",
        "PROF", "PWR", "QUIT", "SEGV", "STKFLT", "STOP", "SYS", "TERM", "TRAP", "TSTP", "TTIN", "TTOU", "URG", "USR1",
        "USR2", "VTALRM", "WINCH", "XCPU", "XFSZ", "UNUSED",
    ];
    if let Ok(number) = text.parse::<u8>() {
        return (1..=64).contains(&number);
    }
    let upper = text.to_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let real_time = |start: &str, sign: char| {
        name.strip_prefix(start).is_some_and(|rest| {
            rest.is_empty() || rest.strip_prefix(sign).is_some_and(|number| number.parse::<u8>().is_ok_and(|n| n <= 30))
        })
    };
    NAMES.contains(&name) || real_time("RTMIN", '+') || real_time("RTMAX", '-')
}
