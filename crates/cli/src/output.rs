//! Output: data on standard output, other text on standard error.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;
pub use stack_api::clock::now;
use stack_model::{Milliseconds, Timestamp};

use crate::failure::{ExitCode, Failure};

/// How a listing is printed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable table.
    #[default]
    Table,
    /// One JSON document.
    Json,
}

/// Whether the terminal's last line is a transient status line.
static HAS_STATUS: AtomicBool = AtomicBool::new(false);

/// On a terminal, prints a progress line that the next output overwrites.
pub fn status(text: &str) {
    let mut out = std::io::stderr().lock();
    if out.is_terminal() {
        HAS_STATUS.store(true, Ordering::Relaxed);
        // Truncate, because a wrapped line cannot be overwritten. Some terminals report a width of 0.
        let width = Table::new().use_stderr().width().filter(|width| *width > 0).unwrap_or(80);
        let width = usize::from(width).saturating_sub(1);
        let shown: String = text.chars().take(width).collect();
        let _ = write!(out, "\r\x1b[K{shown}").and_then(|()| out.flush());
    }
}

fn remove_status() {
    if HAS_STATUS.swap(false, Ordering::Relaxed) {
        let mut out = std::io::stderr().lock();
        let _ = write!(out, "\r\x1b[K").and_then(|()| out.flush());
    }
}

/// Prints a line to stdout.
pub fn data(line: &str) {
    remove_status();
    let mut out = anstream::stdout().lock();
    // Ignore a closed pipe (`| head`).
    let _ = writeln!(out, "{line}");
}

pub fn is_progress_on_terminal() -> bool {
    std::io::IsTerminal::is_terminal(&std::io::stderr())
}

/// Prints a progress line to stderr.
pub fn progress(line: &str) {
    remove_status();
    let mut out = anstream::stderr().lock();
    let _ = writeln!(out, "{line}");
}

/// Prints a suggestion.
pub fn hint(text: &str) {
    let style = anstyle::Style::new().bold();
    progress(&format!("{style}hint:{style:#} {text}"));
}

/// Prints information that needs no action.
pub fn note(text: &str) {
    progress(&format!("note: {text}"));
}

/// Warns that the result may differ from the user's intent.
pub fn warning(text: &str) {
    let style = anstyle::AnsiColor::Yellow.on_default().bold();
    progress(&format!("{style}warning:{style:#} {text}"));
}

/// Warns that data is lost, detached, or in conflict.
pub fn data_warning(text: &str) {
    let style = anstyle::AnsiColor::Red.on_default().bold();
    progress(&format!("{style}DATA WARNING:{style:#} {text}"));
}

/// Prints why the command failed.
pub fn failure(failure: &Failure) {
    let style = anstyle::AnsiColor::Red.on_default().bold();
    progress(&format!("{style}error:{style:#} {}", failure.message));
    if let Some(text) = &failure.hint {
        hint(text);
    }
}

/// A listing, as a table or as JSON.
pub fn listing<T: Serialize>(
    format: Format,
    rows: &[T],
    header: &[&str],
    cells: impl Fn(&T) -> Vec<String>,
) -> Result<(), Failure> {
    match format {
        Format::Json => json(&rows),
        Format::Table => {
            data(&table(header, rows.iter().map(cells)));
            Ok(())
        }
    }
}

/// Formats rows as aligned columns under a header.
pub fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.to_vec());
    for row in rows {
        table.add_row(row);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.to_string().lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// One JSON document.
pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<(), Failure> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|error| Failure::new(ExitCode::Failed, format!("cannot print the response: {error}")))?;
    data(&text);
    Ok(())
}

/// Formats an age in the largest useful unit: `12s`, `5m`, `3h`, `12d`.
pub fn ago(at: Timestamp, now: Timestamp) -> String {
    let Milliseconds(span) = now.since(at);
    match span / 1000 {
        seconds @ 0..120 => format!("{seconds}s"),
        seconds @ 120..7200 => format!("{}m", seconds / 60),
        seconds @ 7200..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Formats a byte count for humans.
pub fn bytes(count: u64) -> String {
    bytesize::ByteSize(count).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_short() {
        let now = Timestamp(1_000_000_000);
        for (milliseconds, text) in
            [(0, "0s"), (119_000, "119s"), (120_000, "2m"), (7_200_000, "2h"), (200_000_000, "2d")]
        {
            assert_eq!(ago(Timestamp(now.0 - milliseconds), now), text);
        }
    }
}
