//! A real registry for tests: Debian's `docker-registry` on a free loopback port, with or without a password.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use base64::Engine as _;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

/// Timeout for the registry to start responding.
const START_DEADLINE: Duration = Duration::from_secs(60);
/// Media type of an OCI manifest.
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Number of ports to try, in case another process takes the chosen one.
const PORTS: usize = 5;

/// An error starting the registry or uploading to it.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// A program cannot be run.
    #[error("cannot run `{program}`; install the Debian packages docker-registry and apache2-utils")]
    Program { program: &'static str, source: io::Error },
    /// The registry exited or did not respond in time.
    #[error("docker-registry did not start: {log}")]
    NotStarted { log: String },
    /// Its files cannot be written, or the connection failed.
    #[error("cannot {action}")]
    Io {
        /// What was attempted.
        action: &'static str,
        source: io::Error,
    },
    /// The registry rejected a request.
    #[error("the registry answers to {request}: {answer}")]
    Refused {
        request: String,
        /// The first lines of the response.
        answer: String,
    },
}

fn failed(action: &'static str) -> impl FnOnce(io::Error) -> RegistryError {
    move |source| RegistryError::Io { action, source }
}

/// A running registry. Dropping it stops it and removes its content. It is also killed when the thread that started it
/// exits.
pub struct Registry {
    child: Child,
    /// Kept so that the directory is removed on drop.
    directory: Option<TempDir>,
    address: SocketAddr,
    authorization: Option<String>,
}

impl Registry {
    /// Starts a registry without authentication.
    pub fn start() -> Result<Self, RegistryError> {
        Self::start_with(None)
    }

    /// Starts a registry that requires this user name and password.
    pub fn start_with_password(username: &str, password: &str) -> Result<Self, RegistryError> {
        Self::start_with(Some((username, password)))
    }

    fn start_with(password: Option<(&str, &str)>) -> Result<Self, RegistryError> {
        let directory = tempfile::tempdir().map_err(failed("make a directory for the registry"))?;
        if let Some((username, password)) = password {
            write_password(directory.path(), username, password)?;
        }
        let authorization = password.map(|(username, password)| {
            let pair = base64::engine::general_purpose::STANDARD.encode(format!("{username}:{password}"));
            format!("Authorization: Basic {pair}\r\n")
        });
        let mut log = String::new();
        for _ in 0..PORTS {
            let (child, address) = spawn(directory.path(), password.is_some())?;
            let mut registry = Self { child, directory: None, address, authorization: authorization.clone() };
            if registry.answers()? {
                registry.directory = Some(directory);
                return Ok(registry);
            }
            log = std::fs::read_to_string(directory.path().join("log")).unwrap_or_default();
        }
        Err(RegistryError::NotStarted { log: log.chars().take(2000).collect() })
    }

