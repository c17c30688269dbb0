//! A proxy process, and servers behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use futures::StreamExt as _;
use nix::sys::signal::{Signal, kill};
use stack_proxy::process::Process;
use stack_proxy::protocol::{Backends, Endpoint, Host, Route, Routes, Status, Update};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

pub const DEADLINE: Duration = Duration::from_secs(60);

/// Routes `plain.test` and `tls.test` to the upstream `web`.
pub struct Proxy {
    pub process: Process,
    pub routes: Routes,
    pub backends: Backends,
    pub is_leaderless: bool,
    pub directory: tempfile::TempDir,
    pids: Vec<u32>,
}

pub fn route() -> Route {
    Route { service: "shop/web".to_owned(), upstream: "web".to_owned(), timeout: DEADLINE, ..Route::default() }
}

impl Proxy {
    pub async fn start(backends: &[SocketAddr]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let certified = rcgen::generate_simple_self_signed(["tls.test".to_owned()]).unwrap();
        std::fs::write(directory.path().join("ca.pem"), certified.cert.pem()).unwrap();
        let plain = Host { routes: [("/".to_owned(), route())].into(), ..Host::default() };
        let certificate = Some(certified.cert.pem() + &certified.signing_key.serialize_pem());
        let hosts = [
            ("tls.test".to_owned(), Host { https: true, certificate, ..plain.clone() }),
            ("plain.test".to_owned(), plain),
        ];
        let any_port = ([127, 0, 0, 1], 0).into();
        let process = Process {
            program: env!("CARGO_BIN_EXE_stack-proxy").into(),
            run_directory: directory.path().join("run"),
            log_directory: directory.path().join("log"),
            http: any_port,
            https: any_port,
        };
        let routes = Routes { generation: 1, hosts: hosts.into(), access_log: true, ..Routes::default() };
        let mut proxy =
            Self { process, routes, backends: Backends::default(), is_leaderless: false, directory, pids: Vec::new() };
        proxy.set_backends(backends);
        proxy.replace().await;
        proxy
    }

    fn message(&self) -> Update {
        Update {
            routes: Some(self.routes.clone()),
            revision: self.routes.generation,
            backends: self.backends.clone(),
            is_leaderless: self.is_leaderless,
        }
    }

    /// Starts a process, which takes over from the running one.
    pub async fn replace(&mut self) -> Status {
        let status = self.process.start(self.message()).await.unwrap();
        self.pids.push(status.pid);
        (self.process.http, self.process.https) = (status.addresses[0], status.addresses[1]);
        status
    }

    pub fn set_backends(&mut self, addresses: &[SocketAddr]) {
        let endpoint =
            |address: &SocketAddr| Endpoint { address: *address, task: address.to_string(), preferred: false };
        self.backends.ready.insert("web".to_owned(), addresses.iter().map(endpoint).collect());
    }

    /// The route of `plain.test` for a path.
    pub fn route(&mut self, path: &str) -> &mut Route {
        self.routes.hosts.get_mut("plain.test").unwrap().routes.entry(path.to_owned()).or_insert_with(route)
    }

    /// Adds an upstream with one backend, and returns its name.
    pub fn upstream(&mut self, address: SocketAddr) -> String {
        self.backends
            .ready
            .insert(address.to_string(), vec![Endpoint { address, task: String::new(), preferred: false }]);
        address.to_string()
    }

    pub async fn update(&mut self) -> Status {
        self.routes.generation += 1;
        self.process.update(self.message()).await.unwrap()
    }

    pub async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.process.http).await.unwrap()
    }

    /// Sends bytes, and reads until the proxy closes the connection.
    pub fn raw(&self, request: &str) -> impl Future<Output = String> + use<> {
        let (address, request) = (self.process.http, request.to_owned());
        async move {
            let mut stream = TcpStream::connect(address).await.unwrap();
            // The proxy may respond and close before it has read everything.
            let _ = stream.write_all(request.as_bytes()).await;
            read_to_close(&mut stream).await
        }
    }

    /// `line` is a method and a target. Each of `headers` ends with CRLF.
    pub fn send(&self, line: &str, headers: &str) -> impl Future<Output = String> + use<> {
        self.raw(&format!("{line} HTTP/1.1\r\nHost: plain.test\r\nConnection: close\r\n{headers}\r\n"))
    }

    pub async fn curl(&self, arguments: &[&str]) -> String {
        let mut command = tokio::process::Command::new("curl");
        command
            .args(["-sS", "--noproxy", "*", "--max-time", "60", "--cacert"])
            .arg(self.directory.path().join("ca.pem"));
        command.args([
            "--connect-to",
            &format!(":80:{}", self.process.http),
            "--connect-to",
            &format!(":443:{}", self.process.https),
        ]);
        text(command.args(arguments)).await
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        for pid in &self.pids {
            // One that has exited is no child any more, and its pid may be another's.
            let parent = format!("\nPPid:\t{}\n", std::process::id());
            if std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains(&parent)) {
                let _ = kill(nix::unistd::Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
            }
        }
    }
}

/// Stdout and stderr.
pub async fn text(command: &mut tokio::process::Command) -> String {
    let output = command.kill_on_drop(true).output().await.unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

pub async fn read_to_close(stream: &mut TcpStream) -> String {
    let mut response = Vec::new();
    // A reset is a close too.
    let _ = tokio::time::timeout(DEADLINE, stream.read_to_end(&mut response))
        .await
        .expect("the proxy closes the connection");
    String::from_utf8_lossy(&response).into_owned()
}

/// Reads byte by byte, so that nothing after the marker is consumed.
pub async fn read_until(stream: &mut TcpStream, marker: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(marker) {
        let byte = tokio::time::timeout(DEADLINE, stream.read_u8())
            .await
            .unwrap_or_else(|_| panic!("no {marker:?} in {text:?}"));
        text.push(byte.unwrap_or_else(|error| panic!("{error} after {text:?}")).into());
    }
    text
}

pub fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or(response)
}

pub async fn wait(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

pub async fn serve(router: Router) -> SocketAddr {
    let (listener, address) = listen().await;
    stack_spawn::spawn(async { axum::serve(listener, router).await });
    address
}

/// A server that responds with its name, the request's head, and the size of its body. Also returns its number of requests.
pub async fn echo(name: &'static str) -> (SocketAddr, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let handler = move |request: Request| async move {
        counter.fetch_add(1, Ordering::SeqCst);
        let mut text = format!("{name} {} {}\n", request.method(), request.uri());
        for (name, value) in request.headers() {
            text += &format!("> {name}: {}\n", String::from_utf8_lossy(value.as_bytes()));
        }
        let chunks = request.into_body().into_data_stream();
        let size = chunks.fold(0, async |size, chunk| size + chunk.map_or(0, |chunk| chunk.len())).await;
        format!("{text}{size} bytes\n")
    };
    (serve(Router::new().fallback(handler)).await, requests)
}
