//! Pure. Subrequests that inspect a Dockerfile without building it: `docker build --call`.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use stack_build::{BuildError, Texts};
use stack_dockerfile::{BaseImage, Dockerfile, ImageRequest, Needed, Options, Span, decode, outline};

use crate::lint;

/// The supported subrequests and their descriptions.
const SUBREQUESTS: [(&str, &str); 4] = [
    ("frontend.subrequests.describe", "List the subrequests that this frontend supports"),
    (lint::LINT, "Check the Dockerfile"),
    ("frontend.outline", "List the parameters of a target"),
    ("frontend.targets", "List the targets"),
];

/// Handles a subrequest. `None` if it is unknown.
///
/// # Errors
/// Fails if the Dockerfile is invalid.
pub fn respond(
    question: &str,
    texts: &Texts,
    options: &Options,
    find: impl Fn(&ImageRequest) -> Option<BaseImage>,
) -> Result<Option<HashMap<String, Vec<u8>>>, BuildError> {
    let document = match question {
        lint::LINT => return lint::lint(texts, options, find).map(Some),
        "frontend.subrequests.describe" => subrequests(),
        "frontend.outline" => outlined(texts, options)?,
        "frontend.targets" => targets(texts, options)?,
        _ => return Ok(None),
    };
    let text = serde_json::to_string_pretty(&document).unwrap_or_default();
    let members = [("result.json", text), ("version", "1.0.0".to_owned())];
    Ok(Some(members.map(|(name, value)| (name.to_owned(), value.into_bytes())).into()))
}

fn subrequests() -> Value {
    let question =
        |(name, description)| json!({ "name": name, "version": "1.0.0", "type": "rpc", "description": description });
    SUBREQUESTS.into_iter().map(question).collect()
}

fn parsed(texts: &Texts) -> Result<Dockerfile, BuildError> {
    let wrong = |error: stack_dockerfile::Located<_>| error.render(&texts.name, &decode(&texts.dockerfile));
    Dockerfile::parse(&texts.dockerfile).map_err(|error| BuildError::Dockerfile(wrong(error)))
}

/// A JSON object without its empty fields, like Go's `omitempty`.
fn object<const N: usize>(members: [(&str, Value); N]) -> Value {
    let is_there = |value: &Value| !matches!(value, Value::Null | Value::Bool(false)) && *value != "";
    let members = members.into_iter().filter(|(_, value)| is_there(value));
    Value::Object(members.map(|(name, value)| (name.to_owned(), value)).collect::<Map<_, _>>())
}

fn location(span: Span) -> Value {
    let range = json!({ "start": { "line": span.line }, "end": { "line": span.last_line } });
    json!({ "ranges": [range] })
}

fn outlined(texts: &Texts, options: &Options) -> Result<Value, BuildError> {
    let outline = outline(&parsed(texts)?, options)
        .map_err(|error| BuildError::Dockerfile(error.render(&texts.name, &decode(&texts.dockerfile))))?;
    let arguments = outline.arguments.into_iter().map(|one| {
        let (value, description) = (one.value.into(), one.description.into());
        object([
            ("name", one.name.into()),
            ("description", description),
            ("value", value),
            ("location", location(one.span)),
        ])
    });
    let needed = |all: Vec<Needed>| {
        let needed = |one: Needed| {
            object([("name", one.name.into()), ("required", one.required.into()), ("location", location(one.span))])
        };
        all.into_iter().map(needed).collect::<Value>()
    };
    Ok(object([
        ("name", outline.name.into()),
        ("description", outline.description.into()),
        ("args", arguments.collect()),
        ("secrets", needed(outline.secrets)),
        ("ssh", needed(outline.agents)),
        ("sources", json!([STANDARD.encode(&texts.dockerfile)])),
    ]))
}

fn targets(texts: &Texts, _: &Options) -> Result<Value, BuildError> {
    let dockerfile = parsed(texts)?;
    let last = dockerfile.stages.len() - 1;
    let targets = dockerfile.stages.iter().enumerate().map(|(index, stage)| {
        object([
            ("name", stage.name.clone().into()),
            ("default", (index == last).into()),
            ("description", stage.description().into()),
            ("base", stage.base.clone().into()),
            ("platform", stage.platform.clone().into()),
            ("location", location(stage.span)),
        ])
    });
    Ok(json!({ "targets": targets.collect::<Vec<_>>(), "sources": [STANDARD.encode(&texts.dockerfile)] }))
}
