//! Pure. Syntax checks, which need no images.

use std::collections::BTreeSet;

use stack_oci::{Platform, Reference};

use super::arguments::globals;
use super::builder::Builder;
use crate::check::Rule;
use crate::expand::{Rules, expand};
use crate::instruction::{Command, Instruction, Stage};
use crate::words::split_keyword;

/// Checks casing, names and comments.
pub(super) fn check_text(builder: &mut Builder<'_>) {
    let dockerfile = builder.dockerfile;
    for warning in &dockerfile.warnings {
        builder.warn(warning.rule, warning.span, &[], warning.message.clone());
    }
    check_cases(builder);
    let mut names = BTreeSet::new();
    for stage in &dockerfile.stages {
        check_stage(builder, stage, &mut names);
    }
    let instructions = dockerfile.stages.iter().flat_map(|stage| &stage.instructions);
    for instruction in dockerfile.arguments.iter().chain(instructions) {
        check_spaces(builder, instruction);
        if let Command::Maintainer(_) = &instruction.command {
            let message = "Use `LABEL org.opencontainers.image.authors=NAME` instead of MAINTAINER".to_owned();
            builder.warn(Rule::MaintainerDeprecated, instruction.span, &instruction.comments, message);
        }
        if let Command::Arg(arguments) = &instruction.command {
            let names: Vec<&str> = arguments.iter().map(|argument| argument.name.as_str()).collect();
            check_comments(builder, instruction.span, &instruction.comments, "ARG", &names);
        }
    }
}

fn check_stage<'a>(builder: &mut Builder<'_>, stage: &'a Stage, names: &mut BTreeSet<&'a str>) {
    let (Some(name), Some((keyword, written))) = (&stage.name, &stage.name_as_written) else { return };
    let mut warn = |rule, message| builder.warn(rule, stage.span, &stage.comments, message);
    if name != written {
        warn(Rule::StageNameCasing, format!("Stage name '{written}' should be lowercase"));
    }
    let is = |word: &str, same: fn(&char) -> bool| word.chars().all(|letter| same(&letter));
    let (upper, lower) = (char::is_ascii_uppercase, char::is_ascii_lowercase);
    // Mixed case is reported by another check.
    if is(&stage.keyword, upper) && !is(keyword, upper) || is(&stage.keyword, lower) && !is(keyword, lower) {
        warn(Rule::FromAsCasing, format!("The casing of '{keyword}' and '{}' does not match", stage.keyword));
    }
    if matches!(name.as_str(), "scratch" | "context") {
        warn(Rule::ReservedStageName, format!("'{name}' is reserved and should not be used as a stage name"));
    }
    if !names.insert(name) {
        warn(Rule::DuplicateStageName, format!("Duplicate stage name '{name}'"));
    }
    check_comments(builder, stage.span, &stage.comments, "FROM", &[name]);
}

/// A comment directly before a definition is treated as its description.
fn check_comments(
    builder: &mut Builder<'_>,
    span: crate::position::Span,
    comments: &[String],
    keyword: &str,
    names: &[&str],
) {
    let Some(first) = names.first() else { return };
    let describes = |comment: &String| {
        comment.starts_with("check=") || names.iter().any(|name| comment.split_whitespace().next() == Some(name))
    };
    if !comments.is_empty() && !comments.iter().any(describes) {
        let message =
            format!("The comment before {keyword} should start with `# {first}` or be followed by an empty line");
        builder.warn(Rule::InvalidDefinitionDescription, span, comments, message);
    }
}

/// Text copied from web pages may contain non-breaking spaces.
fn check_spaces(builder: &mut Builder<'_>, instruction: &Instruction) {
    const SPACE: &str = "\u{a0}";
    let has_command = matches!(
        instruction.command,
        Command::Run(_) | Command::Cmd(_) | Command::Entrypoint(_) | Command::Healthcheck(_) | Command::Onbuild(_)
    );
    let (_, rest) = split_keyword(&instruction.source);
    if has_command && rest.contains(SPACE) {
        let span = instruction.span.narrow(&builder.dockerfile.source, SPACE);
        let message = "The command contains a non-breaking space, which does not separate words".to_owned();
        builder.warn(Rule::NonBreakingSpace, span, &instruction.comments, message);
    }
}

/// Checks that every keyword uses the same case as the majority of keywords.
fn check_cases(builder: &mut Builder<'_>) {
    let dockerfile = builder.dockerfile;
    let of_stage = |stage: &'_ Stage| (stage.keyword.clone(), stage.span, stage.comments.clone());
    let of_instruction =
        |instruction: &'_ Instruction| (instruction.keyword.clone(), instruction.span, instruction.comments.clone());
    let keywords: Vec<_> = dockerfile
        .stages
        .iter()
        .flat_map(|stage| std::iter::once(of_stage(stage)).chain(stage.instructions.iter().map(of_instruction)))
        .collect();
    let count = |same: fn(&char) -> bool| {
        keywords.iter().filter(|(keyword, ..)| keyword.chars().all(|letter| same(&letter))).count()
    };
    let lower = count(char::is_ascii_lowercase) > count(char::is_ascii_uppercase);
    for (keyword, span, comments) in &keywords {
        let (expected, name) =
            if lower { (keyword.to_ascii_lowercase(), "lower") } else { (keyword.to_ascii_uppercase(), "upper") };
        if *keyword != expected {
            let message = format!("Write '{keyword}' in {name} case to match the other instructions");
            builder.warn(Rule::ConsistentInstructionCasing, *span, comments, message);
        }
    }
}

/// Checks that base images are valid without build arguments.
pub(super) fn check_defaults(builder: &mut Builder<'_>, platform: &Platform) {
    let dockerfile = builder.dockerfile;
    // The build itself reports this error, with its position.
    let Ok(globals) = globals(dockerfile, builder.options, platform, false) else { return };
    let rules = Rules::arguments(dockerfile.directives.escape);
    for stage in dockerfile.stages.iter().filter(|stage| stage.base.contains('$')) {
        let Ok(expanded) = expand(&stage.base, rules, &|name| globals.get(name)) else { continue };
        if expanded.text.parse::<Reference>().is_err() {
            let message = format!("Without build arguments, the base image '{}' is empty or invalid", stage.base);
            builder.warn(Rule::InvalidDefaultArgInFrom, stage.span, &stage.comments, message);
        }
    }
}
