//! Pure. Parses a Dockerfile into stages and instructions.

use crate::check::{Rule, Warning};
use crate::directive::{Directives, directives};
use crate::error::{Limit, ParseError};
use crate::instruction::{Command, CommandLine, Device, Heredoc, Instruction, Network, Run, Security, Stage, Transfer};
use crate::lines::{Line, Lines, heredocs_of};
use crate::position::{Located, Source, Span};
use crate::suggest::suggest;
use crate::text::decode;
use crate::words::{Flags, arguments, array, list, pairs, split_flags, split_keyword};
use crate::{healthcheck, mount};

const KEYWORDS: [&str; 18] = [
    "ADD",
    "ARG",
    "CMD",
    "COPY",
    "ENTRYPOINT",
    "ENV",
    "EXPOSE",
    "FROM",
    "HEALTHCHECK",
    "LABEL",
    "MAINTAINER",
    "ONBUILD",
    "RUN",
    "SHELL",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dockerfile {
    /// The source text, for diagnostics.
    pub(crate) source: Source,
    /// The directives at its start.
    pub directives: Directives,
    /// The `ARG` instructions before the first `FROM`.
    pub arguments: Vec<Instruction>,
    /// The stages, at least one.
    pub stages: Vec<Stage>,
    /// Warnings from the syntax checks. Warnings from the other checks are stored in the graph.
    pub(crate) warnings: Vec<Warning>,
}

impl Dockerfile {
    /// Parses a Dockerfile.
    ///
    /// # Errors
    /// Returns the first error with its position.
    pub fn parse(bytes: &[u8]) -> Result<Self, Located<ParseError>> {
        if bytes.len() > Limit::FILE {
            return Err(whole(ParseError::TooLarge { bytes: bytes.len() }));
        }
        let source = Source::new(decode(bytes));
        let directives = directives(&source.text)?;
        let mut lines = Lines::new(&source.text, directives.escape, directives.lines);
        let (mut arguments, mut stages, mut warnings) = (Vec::new(), Vec::<Stage>::new(), Vec::new());
        let mut count = 0;
        while let Some(mut line) = lines.next_line() {
            count += 1;
            if count > Limit::INSTRUCTIONS {
                return Err(Located { span: line.span, error: ParseError::TooMany(Limit::Instructions) });
            }
            if let Some(empty) = line.empty_line {
                let span = Span { line: empty, last_line: empty, column: 1, length: 1 };
                let message = format!("Empty line within the instruction on line {}", line.span.line);
                warnings.push(Warning { span, rule: Rule::NoEmptyContinuation, message });
            }
            let documents = if has_heredocs(&line.text) { lines.heredocs(&mut line)? } else { Vec::new() };
            let span = line.span;
            let at = |error: Fault| Located { span: span.narrow(&source, &error.word), error: error.error };
            if line.text.contains(char::REPLACEMENT_CHARACTER) {
                return Err(Located { span, error: ParseError::NotText });
            }
            if line.text.contains('\0') {
                return Err(Located { span, error: ParseError::Nul });
            }
            let (keyword, _) = split_keyword(&line.text);
            if keyword.eq_ignore_ascii_case("FROM") {
                if stages.len() >= Limit::STAGES {
                    return Err(Located { span, error: ParseError::TooMany(Limit::Stages) });
                }
                stages.push(from(line).map_err(at)?);
                continue;
            }
            let instruction = instruction(line, documents, directives.escape).map_err(at)?;
            match (stages.last_mut(), &instruction.command) {
                (Some(stage), _) => stage.instructions.push(instruction),
                (None, Command::Arg(_)) => arguments.push(instruction),
                (None, _) => {
                    let error = ParseError::BeforeFrom { instruction: instruction.keyword };
                    return Err(Located { span, error });
                }
            }
        }
        if stages.is_empty() {
            let error = if arguments.is_empty() { ParseError::NoInstructions } else { ParseError::NoStages };
            return Err(whole(error));
        }
        Ok(Self { source, directives, arguments, stages, warnings })
    }

    /// The normalized source text, without a byte order mark and with `\n` line endings. [`Located::render`] shows
    /// excerpts of it.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.source.text
    }

    /// The names of all named stages.
    pub fn stage_names(&self) -> impl Iterator<Item = &str> {
        self.stages.iter().filter_map(|stage| stage.name.as_deref())
    }
}

