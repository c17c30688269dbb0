//! Pure. Docker's service templates, such as `{{.Node.Hostname}}`, which the agent expands for each task. Unknown ones
//! are rejected, because they would reach the container unexpanded.

use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Path, Problem};
use crate::tree::Node;

/// The templates that the agent expands.
const KNOWN: [&str; 8] = [
    ".Service.ID",
    ".Service.Name",
    r#"index .Service.Labels "com.docker.stack.namespace""#,
    ".Node.ID",
    ".Node.Hostname",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
];

/// The trimmed contents of each `{{ … }}`.
fn insides(text: &str) -> impl Iterator<Item = &str> {
    text.split("{{").skip(1).filter_map(|rest| rest.split_once("}}")).map(|(inside, _)| inside.trim())
}

/// Replaces every template with `x`, so that the surrounding text can be validated.
pub(super) fn without(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        let Some((_, tail)) = after.split_once("}}") else { break };
        plain.push_str(before);
        plain.push('x');
        rest = tail;
    }
    plain.push_str(rest);
    plain
}

/// Reports unsupported templates in a service. Other text in double braces is left for the application to interpret.
pub(super) fn check(service: &Fields<'_>, journal: &mut Journal) {
    for key in ["environment", "labels"] {
        let fields = service.fields(key);
        for (name, entry) in fields.mapping.into_iter().flatten() {
            check_text(&entry.node, &fields.path.key(name), journal);
        }
    }
    if let Some(node) = service.node("hostname") {
        check_text(node, &service.path.key("hostname"), journal);
    }
    let list = service.path.key("volumes");
    for (index, node) in service.items("volumes").iter().enumerate() {
        if let Some(source) = node.get("source") {
            check_text(source, &list.index(index), journal);
        }
    }
}

/// Reports an unsupported template in a templated file, without quoting the file.
pub(super) fn check_content(content: &[u8], file: &Fields<'_>, journal: &mut Journal) {
    let key = "template_driver";
    let problem = match std::str::from_utf8(content) {
        Err(_) => "it is not text, so templates cannot be expanded",
        Ok(text)
            if insides(text).any(|inside| {
                !KNOWN.contains(&inside) && stack_model::Placeholders::variable_name(inside).is_none()
            }) =>
        {
            "it contains an unsupported template"
        }
        Ok(_) => return,
    };
    journal.push(Problem::new(Code::Refused, file.key_place(key), &file.path.key(key), problem).hint(format!(
        "supported templates are `{{{{{}}}}}` and `{{{{env \"NAME\"}}}}`; remove `{key}` to disable expansion",
        KNOWN.join("}}`, `{{")
    )));
}

fn check_text(node: &Node, path: &Path<'_>, journal: &mut Journal) {
    let Some(text) = node.as_text() else { return };
    let unknown = insides(text).find(|inside| {
        [".Service.", ".Node.", ".Task."].iter().any(|subject| inside.contains(subject)) && !KNOWN.contains(inside)
    });
    if unknown.is_some() {
        journal.push(
            Problem::new(
                Code::NotSupportedYet,
                node.place,
                path,
                format!("{} has a template that is not supported yet", node.quoted()),
            )
            .hint(format!("supported templates are `{{{{{}}}}}`", KNOWN.join("}}`, `{{"))),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_are_found() {
        assert_eq!(insides("a {{ .Task.Slot }}{{x}} {{open").collect::<Vec<_>>(), [".Task.Slot", "x"]);
        assert_eq!(without("web-{{.Task.Slot}}.{{ .Node.Hostname }}"), "web-x.x");
        assert_eq!(without("{{open"), "{{open");
    }
}
