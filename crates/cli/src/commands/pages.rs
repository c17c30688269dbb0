//! `stack pages`: generates man pages and shell completions from the help text, for packages.

use std::fs;
use std::path::Path;
use std::process::Command;

use clap::CommandFactory;
use clap_complete::Shell;

use crate::arguments::Arguments;
use crate::failure::{ExitCode, Failure};

/// Writes the manual pages to `man`, and a completion script for each shell.
pub fn write(directory: &Path) -> Result<ExitCode, Failure> {
    let manual = directory.join("man");
    fs::create_dir_all(&manual)?;
    let mut command = Arguments::command().version(env!("CARGO_PKG_VERSION"));
    command.build();
    clap_mangen::generate_to(command, &manual)?;
    // `stack help deploy` shows the page of `stack deploy`.
    for page in fs::read_dir(&manual)? {
        let page = page?.path();
        if page.to_string_lossy().contains("-help") {
            fs::remove_file(page)?;
        }
    }
    let daemon = std::env::current_exe()?.with_file_name("stackd");
    let help = Command::new(&daemon).arg("--help").output();
    match help {
        Ok(help) if help.status.success() => {
            fs::write(manual.join("stackd.8"), page("stackd", 8, &String::from_utf8_lossy(&help.stdout)))?;
        }
        _ => {
            return Err(Failure::new(
                ExitCode::Failed,
                format!("cannot read the output of {} --help", daemon.display()),
            ));
        }
    }
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut Arguments::command(), "stack", directory)?;
    }
    Ok(ExitCode::Done)
}

/// Pure. Converts help text to a man page, preserving its lines.
fn page(name: &str, section: u8, help: &str) -> String {
    let (about, rest) = help.split_once("\n\n").unwrap_or((help, ""));
    // In roff, a leading dot or apostrophe starts a request and a backslash starts an escape.
    let text: String =
        rest.lines().map(|line| format!("\\&{}\n", line.replace('\\', "\\e").replace('-', "\\-"))).collect();
    format!(
        ".TH {name} {section}\n.SH NAME\n{name} \\- {}\n.SH DESCRIPTION\n.nf\n{text}.fi\n.SH SEE ALSO\n.BR stack (1)\n",
        about.replace('\n', " ")
    )
}