fn whole(error: ParseError) -> Located<ParseError> {
    Located { span: Span::default(), error }
}

/// An error and the word it refers to.
pub(crate) struct Fault {
    pub word: String,
    pub error: ParseError,
}

impl From<ParseError> for Fault {
    fn from(error: ParseError) -> Self {
        let word = match &error {
            ParseError::UnknownInstruction { name, .. } => name.clone(),
            ParseError::UnknownFlag { flag, .. }
            | ParseError::RepeatedFlag { flag }
            | ParseError::FlagWithoutValue { flag }
            | ParseError::FlagValue { flag, .. } => format!("--{flag}"),
            ParseError::NotPair { word } | ParseError::NoName { word } => word.clone(),
            ParseError::InvalidStageName { name } => name.clone(),
            ParseError::VariableInFrom { value } => value.clone(),
            ParseError::TooLarge { .. }
            | ParseError::TooMany(_)
            | ParseError::NoInstructions
            | ParseError::NoStages
            | ParseError::NotText
            | ParseError::Nul
            | ParseError::RepeatedDirective { .. }
            | ParseError::InvalidEscape { .. }
            | ParseError::InvalidCheck { .. }
            | ParseError::BeforeFrom { .. }
            | ParseError::Form { .. }
            | ParseError::NotStrings
            | ParseError::NotArray { .. }
            | ParseError::UnterminatedHeredoc { .. }
            | ParseError::HeredocDestination
            | ParseError::InvalidTrigger { .. } => String::new(),
        };
        Self { word, error }
    }
}

/// Whether the instruction can have here-documents.
fn has_heredocs(text: &str) -> bool {
    if !text.contains("<<") {
        return false;
    }
    let (mut keyword, mut rest) = split_keyword(text);
    if keyword.eq_ignore_ascii_case("ONBUILD") {
        (keyword, rest) = split_keyword(rest);
    }
    let takes = ["RUN", "COPY", "ADD"].iter().any(|name| keyword.eq_ignore_ascii_case(name));
    takes && !matches!(array(split_flags(rest).1), Ok(Some(_)))
}

fn from(line: Line) -> Result<Stage, Fault> {
    let (keyword, rest) = split_keyword(&line.text);
    let (flags, rest) = split_flags(rest);
    let mut flags = Flags::new("FROM", &flags, &["platform"])?;
    let platform = flags.text("platform")?;
    let words: Vec<&str> = rest.split_whitespace().collect();
    let (base, name_as_written) = match words.as_slice() {
        [base] => (*base, None),
        [base, keyword, name] if keyword.eq_ignore_ascii_case("AS") => {
            (*base, Some(((*keyword).to_owned(), (*name).to_owned())))
        }
        _ => return Err(form("FROM [--platform=PLATFORM] IMAGE [AS NAME]", rest).into()),
    };
    let name = name_as_written.as_ref().map(|(_, name)| name.to_lowercase());
    if let Some(name) = &name {
        let valid = name.starts_with(|first: char| first.is_ascii_lowercase())
            && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte));
        if !valid {
            let name = name_as_written.map(|(_, name)| name).unwrap_or_default();
            return Err(ParseError::InvalidStageName { name }.into());
        }
    }
    let (keyword, base) = (keyword.to_owned(), base.to_owned());
    Ok(Stage {
        span: line.span,
        keyword,
        source: line.text.trim().to_owned(),
        comments: line.comments,
        base,
        name,
        name_as_written,
        platform,
        instructions: Vec::new(),
    })
}

fn form(form: &'static str, arguments: &str) -> ParseError {
    ParseError::Form { form, comment: arguments.contains('#') }
}

fn instruction(line: Line, documents: Vec<Heredoc>, escape: char) -> Result<Instruction, Fault> {
    let (keyword, rest) = split_keyword(&line.text);
    let command = command(keyword, rest, documents, escape)?;
    let keyword = keyword.to_owned();
    Ok(Instruction { span: line.span, keyword, source: line.text.trim().to_owned(), comments: line.comments, command })
}