    /// `127.0.0.1:port`, the prefix for image names.
    #[must_use]
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Uploads a blob and returns its digest.
    pub fn put_blob(&self, repository: &str, content: &[u8]) -> Result<String, RegistryError> {
        let digest = digest(content);
        let response = self.request("POST", &format!("/v2/{repository}/blobs/uploads/"), "", b"", "202")?;
        let location = response
            .lines()
            .find_map(|line| line.split_once(": ").filter(|(name, _)| name.eq_ignore_ascii_case("location")))
            .map(|(_, value)| value.trim())
            .ok_or_else(|| RegistryError::Refused { request: "POST".to_owned(), answer: response.clone() })?;
        let path = location.strip_prefix(&format!("http://{}", self.address)).unwrap_or(location);
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}digest={digest}");
        self.request("PUT", &path, "Content-Type: application/octet-stream\r\n", content, "201")?;
        Ok(digest)
    }

    /// Uploads a manifest or index under a tag or digest, and returns its digest.
    pub fn put_manifest(
        &self,
        repository: &str,
        tag_or_digest: &str,
        media_type: &str,
        content: &[u8],
    ) -> Result<String, RegistryError> {
        let path = format!("/v2/{repository}/manifests/{tag_or_digest}");
        self.request("PUT", &path, &format!("Content-Type: {media_type}\r\n"), content, "201")?;
        Ok(digest(content))
    }

    /// Uploads a single-layer image for the current platform. The layer is an uncompressed tar of a root filesystem.
    /// `config` becomes the `config` field of the image configuration, such as `{"Cmd": ["/run"]}`. Returns the
    /// manifest digest.
    pub fn put_image(
        &self,
        repository: &str,
        tag: &str,
        root_file_system: &[u8],
        config: &serde_json::Value,
    ) -> Result<String, RegistryError> {
        self.put_layers(repository, tag, &[root_file_system], config)
    }

    /// Uploads an image with several layers, lowest first.
    pub fn put_layers(
        &self,
        repository: &str,
        tag: &str,
        layers: &[&[u8]],
        config: &serde_json::Value,
    ) -> Result<String, RegistryError> {
        self.put_manifest(repository, tag, OCI_MANIFEST, self.put_content(repository, layers, config)?.as_bytes())
    }

    /// Uploads an image's layers and configuration, and returns its manifest JSON.
    pub fn put_content(
        &self,
        repository: &str,
        layers: &[&[u8]],
        config: &serde_json::Value,
    ) -> Result<String, RegistryError> {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let digests: Vec<String> =
            layers.iter().map(|layer| self.put_blob(repository, layer)).collect::<Result<_, _>>()?;
        let config = serde_json::json!({
            "architecture": architecture, "os": "linux", "config": config,
            "rootfs": { "type": "layers", "diff_ids": digests },
        });
        let config = config.to_string();
        let config_digest = self.put_blob(repository, config.as_bytes())?;
        let descriptor = |(digest, layer): (&String, &&[u8])| serde_json::json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": layer.len() });
        let manifest = serde_json::json!({
            "schemaVersion": 2, "mediaType": OCI_MANIFEST,
            "config": { "mediaType": "application/vnd.oci.image.config.v1+json", "digest": config_digest,
                "size": config.len() },
            "layers": digests.iter().zip(layers).map(descriptor).collect::<Vec<_>>(),
        });
        Ok(manifest.to_string())
    }

    /// Waits until the registry responds. Returns false if it exited instead.
    fn answers(&mut self) -> Result<bool, RegistryError> {
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            if self.child.try_wait().map_err(failed("look after the registry"))?.is_some() {
                return Ok(false);
            }
            if self.exchange("GET", "/v2/", "", b"").is_ok_and(|response| response.starts_with("HTTP/1.1 200")) {
                return Ok(true);
            }
            if Instant::now() > deadline {
                return Ok(false);
            }
            // Poll interval.
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn request(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
        desired: &str,
    ) -> Result<String, RegistryError> {
        let response = self.exchange(method, path, headers, body).map_err(failed("talk to the registry"))?;
        if response.split(' ').nth(1) == Some(desired) {
            return Ok(response);
        }
        Err(RegistryError::Refused {
            request: format!("{method} {path}"),
            answer: response.chars().take(500).collect(),
        })
    }

    fn exchange(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> io::Result<String> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(START_DEADLINE))?;
        let authorization = self.authorization.as_deref().unwrap_or("");
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nContent-Length: {}\r\n{authorization}{headers}\r\n",
            self.address,
            body.len()
        )?;
        stream.write_all(body)?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }

    /// Stops the registry, so that connections are refused. Its content is kept until drop.
    pub fn stop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.stop();
        // Remove the directory only after the process has stopped writing to it.
        self.directory = None;
    }
}

/// The digest as `sha256:` followed by hex digits.
#[must_use]
pub fn digest(content: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(content)))
}

fn write_password(directory: &Path, username: &str, password: &str) -> Result<(), RegistryError> {
    let program = |source| RegistryError::Program { program: "htpasswd", source };
    let mut child = crate::command("htpasswd")
        .args(["-i", "-n", "-B", "-C", "5", username])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(program)?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(password.as_bytes()).map_err(program)?;
    }
    let output = child.wait_with_output().map_err(program)?;
    std::fs::write(directory.join("htpasswd"), output.stdout).map_err(failed("write the registry's passwords"))
}

fn spawn(directory: &Path, with_password: bool) -> Result<(Child, SocketAddr), RegistryError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(failed("find a free port"))?;
    let address = listener.local_addr().map_err(failed("find a free port"))?;
    drop(listener);
    let shown = directory.display();
    let auth = if with_password {
        format!("auth:\n  htpasswd:\n    realm: test\n    path: {shown}/htpasswd\n")
    } else {
        String::new()
    };
    let config = format!(
        "version: 0.1\nlog:\n  level: warn\nstorage:\n  filesystem:\n    rootdirectory: {shown}/content\n  delete:\n    enabled: true\nhttp:\n  addr: {address}\n{auth}"
    );
    let path = directory.join("config.yml");
    std::fs::write(&path, config).map_err(failed("write the registry's configuration"))?;
    let log = std::fs::File::create(directory.join("log")).map_err(failed("write the registry's log"))?;
    let mut command = crate::command("docker-registry");
    command.arg("serve").arg(&path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    // SAFETY: between fork and exec only one system call is made, and nothing is allocated.
    unsafe {
        command.pre_exec(|| nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL).map_err(io::Error::from));
    }
    let child = command.spawn().map_err(|source| RegistryError::Program { program: "docker-registry", source })?;
    Ok((child, address))
}
