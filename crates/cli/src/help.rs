//! Pure. The groups of `stack --help`. clap has only one heading for all subcommands.

#[cfg(test)]
mod reference;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory as _};

use crate::arguments::Arguments;

const GROUPS: [(&str, &str); 7] = [
    ("Deployment", "deploy plan check build rollback rollout rm"),
    ("Monitoring", "status ls services ps logs events inspect top history diff console"),
    ("Service", "scale restart stop start rebalance lock unlock job exec attach run cp port-forward"),
    ("Resource", "image builder registry volume backup network ingress secret configs"),
    ("Cluster", "cluster node doctor alert context"),
    ("Access", "user token owner audit"),
    ("Other", "config explain schema dev demo version completion"),
];

fn members<'a>(root: &'a Command, names: &'a str) -> impl Iterator<Item = &'a Command> {
    names.split(' ').filter_map(|name| root.find_subcommand(name))
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// The command line of `stack`, with its commands in groups.
pub fn command() -> Command {
    let root = Arguments::command();
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let line = |command: &Command| format!("  {literal}{:width$}{literal:#}  {}\n", command.get_name(), about(command));
    let groups = GROUPS.map(|(title, names)| {
        format!("{header}{title} commands:{header:#}\n{}\n", members(&root, names).map(line).collect::<String>())
    });
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{header}Options:{header:#}\n{{options}}",
        groups.concat()
    );
    root.help_template(template)
}

/// Whether `stack` got options but no command. clap would list all commands in one line, also the hidden ones.
pub fn lacks_command(error: &clap::Error) -> bool {
    let parent = error.get(ContextKind::InvalidSubcommand);
    error.kind() == ErrorKind::MissingSubcommand
        && matches!(parent, Some(ContextValue::String(name)) if !name.contains(' '))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_first_command_shows_the_groups() {
        let lacks = |line: &str| lacks_command(&command().try_get_matches_from(line.split(' ')).unwrap_err());
        assert!(lacks("stack --socket a") && !lacks("stack node --socket a"));
    }

    #[test]
    fn each_command_is_in_one_group() {
        let root = Arguments::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped);
    }
}
