//! `stack doctor`: diagnoses hosts and their connections, and suggests fixes.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use stack_api::examination::{BundleView, ExaminationView, Finding, Verdict};
use stack_api::routes;

use crate::arguments::ListArguments;
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::Session;

/// Request timeout. The checks take about 3 s, and hosts have up to 20 s to respond.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
const BUNDLE_TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(session: &Session, arguments: &ListArguments) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let view: ExaminationView =
        client.call(routes::DOCTOR, &[], None::<&()>, None::<&()>, TIMEOUT).await.map_err(Failure::from)?;
    match arguments.format {
        Format::Json => output::json(&view)?,
        Format::Table => text(&view).iter().for_each(|line| output::data(line)),
    }
    Ok(if view.verdict() == Verdict::Failure { ExitCode::Failed } else { ExitCode::Done })
}

pub async fn bundle(session: &Session, file: &Path) -> Result<ExitCode, Failure> {
    let cannot_write = |error| Failure::new(ExitCode::Failed, format!("cannot write {}: {error}", file.display()));
    let mut bundle: BundleView = session.reader()?.invoke(routes::BUNDLE, &[], BUNDLE_TIMEOUT).await?;
    bundle.parts.insert("client".to_owned(), env!("CARGO_PKG_VERSION").into());
    let text = serde_json::to_vec_pretty(&bundle).map_err(|error| cannot_write(error.into()))?;
    // Not by a rename, which would replace `/dev/stdout`.
    let mut options = std::fs::File::options();
    let opened = options.write(true).create(true).truncate(true).mode(stack_durable::PRIVATE).open(file);
    opened.and_then(|mut opened| opened.write_all(&text)).map_err(cannot_write)?;
    bundle.missing.iter().for_each(|(part, reason)| output::warning(&format!("the bundle lacks {part}: {reason}")));
    output::progress(&format!("wrote {}", file.display()));
    output::hint("it has the names and addresses of your hosts and services: read it before you share it");
    Ok(ExitCode::Done)
}

/// Formats each node with its problems, then each connection that has problems.
fn text(view: &ExaminationView) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &view.nodes {
        let bad: Vec<&Finding> = node.findings.iter().filter(|finding| finding.verdict != Verdict::Fine).collect();
        let state = if bad.is_empty() { "fine" } else { "see below" };
        lines.push(format!("{} ({}): {state}", node.name, node.address));
        for finding in bad {
            lines.extend(shown(finding, &finding.subject));
        }
    }
    let bad: Vec<_> = view.paths.iter().filter(|path| path.finding.verdict != Verdict::Fine).collect();
    let ways = view.paths.len();
    match bad.len() {
        0 if ways == 0 => {}
        0 if view.nodes.iter().any(|node| view.paths.iter().all(|path| path.from != node.name)) => {
            lines.push(format!("connections between hosts: the {ways} that could be checked are working"));
        }
        0 => lines.push(format!("connections between hosts: all {ways} are working")),
        count => lines.push(format!("connections between hosts: {count} of {ways} have problems")),
    }
    for path in bad {
        lines.extend(shown(&path.finding, &format!("{} to {}", path.from, path.to)));
    }
    lines
}

fn shown(finding: &Finding, place: &str) -> Vec<String> {
    let word = match finding.verdict {
        Verdict::Fine => "fine",
        Verdict::Warning => "warning",
        Verdict::Failure => "FAILURE",
    };
    let mut lines = vec![format!("  {word}: {place}: {}", finding.text)];
    lines.extend(finding.remedy.as_ref().map(|remedy| format!("    fix: {remedy}")));
    lines
}

#[cfg(test)]
mod tests {
    use stack_api::examination::{ExaminedNode, ExaminedPath};

    use super::*;

    #[test]
    fn healthy_nodes_take_one_line_and_problems_show_a_fix() {
        let node = |name: &str, findings| ExaminedNode {
            name: name.to_owned(),
            address: "10.0.0.1:4600".parse().expect("an address"),
            findings,
        };
        let lost = Finding::of("networks", Verdict::Failure, "nothing arrives", "open UDP port 4792");
        let view = ExaminationView {
            nodes: vec![
                node("one", vec![Finding::fine("disk", "1 %")]),
                node("two", vec![Finding::of("disk", Verdict::Warning, "90 % is used", "make room")]),
            ],
            paths: vec![
                ExaminedPath { from: "one".into(), to: "two".into(), finding: Finding::fine("control", "reached") },
                ExaminedPath { from: "two".into(), to: "one".into(), finding: lost },
            ],
        };
        let requested = [
            "one (10.0.0.1:4600): fine",
            "two (10.0.0.1:4600): see below",
            "  warning: disk: 90 % is used",
            "    fix: make room",
            "connections between hosts: 1 of 2 have problems",
            "  FAILURE: two to one: nothing arrives",
            "    fix: open UDP port 4792",
        ];
        assert_eq!(text(&view), requested);
    }
}
