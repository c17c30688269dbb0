//! Interactive terminal prompts.

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;

use nix::sys::termios::{self, LocalFlags, SetArg};

use crate::failure::{ExitCode, Failure};
use crate::output;

/// Asks for confirmation. `without` is the hint on how to skip the prompt.
pub fn is_confirmed(question: &str, without: &str) -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        let failure = Failure::new(ExitCode::Usage, "confirmation is required, but standard input is not a terminal");
        return Err(failure.with_hint(without));
    }
    output::progress(&format!("{question} [y/N]"));
    let mut response = String::new();
    std::io::stdin().lock().read_line(&mut response)?;
    Ok(is_yes(&response))
}

/// Pure.
fn is_yes(response: &str) -> bool {
    matches!(response.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

/// Reads a string without echoing it. `without` is the hint on how to skip the prompt.
pub fn secret(question: &str, without: &str) -> Result<String, Failure> {
    let terminal = std::fs::OpenOptions::new().read(true).write(true).open("/dev/tty");
    let Ok(mut terminal) = terminal else {
        return Err(
            Failure::new(ExitCode::Usage, "cannot prompt for the passphrase without a terminal").with_hint(without)
        );
    };
    write!(terminal, "{question}: ")?;
    let before = termios::tcgetattr(terminal.as_fd()).map_err(std::io::Error::from)?;
    let mut silent = before.clone();
    silent.local_flags.remove(LocalFlags::ECHO);
    silent.local_flags.insert(LocalFlags::ECHONL);
    termios::tcsetattr(terminal.as_fd(), SetArg::TCSAFLUSH, &silent).map_err(std::io::Error::from)?;
    let mut response = String::new();
    let read = std::io::BufReader::new(&terminal).read_line(&mut response);
    termios::tcsetattr(terminal.as_fd(), SetArg::TCSANOW, &before).map_err(std::io::Error::from)?;
    read?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_yes_confirms() {
        for (response, expected) in
            [("y\n", true), (" YES \n", true), ("\n", false), ("", false), ("no\n", false), ("yep\n", false)]
        {
            assert_eq!(is_yes(response), expected, "{response:?}");
        }
    }
}
