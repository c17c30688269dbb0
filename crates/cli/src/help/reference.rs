//! Generates the reference of commands from their help. `STACK_BLESS=1` rewrites the page.

use std::fs;

use clap::{Arg, Command};

use super::{GROUPS, about, command, members};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/commands.md");

fn table(heading: &str, rows: impl Iterator<Item = (String, String)>) -> String {
    let cell = |text: String| text.replace('|', "\\|").replace('\n', " ");
    let rows: Vec<String> = rows.map(|(name, text)| format!("| {} | {} |\n", cell(name), cell(text))).collect();
    if rows.is_empty() { String::new() } else { format!("\n| {heading} | description |\n|---|---|\n{}", rows.concat()) }
}

fn row(argument: &Arg) -> (String, String) {
    let short = argument.get_short().filter(|_| argument.get_long().is_some());
    let name = format!("{}`{argument}`", short.map(|short| format!("`-{short}`, ")).unwrap_or_default());
    let mut text = argument.get_help().map(ToString::to_string).unwrap_or_default();
    let values = argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
    let details: [(&str, Vec<String>); 3] = [
        ("values", values.map(|value| value.get_name().to_owned()).collect()),
        ("default", argument.get_default_values().iter().map(|value| value.display().to_string()).collect()),
        ("variable", argument.get_env().iter().map(|name| name.display().to_string()).collect()),
    ];
    for (label, words) in details.iter().filter(|(_, words)| argument.get_action().takes_values() && !words.is_empty())
    {
        text += &format!(" [{label}: `{}`]", words.join("`, `"));
    }
    (name, text)
}

fn section(command: &Command, parent: &str) -> String {
    let path = format!("{parent} {}", command.get_name());
    let is_own = |argument: &&Arg| {
        !argument.is_hide_set()
            && !argument.is_global_set()
            && !["help", "version"].contains(&argument.get_id().as_str())
    };
    let arguments = table("argument", command.get_arguments().filter(is_own).map(row));
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "").replace("\n       ", "\n");
    let children = command.get_subcommands().filter(|child| !child.is_hide_set() && child.get_name() != "help");
    let children: String = children.map(|child| section(child, &path)).collect();
    let level = "#".repeat(path.split(' ').count() + 1);
    format!("\n{level} {path}\n\n{}.\n\n```text\n{usage}\n```\n{arguments}{children}", about(command))
}

fn page() -> String {
    let mut root = command();
    root.build();
    let mut page = "# Commands\n\nThis page is generated from `stack --help`. [cli.md](cli.md) describes names, output, exit codes and \
                    contexts.\n"
        .to_owned();
    page += &table("option of every command", root.get_arguments().filter(|option| option.is_global_set()).map(row));
    for (title, names) in GROUPS {
        let link = |command: &Command| (format!("[`{0}`](#stack-{0})", command.get_name()), about(command));
        page += &format!("\n## {title} commands\n{}", table("command", members(&root, names).map(link)));
        page.extend(members(&root, names).map(|command| section(command, "stack")));
    }
    page
}

#[test]
fn the_page_is_current() {
    if std::env::var_os("STACK_BLESS").is_some() {
        fs::write(PAGE, page()).expect("a writable page");
    }
    let is_current = fs::read_to_string(PAGE).is_ok_and(|text| text == page());
    assert!(is_current, "{PAGE} is outdated: run `STACK_BLESS=1 make check TESTS=cli::help`");
}