/// Parses an `ONBUILD` trigger as stored in an image configuration.
pub(crate) fn trigger(text: &str) -> Result<Instruction, ParseError> {
    let mut lines = Lines::new(text, '\\', 0);
    let Some(mut line) = lines.next_line() else { return Err(ParseError::NoInstructions) };
    let found = if has_heredocs(&line.text) { lines.heredocs(&mut line) } else { Ok(Vec::new()) };
    let documents = found.map_err(|located| located.error)?;
    instruction(line, documents, '\\').map_err(|fault| fault.error)
}

fn command(keyword: &str, rest: &str, documents: Vec<Heredoc>, escape: char) -> Result<Command, ParseError> {
    let upper = keyword.to_ascii_uppercase();
    if upper == "ONBUILD" {
        return onbuild(rest, documents, escape);
    }
    let Some(name) = KEYWORDS.into_iter().find(|known| *known == upper) else {
        let suggestion = suggest(keyword, KEYWORDS);
        return Err(ParseError::UnknownInstruction { name: keyword.to_owned(), suggestion });
    };
    let (flags, rest) = split_flags(rest);
    match name {
        "ADD" | "COPY" => return transfer(name == "ADD", &flags, rest, documents),
        "HEALTHCHECK" => return healthcheck::parse(&flags, rest).map(Command::Healthcheck),
        "RUN" => return run(&flags, rest, documents),
        _ => _ = Flags::new(name, &flags, &[])?,
    }
    let one = |form| {
        if rest.is_empty() { Err(ParseError::Form { form, comment: false }) } else { Ok(rest.to_owned()) }
    };
    Ok(match name {
        "ARG" => Command::Arg(arguments(rest, escape)?),
        "CMD" => Command::Cmd(command_line(rest)?),
        "ENTRYPOINT" => Command::Entrypoint(command_line(rest)?),
        "ENV" => Command::Env(pairs(rest, escape, "ENV NAME=VALUE...")?),
        "LABEL" => Command::Label(pairs(rest, escape, "LABEL NAME=VALUE...")?),
        "EXPOSE" => {
            one("EXPOSE PORT[/PROTOCOL]...")?;
            Command::Expose(rest.split_whitespace().map(str::to_owned).collect())
        }
        "MAINTAINER" => Command::Maintainer(one("MAINTAINER NAME")?),
        "STOPSIGNAL" => Command::StopSignal(one("STOPSIGNAL SIGNAL")?),
        "USER" => Command::User(one("USER USER[:GROUP]")?),
        "WORKDIR" => Command::Workdir(one("WORKDIR DIRECTORY")?),
        "VOLUME" => {
            let volumes = list(rest)?;
            if volumes.is_empty() || volumes.iter().any(|volume| volume.trim().is_empty()) {
                return Err(form("VOLUME DIRECTORY...", rest));
            }
            Command::Volume(volumes)
        }
        "SHELL" => match array(rest)? {
            Some(words) if !words.is_empty() => Command::Shell(words),
            _ => return Err(ParseError::NotArray { instruction: "SHELL" }),
        },
        // `FROM` after `ONBUILD`.
        _ => return Err(ParseError::InvalidTrigger { instruction: name.to_owned() }),
    })
}

fn command_line(text: &str) -> Result<CommandLine, ParseError> {
    Ok(match array(text)? {
        Some(words) => CommandLine::Exec(words),
        None if text.is_empty() => CommandLine::Exec(Vec::new()),
        None => CommandLine::Shell(text.to_owned()),
    })
}

fn onbuild(rest: &str, documents: Vec<Heredoc>, escape: char) -> Result<Command, ParseError> {
    let (keyword, arguments) = split_keyword(rest);
    if keyword.is_empty() {
        return Err(ParseError::Form { form: "ONBUILD INSTRUCTION", comment: false });
    }
    let upper = keyword.to_ascii_uppercase();
    if matches!(upper.as_str(), "ONBUILD" | "FROM" | "MAINTAINER") {
        return Err(ParseError::InvalidTrigger { instruction: upper });
    }
    let mut text = rest.trim().to_owned();
    for document in &documents {
        text.push('\n');
        text.push_str(&document.content);
        text.push_str(&document.name);
    }
    command(keyword, arguments, documents, escape)?;
    Ok(Command::Onbuild(text))
}

