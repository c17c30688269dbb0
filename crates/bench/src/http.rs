//! HTTP/1.1 over one persistent Unix connection. The start of a client program costs more than most requests.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::process::TIMEOUT;

pub struct Connection(BufReader<UnixStream>);

impl Connection {
    pub fn open(socket: &Path) -> Result<Self> {
        let stream = UnixStream::connect(socket).with_context(|| socket.display().to_string())?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// `request` is a method and a path: `GET /info`.
    pub fn call(&mut self, request: &str) -> Result<Vec<u8>> {
        self.send(request, "")
    }

    pub fn list(&mut self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_slice(&self.call(&format!("GET {path}"))?)?)
    }

    /// Returns the id of the new object.
    pub fn create(&mut self, path: &str, body: &Value) -> Result<String> {
        let response: Value = serde_json::from_slice(&self.send(&format!("POST {path}"), &body.to_string())?)?;
        Ok(response["Id"].as_str().or(response["ID"].as_str()).with_context(|| format!("{path}: no id"))?.to_owned())
    }

    /// Fails unless the status is a success.
    pub fn send(&mut self, request: &str, json: &str) -> Result<Vec<u8>> {
        // A push needs credentials, and these are empty.
        let headers = "Host: docker\r\nContent-Type: application/json\r\nX-Registry-Auth: e30=";
        let message = format!("{request} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n{json}", json.len());
        self.0.get_mut().write_all(message.as_bytes())?;
        let mut head = String::new();
        while self.0.read_line(&mut head)? > 2 {}
        let head = head.to_lowercase();
        let status = head.split(' ').nth(1).with_context(|| format!("{request}: no response"))?;
        let mut body = Vec::new();
        if head.contains("transfer-encoding: chunked") {
            while self.read_chunk(&mut body)? {}
        } else if let Some(length) = head.lines().find_map(|line| line.strip_prefix("content-length: ")) {
            body.resize(length.parse()?, 0);
            self.0.read_exact(&mut body)?;
        } else if !["204", "304"].contains(&status) {
            self.0.read_to_end(&mut body)?;
        }
        ensure!(status.starts_with('2'), "{request}: {status} {}", String::from_utf8_lossy(&body));
        Ok(body)
    }

    /// Returns false after the last one.
    fn read_chunk(&mut self, body: &mut Vec<u8>) -> Result<bool> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let size = u64::from_str_radix(line.trim(), 16).context("a response is cut off")?;
        self.0.by_ref().take(size).read_to_end(body)?;
        self.0.read_line(&mut line)?;
        Ok(size > 0)
    }
}
