//! Pure. Checks a Dockerfile without building it: `docker build --check`.

use std::collections::HashMap;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use stack_build::{BuildError, Texts};
use stack_dockerfile::{BaseImage, Dockerfile, ImageRequest, Images, Options, Warning, check, decode};

/// The name of this subrequest.
pub const LINT: &str = "frontend.lint";

/// The warnings in the format that clients expect.
///
/// `find` looks up local images. Some checks are skipped if an image is not available.
///
/// # Errors
/// Fails if the Dockerfile cannot be parsed.
pub fn lint(
    texts: &Texts,
    options: &Options,
    find: impl Fn(&ImageRequest) -> Option<BaseImage>,
) -> Result<HashMap<String, Vec<u8>>, BuildError> {
    let text = decode(&texts.dockerfile);
    let wrong = |problem: String| BuildError::Dockerfile(problem);
    let dockerfile = Dockerfile::parse(&texts.dockerfile).map_err(|error| wrong(error.render(&texts.name, &text)))?;
    let mut images = Images::new();
    let report = loop {
        let report = check(&dockerfile, options, &images);
        let known = images.len();
        images.extend(report.missing.iter().filter_map(|one| Some((one.request.clone(), find(&one.request)?))));
        if images.len() == known {
            break report;
        }
    };
    if let Some(error) = report.error {
        return Err(wrong(error.render(&texts.name, &text)));
    }
    let mut shown = String::new();
    for warning in &report.warnings {
        // Writing to a `String` cannot fail.
        let _ = writeln!(shown, "{}", warning.render(&texts.name, &text));
    }
    let document = json!({
        "warnings": report.warnings.iter().map(finding).collect::<Vec<_>>(),
        "sources": [{
            "fileName": texts.name,
            "language": "Dockerfile",
            "definition": null,
            "data": STANDARD.encode(&texts.dockerfile),
        }],
    });
    let status = if report.warnings.is_empty() { "0" } else { "1" };
    Ok([
        ("result.json", document.to_string()),
        ("result.txt", shown),
        ("result.statuscode", status.to_owned()),
        ("version", "1.0.0".to_owned()),
    ]
    .map(|(name, value)| (name.to_owned(), value.into_bytes()))
    .into())
}

fn finding(warning: &Warning) -> Value {
    let position = |line: u32| json!({ "line": line });
    json!({
        "ruleName": warning.rule.name(),
        "description": warning.rule.description(),
        "url": warning.rule.url().unwrap_or_default(),
        "detail": warning.message,
        "location": { "ranges": [{ "start": position(warning.span.line), "end": position(warning.span.last_line) }] },
    })
}
