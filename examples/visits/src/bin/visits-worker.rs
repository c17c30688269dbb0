//! A worker that reports its progress every few seconds until it is stopped.

use std::io::Write;
use std::time::Duration;

fn main() {
    let text = std::env::var("EVERY").unwrap_or_else(|_| "5".to_owned());
    let Ok(every) = text.parse() else {
        let _ = writeln!(std::io::stderr(), "error: EVERY must be a number of seconds, not {text:?}");
        std::process::exit(2);
    };
    for round in 1..=u64::MAX {
        let _ = writeln!(std::io::stdout(), "round {round} is done");
        std::thread::sleep(Duration::from_secs(every));
    }
}
