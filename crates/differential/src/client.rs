//! A blocking Docker API client. Spawning the CLI costs more than most requests.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::Value;

/// Timeout for every wait. Only a hang should reach it, even on an overloaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// Repeats `check` until it returns a result.
pub fn poll<T>(what: &str, mut check: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        if let Some(result) = check()? {
            return Ok(result);
        }
        std::thread::sleep((start.elapsed() / 2).clamp(Duration::from_millis(20), Duration::from_millis(500)));
    }
    Err(io::Error::other(format!("timeout while waiting for {what}")))
}

/// Percent-encodes a query value.
pub fn escape(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

pub struct Client {
    pub socket: PathBuf,
}

impl Client {
    /// `request` is a method and a path: `GET /info`.
    pub fn call(&self, request: &str) -> io::Result<Response> {
        self.open(request, "application/json", &[])?.finish()
    }

    pub fn send_json(&self, request: &str, body: &Value) -> io::Result<Response> {
        self.open(request, "application/json", body.to_string().as_bytes())?.finish()
    }

    pub fn send_tar(&self, request: &str, body: &[u8]) -> io::Result<Response> {
        self.open(request, "application/x-tar", body)?.finish()
    }

    /// Returns once the response headers have arrived.
    pub fn open(&self, request: &str, content_type: &str, body: &[u8]) -> io::Result<Stream> {
        let mut socket = UnixStream::connect(&self.socket)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let head = format!(
            "{} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\r\n",
            request.replacen(" /", " /v1.51/", 1),
            body.len()
        );
        socket.write_all(&[head.as_bytes(), body].concat())?;
        let mut reader = BufReader::new(socket);
        let mut head = String::new();
        while reader.read_line(&mut head).map_err(|error| io::Error::other(format!("{request}: {error}")))? > 2 {}
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        let status = status.ok_or_else(|| io::Error::other(format!("{request}: no response")))?;
        Ok(Stream { status, chunked: head.to_lowercase().contains("transfer-encoding: chunked"), reader })
    }
}

/// A response whose body is still arriving.
pub struct Stream {
    status: u16,
    chunked: bool,
    reader: BufReader<UnixStream>,
}

impl Stream {
    /// Appends the next part of the body. Returns false at its end.
    pub fn read_chunk(&mut self, body: &mut Vec<u8>) -> io::Result<bool> {
        if !self.chunked {
            return match self.reader.read_to_end(body) {
                // A daemon that rejects a request closes the connection without reading the body.
                Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
                _ => Ok(false),
            };
        }
        let mut line = String::new();
        self.reader.read_line(&mut line)?;
        let size = u64::from_str_radix(line.trim(), 16).map_err(|_| io::Error::other("a response is cut off"))?;
        self.reader.by_ref().take(size).read_to_end(body)?;
        self.reader.read_line(&mut line)?;
        Ok(size > 0)
    }

    fn finish(mut self) -> io::Result<Response> {
        let mut body = Vec::new();
        while self.read_chunk(&mut body)? {}
        Ok(Response { status: self.status, body })
    }
}

pub struct Response {
    pub status: u16,
    pub body: Vec<u8>,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Turns an error status into an error.
    pub fn success(self) -> io::Result<Self> {
        if self.is_success() { Ok(self) } else { Err(io::Error::other(format!("{} {}", self.status, self.text()))) }
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim_end().to_owned()
    }

    pub fn json(&self) -> io::Result<Value> {
        Ok(serde_json::from_slice(&self.body)?)
    }

    /// stdout followed by stderr, from logs or an exec. Their interleaving is undefined.
    pub fn output(&self) -> String {
        let (mut stdout, mut stderr, mut rest) = (Vec::new(), Vec::new(), &self.body[..]);
        while let [stream @ (1 | 2), 0, 0, 0, a, b, c, d, tail @ ..] = rest {
            let (frame, next) = tail.split_at(tail.len().min(u32::from_be_bytes([*a, *b, *c, *d]) as usize));
            if *stream == 1 { &mut stdout } else { &mut stderr }.extend_from_slice(frame);
            rest = next;
        }
        // With a TTY the stream is not multiplexed.
        stdout.extend_from_slice(rest);
        let mut text = String::from_utf8_lossy(&stdout).into_owned();
        text.extend(String::from_utf8_lossy(&stderr).lines().map(|line| format!("stderr={line}\n")));
        text
    }
}