fn run(flags: &[String], rest: &str, documents: Vec<Heredoc>) -> Result<Command, ParseError> {
    let mut flags = Flags::new("RUN", flags, &["mount", "network", "security", "device"])?;
    let line = command_line(rest)?;
    if line == CommandLine::Exec(Vec::new()) {
        return Err(ParseError::Form { form: "RUN COMMAND", comment: false });
    }
    let wrong = |flag: &str, value, expected| ParseError::FlagValue { flag: flag.to_owned(), value, expected };
    let network = flags.text("network")?.map(|value| match value.as_str() {
        "default" => Ok(Network::Default),
        "none" => Ok(Network::None),
        "host" => Ok(Network::Host),
        _ => Err(wrong("network", value, "`default`, `none` or `host`")),
    });
    let security = flags.text("security")?.map(|value| match value.as_str() {
        "sandbox" => Ok(Security::Sandbox),
        "insecure" => Ok(Security::Insecure),
        _ => Err(wrong("security", value, "`sandbox` or `insecure`")),
    });
    let mounts = flags.texts("mount")?;
    for value in &mounts {
        if let Some(value) = mount::source_stage(value).filter(|from| from.contains('$')) {
            return Err(ParseError::VariableInFrom { value });
        }
    }
    Ok(Command::Run(Run {
        line,
        documents,
        mounts,
        network: network.transpose()?,
        security: security.transpose()?.unwrap_or_default(),
        devices: flags.texts("device")?.into_iter().map(device).collect::<Result<Vec<Device>, _>>()?,
    }))
}

/// `NAME[,required]`, or `name=NAME`.
fn device(value: String) -> Result<Device, ParseError> {
    let mut device = Device { name: String::new(), required: false };
    for field in value.split(',') {
        match field.strip_prefix("name=").unwrap_or(field) {
            "required" | "required=true" => device.required = true,
            "required=false" => device.required = false,
            name if !name.is_empty() && device.name.is_empty() => name.clone_into(&mut device.name),
            _ => {
                let expected = "a device name, optionally followed by `,required`";
                return Err(ParseError::FlagValue { flag: "device".to_owned(), value, expected });
            }
        }
    }
    Ok(device)
}

fn transfer(add: bool, flags: &[String], rest: &str, documents: Vec<Heredoc>) -> Result<Command, ParseError> {
    let (name, known): (_, &[&str]) = if add {
        ("ADD", &["checksum", "chmod", "chown", "exclude", "keep-git-dir", "link", "unpack"])
    } else {
        ("COPY", &["chmod", "chown", "exclude", "from", "link", "parents"])
    };
    let mut flags = Flags::new(name, flags, known)?;
    let mut words = list(rest)?;
    let destination = words.pop().filter(|_| !words.is_empty());
    let Some(destination) = destination else {
        let form = if add { "ADD [FLAGS] SOURCE... DESTINATION" } else { "COPY [FLAGS] SOURCE... DESTINATION" };
        return Err(ParseError::Form { form, comment: false });
    };
    if !documents.is_empty() {
        if !heredocs_of(&destination).is_empty() {
            return Err(ParseError::HeredocDestination);
        }
        words.retain(|word| heredocs_of(word).is_empty());
    }
    let mut transfer = Transfer {
        sources: words,
        documents,
        destination,
        chown: flags.text("chown")?,
        chmod: flags.text("chmod")?,
        link: flags.switch("link")?.unwrap_or_default(),
        exclude: flags.texts("exclude")?,
        ..Transfer::default()
    };
    if add {
        transfer.checksum = flags.text("checksum")?;
        transfer.keep_git_dir = flags.switch("keep-git-dir")?;
        transfer.unpack = flags.switch("unpack")?;
        return Ok(Command::Add(transfer));
    }
    transfer.from = flags.text("from")?;
    transfer.parents = flags.switch("parents")?.unwrap_or_default();
    if let Some(value) = transfer.from.as_ref().filter(|from| from.contains('$')) {
        return Err(ParseError::VariableInFrom { value: value.clone() });
    }
    Ok(Command::Copy(transfer))
}
