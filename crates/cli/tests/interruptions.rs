//! Backups, restores and pushes that are interrupted, with a mock of the daemon.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use stack_model::Digest;
use tempfile::TempDir;

/// A running command whose request has arrived.
struct Running {
    /// Its working directory.
    directory: TempDir,
    process: Child,
    /// After the head of the request.
    connection: BufReader<UnixStream>,
}

impl Running {
    /// `signals` is an option of `env`, so that the dispositions do not depend on how the tests were started.
    fn start(signals: &str, arguments: &[&str]) -> Self {
        let (home, directory) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let socket = directory.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let mut command = Command::new("env");
        command.args([signals, env!("CARGO_BIN_EXE_stack"), "--socket"]).arg(&socket).args(arguments);
        command.current_dir(&directory).env("HOME", home.path()).stdin(Stdio::piped()).stderr(Stdio::piped());
        let process = command.spawn().unwrap();
        let connection = loop {
            let (mut connection, mut head) = (BufReader::new(listener.accept().unwrap().0), String::new());
            while connection.read_line(&mut head).unwrap() > 2 {}
            if head.split(' ').nth(1).is_none_or(|target| !target.ends_with("/v1/volumes")) {
                break connection;
            }
            // A restore first lists the volumes.
            connection
                .get_mut()
                .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n[]")
                .unwrap();
        };
        // A client whose connection breaks checks whether the socket still accepts others.
        std::thread::spawn(move || listener.incoming().for_each(drop));
        Self { directory, process, connection }
    }

    fn files(&self) -> Vec<String> {
        let entries = std::fs::read_dir(&self.directory).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).filter(|name| name != "socket").collect()
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().try_into().unwrap()), signal).unwrap();
    }

    /// Closes the connection, and returns the message of the failure.
    fn break_connection(mut self) -> String {
        drop(self.connection);
        let mut message = String::new();
        BufReader::new(self.process.stderr.take().unwrap()).read_line(&mut message).unwrap();
        assert!(!self.process.wait().unwrap().success());
        message
    }
}

#[test]
fn a_signal_leaves_no_partial_backup() {
    let recipients = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&recipients, "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa\n").unwrap();
    let cluster = ["cluster", "backup", "state.age", "--recipients-file", recipients.path().to_str().unwrap()];
    for arguments in [&["volume", "backup", "rows", "rows.tar"][..], &cluster] {
        for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
            let mut backup = Running::start("--default-signal", arguments);
            assert_eq!(backup.files().len(), 1);
            backup.signal(signal);
            assert_eq!(backup.process.wait().unwrap().signal(), Some(signal as i32));
            assert_eq!(backup.files(), [""; 0], "{arguments:?}, {signal}");
        }
    }
}

#[test]
fn a_backup_under_nohup_survives_a_hangup() {
    let mut backup = Running::start("--ignore-signal=HUP", &["volume", "backup", "rows", "rows.tar"]);
    backup.signal(Signal::SIGHUP);
    backup.connection.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nrows").unwrap();
    assert!(backup.process.wait().unwrap().success());
    assert_eq!(backup.files(), ["rows.tar"]);
}

#[test]
fn a_broken_restore_says_what_became_of_the_data() {
    let message = Running::start("--default-signal", &["volume", "restore", "rows", "/dev/zero"]).break_connection();
    assert!(message.trim_end().ends_with("; volume `rows` is unchanged"), "{message}");

    let mut restore = Running::start("--default-signal", &["volume", "restore", "rows", "/dev/null"]);
    let mut last_chunk = [0; 5];
    restore.connection.read_exact(&mut last_chunk).unwrap();
    assert_eq!(&last_chunk, b"0\r\n\r\n");
    let message = restore.break_connection();
    assert!(message.trim_end().ends_with("; volume `rows` is either unchanged or completely restored"), "{message}");
}

#[test]
fn a_push_outlasts_an_election() {
    let config = r#"{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":[]}}"#;
    let descriptor = |kind: &str, text: &str| {
        let kind = format!("application/vnd.oci.image.{kind}.v1+json");
        json!({"mediaType": kind, "digest": Digest::of(text.as_bytes()), "size": text.len()})
    };
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": descriptor("config", config), "layers": []})
        .to_string();
    let index = json!({"schemaVersion": 2, "manifests": [descriptor("manifest", &manifest)]}).to_string();
    let directory = TempDir::new().unwrap();
    let (archive, socket) = (directory.path().join("image.tar"), directory.path().join("socket"));
    let mut builder = tar::Builder::new(std::fs::File::create(&archive).unwrap());
    let blob = |text: &str| format!("blobs/sha256/{}", Digest::of(text.as_bytes()).hex());
    let layout = [("oci-layout".to_owned(), r#"{"imageLayoutVersion":"1.0.0"}"#), ("index.json".to_owned(), &index)];
    for (name, text) in layout.into_iter().chain([(blob(&manifest), &*manifest), (blob(config), config)]) {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        builder.append_data(&mut header, name, text.as_bytes()).unwrap();
    }
    builder.finish().unwrap();

    let (listener, (sender, methods)) = (UnixListener::bind(&socket).unwrap(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        let mut statuses = [503, 200, 503, 201].into_iter();
        for connection in listener.incoming() {
            let (mut connection, mut head) = (BufReader::new(connection.unwrap()), String::new());
            while connection.read_line(&mut head).unwrap() > 2 {}
            let status = if head.contains(" /v2/") { statuses.next().unwrap() } else { 404 };
            if head.starts_with("PUT") {
                connection.read_exact(&mut vec![0; manifest.len()]).unwrap();
            }
            sender.send((head.split(' ').next().unwrap().to_owned(), status)).unwrap();
            let _ =
                write!(connection.get_mut(), "HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        }
    });
    let mut push = Command::new(env!("CARGO_BIN_EXE_stack"));
    push.arg("--socket").arg(&socket).args(["image", "push", "web:1", "--input"]).arg(&archive);
    let output = push.env("HOME", directory.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let methods: Vec<_> = methods.try_iter().filter(|(_, status)| *status != 404).map(|(method, _)| method).collect();
    assert_eq!(methods, ["HEAD", "HEAD", "PUT", "PUT"]);
}
