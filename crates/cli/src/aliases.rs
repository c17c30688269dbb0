//! Pure. Hints for Docker, Compose and Swarm commands that have a different name here.

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::failure::{ExitCode, Failure};

/// Each entry has the parent command, the unknown subcommands, and their hint.
const ALIASES: &[(&str, &[&str], &str)] = &[
    ("", &["up", "apply", "create", "update"], "`stack deploy FILE` creates or updates a stack"),
    ("", &["down", "remove", "delete"], "`stack rm STACK` removes a stack; `stack stop STACK` only stops its tasks"),
    ("", &["list"], "`stack ls` lists stacks"),
    ("", &["login"], "`stack registry login REGISTRY` stores a credential in the cluster"),
    ("", &["logout"], "`stack registry logout REGISTRY` removes a credential"),
    ("", &["push"], "`stack image push NAME` sends an image to the cluster"),
    ("", &["pull"], "`stack image pull NAME` downloads an image; a deploy does that automatically"),
    ("", &["images"], "`stack image ls` lists images"),
    ("", &["rmi"], "`stack image rm NAME` removes an image"),
    ("", &["load", "import"], "`stack image load` and `stack image import` read archives"),
    ("", &["stats"], "`stack top` shows the usage of services, tasks and nodes"),
    ("", &["whoami"], "`stack user whoami` shows the current credential"),
    ("", &["info"], "`stack cluster info` describes the cluster"),
    ("", &["kill"], "`stack stop NAME` stops tasks; `stack restart NAME` replaces them"),
    ("", &["swarm", "init", "join"], "`stack cluster init` creates a cluster; `stack cluster join` joins one"),
    (
        "",
        &["service"],
        "`stack services` lists services; `stack scale`, `stack restart` and `stack deploy` change them",
    ),
    ("", &["stack", "compose"], "drop this subcommand and run `stack deploy`, `stack ls` or `stack ps` directly"),
    ("node", &["update"], "use `stack node drain`, `stack node pause`, `stack node activate` or `stack node label`"),
    ("node", &["ps"], "`stack ps --node NODE` lists the tasks of a node"),
    ("cluster", &["join-token"], "`stack cluster token` prints the tokens"),
];

/// Returns a more useful error than clap's spelling suggestion, if there is one. `words` is the command line and
/// `commands` the top-level command.
pub fn failure(error: &clap::Error, words: &[String], commands: &clap::Command) -> Option<Failure> {
    let (ErrorKind::InvalidSubcommand, Some(ContextValue::String(unknown))) =
        (error.kind(), error.get(ContextKind::InvalidSubcommand))
    else {
        return None;
    };
    let mut before = words.iter().skip(1).take_while(|word| *word != unknown);
    let parent = before.find(|word| commands.find_subcommand(word).is_some()).map_or("", String::as_str);
    let (_, _, hint) = ALIASES.iter().find(|(of, names, _)| *of == parent && names.contains(&unknown.as_str()))?;
    let name = format!("{parent} {unknown}");
    Some(Failure::new(ExitCode::Usage, format!("there is no command `stack {}`", name.trim())).with_hint(*hint))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::arguments::Arguments;

    fn hint(line: &str) -> Option<String> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        failure(&Arguments::try_parse_from(&words).unwrap_err(), &words, &Arguments::command())?.hint
    }

    #[test]
    fn every_hint_names_existing_commands() {
        for (parent, names, expected) in ALIASES {
            for name in *names {
                assert_eq!(hint(&format!("stack --context prod {parent} {name} -d")).as_deref(), Some(*expected));
            }
            for command in expected.split('`').skip(1).step_by(2) {
                let asked = Arguments::try_parse_from(command.split(' ').chain(["--help"]));
                assert_eq!(asked.unwrap_err().kind(), ErrorKind::DisplayHelp, "{command}");
            }
        }
    }

    #[test]
    fn typing_errors_keep_the_nearest_spelling() {
        assert_eq!(hint("stack deplyo"), None);
        assert_eq!(hint("stack volume up"), None);
    }
}
