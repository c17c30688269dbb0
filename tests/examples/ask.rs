//! Sends requests to a daemon's local socket and extracts values from JSON, for scripts in emulated machines, where
//! curl and jq take seconds to start.
//!
//! ```text
//! ask METHOD PATH [BODY]        prints the response body; fails on an error. The socket is $ASK_SOCKET
//! ask run CONTAINER WORD...     runs a command in a container with a TTY, and prints its output
//! ask value .PATH.TO.IT         prints one value of the document on stdin
//! ask last FIELD VALUE WANTED   prints the field WANTED of the last list item whose FIELD is VALUE
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it prints what it is asked for")]

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};

/// The request timeout.
const TIMEOUT: Duration = Duration::from_secs(60);

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Sends a request and returns the response status and body.
fn ask(method: &str, path: &str, body: &str) -> Outcome<(u16, Vec<u8>)> {
    let mut stream = UnixStream::connect(std::env::var("ASK_SOCKET")?)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let kind = if body.is_empty() { "" } else { "Content-Type: application/json\r\n" };
    let length = body.len();
    // With HTTP/1.0, the body ends when the connection closes.
    write!(stream, "{method} {path} HTTP/1.0\r\nHost: guest\r\n{kind}Content-Length: {length}\r\n\r\n{body}")?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").ok_or("the answer has no end of its head")?;
    let head = String::from_utf8_lossy(&response[..end]).into_owned();
    let status = head.split(' ').nth(1).ok_or("the answer has no status")?.parse()?;
    Ok((status, response.split_off(end + 4)))
}

fn run(container: &str, command: &[String]) -> Outcome<Vec<u8>> {
    let config = json!({"Cmd": command, "Tty": true, "AttachStdout": true, "AttachStderr": true});
    let (_, made) = ask("POST", &format!("/containers/{container}/exec"), &config.to_string())?;
    let made: Value = serde_json::from_slice(&made)?;
    let id = made["Id"].as_str().ok_or_else(|| made.to_string())?;
    let (_, mut output) = ask("POST", &format!("/exec/{id}/start"), r#"{"Tty": true}"#)?;
    output.retain(|byte| !b"\r\0".contains(byte));
    Ok(output)
}

fn value<'a>(document: &'a Value, path: &str) -> &'a Value {
    path.split('.').filter(|part| !part.is_empty()).fold(document, |value, part| match part.parse::<usize>() {
        Ok(index) if value.is_array() => &value[index],
        _ => &value[part],
    })
}

fn print(value: &Value) {
    match value {
        Value::String(text) => println!("{text}"),
        other => println!("{other}"),
    }
}

fn main() -> Outcome<ExitCode> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let input = || -> Outcome<Value> { Ok(serde_json::from_reader(std::io::stdin())?) };
    match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["run", container, ..] => std::io::stdout().write_all(&run(container, &words[2..])?)?,
        ["value", path] => print(value(&input()?, path)),
        ["last", field, expected, shown] => {
            let all = input()?;
            let mut found = all.as_array().into_iter().flatten().filter(|one| one[*field] == *expected);
            print(found.next_back().map_or(&Value::Null, |one| &one[*shown]));
        }
        [method, path, rest @ ..] => {
            let (status, body) = ask(method, path, rest.first().unwrap_or(&""))?;
            std::io::stdout().write_all(&body)?;
            return Ok(ExitCode::from(u8::from(status >= 400)));
        }
        _ => {
            return Err(
                "usage: ask METHOD PATH [BODY] | run CONTAINER WORD... | value PATH | last FIELD VALUE WANTED".into()
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}
