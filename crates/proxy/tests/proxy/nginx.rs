//! The same requests of curl through this proxy and through nginx, to Python's HTTP server; and nginx as a task.

use std::process::Stdio;

use stack_proxy::protocol::{ProtocolProbe, Transport};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::harness::{Proxy, wait};

const SERVER: &str = r#"
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def __getattr__(self, name):
        if not name.startswith("do_"): raise AttributeError(name)
        return self.respond
    def respond(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        while "transfer-encoding" in self.headers:
            size = int(self.rfile.readline(), 16)
            body += self.rfile.read(size + 2)[:-2]
            if not size: break
        own = ("x-forwarded", "x-real", "connection", "content-length", "transfer-encoding")
        fields = sorted((name.lower(), value) for name, value in self.headers.items() if not name.lower().startswith(own))
        text, status = ascii((self.requestline, fields, body)).encode(), int(self.headers.get("status", 200))
        self.send_response(status)
        for number in range(int(self.headers.get("cookies", 0))): self.send_header("Set-Cookie", f"c{number}=1")
        if status not in (204, 304): self.send_header("Content-Length", len(text))
        self.end_headers()
        if status not in (204, 304) and self.command != "HEAD": self.wfile.write(text)
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
"#;

/// A target, and options of curl.
const SAME: [&str; 34] = [
    "/",
    "/?",
    "/a?b=c&d",
    "/a%2Fb%20c",
    "//api/x",
    "/api;jsessionid=1",
    "/a/../api",
    "/a/./b//",
    "/a?x[]=1|2^{3}`",
    "/{\"a\"}",
    "/ä?ö",
    "/a\\b",
    "/a?b=%zz",
    "/ -d a=1",
    "/ -X POST",
    "/ -X GET -d a",
    "/ -X DELETE -d a",
    "/ -X PROPFIND",
    "/ -X OPTIONS",
    "/ -X PATCH -d a -H Transfer-Encoding:chunked",
    "/ -d a -H Expect:100-continue",
    "/ -I -o /dev/null",
    "/ -r 0-1",
    "/ -u ann:pw",
    "/ -b a=1;b=2",
    "/ -H A:1 -H A:2",
    "/ -H Empty;",
    "/ -H A:ä",
    "/ -H A_B:1",
    "/ -H Status:204",
    "/ -H Status:304",
    "/ -H Status:599",
    "/ -H Cookies:110",
    "/ -H Host:TLS.test.:443",
];
/// With a part of our response in HTTP/1.1. docs/deploy/ingress.md lists them.
const DIFFERENT: [(&str, &str); 5] = [
    ("/?q=up{job=\"x\"}", "/?q=up{job=%22x%22}"),
    ("/`<>", "/%60%3C%3E"),
    ("/ -X TRACE", "TRACE /"),
    ("/%zz", "GET /%zz"),
    ("/ -H Proxy:evil", " 200"),
];

/// `root` has its certificate in `tls.pem`.
fn start_nginx(root: &str, server: &str) -> Child {
    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path t;")).concat();
    let settings = format!(
        "daemon off; master_process off; pid pid; error_log stderr crit; events {{}}
         http {{ access_log off; underscores_in_headers on; {paths}
           server {{ ssl_certificate tls.pem; ssl_certificate_key tls.pem; {server} }} }}"
    );
    std::fs::write(format!("{root}/nginx.conf"), settings).unwrap();
    let mut nginx = Command::from(stack_testenv::command("nginx"));
    nginx.args(["-p", root, "-c", "nginx.conf"]).kill_on_drop(true).spawn().unwrap()
}

#[tokio::test]
async fn ordinary_requests_arrive_as_through_nginx() {
    let mut server = Command::new("python3")
        .args(["-c", SERVER])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let port = BufReader::new(server.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    let mut proxy = Proxy::start(&[format!("127.0.0.1:{port}").parse().unwrap()]).await;
    let host = proxy.routes.hosts.get_mut("tls.test").unwrap();
    host.routes.insert("/api".to_owned(), crate::harness::route());
    let root = proxy.directory.path().display().to_string();
    std::fs::write(format!("{root}/tls.pem"), host.certificate.as_ref().unwrap()).unwrap();
    proxy.update().await;
    let socket = format!("{root}/nginx");
    let location =
        format!("proxy_pass http://127.0.0.1:{port}; proxy_http_version 1.1; proxy_set_header Host $http_host;");
    let _nginx = start_nginx(&root, &format!("listen unix:{socket} ssl http2; location / {{ {location} }}"));
    wait("nginx", async || UnixStream::connect(&socket).await.is_ok()).await;

    let both = async |request: &str, version: &str| {
        let line = format!("https://tls.test{request} {version} -g --path-as-is -w");
        let arguments: Vec<&str> = line.split(' ').chain([" %{http_code}", "--unix-socket", &socket]).collect();
        (proxy.curl(&arguments[..arguments.len() - 2]).await, proxy.curl(&arguments).await)
    };
    for (request, version) in SAME.iter().flat_map(|request| [(request, "--http1.1"), (request, "--http2")]) {
        let (ours, theirs) = both(request, version).await;
        assert!(ours == theirs && !ours.contains("curl: "), "{request} {version}:\n{ours}\n{theirs}");
    }
    for (request, expected) in DIFFERENT {
        let (ours, theirs) = both(request, "--http1.1").await;
        assert!(ours != theirs && ours.contains(expected), "{request}:\n{ours}\n{theirs}");
    }
}

#[tokio::test]
async fn the_probe_tells_the_listeners_of_nginx_apart() {
    let probe = |http2, passthrough, proxy_protocol| ProtocolProbe {
        host: "tls.test".to_owned(),
        transport: Transport { http2, ..Transport::default() },
        passthrough,
        proxy_protocol,
    };
    let cases = [
        ("", probe(false, false, false), false),
        ("proxy_protocol", probe(false, false, false), true),
        ("http2", probe(true, false, false), false),
        ("ssl", probe(false, true, false), false),
        ("ssl", probe(false, true, true), true),
        ("ssl proxy_protocol", probe(false, true, true), false),
        ("ssl proxy_protocol", probe(false, true, false), true),
    ];
    let proxy = Proxy::start(&[]).await;
    let root = proxy.directory.path().display().to_string();
    std::fs::write(format!("{root}/tls.pem"), proxy.routes.hosts["tls.test"].certificate.as_ref().unwrap()).unwrap();
    let listeners: String =
        cases.iter().enumerate().map(|(index, case)| format!("listen unix:{root}/{index} {};", case.0)).collect();
    let _nginx = start_nginx(&root, &format!("{listeners} return 200;"));
    for (index, (parameters, probe, expected)) in cases.into_iter().enumerate() {
        let ((listener, address), socket) = (crate::harness::listen().await, format!("{root}/{index}"));
        wait("nginx", async || UnixStream::connect(&socket).await.is_ok()).await;
        stack_spawn::spawn(async move {
            loop {
                let (mut client, mut server) =
                    (listener.accept().await.unwrap().0, UnixStream::connect(&socket).await.unwrap());
                stack_spawn::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            }
        });
        wait(parameters, async || proxy.process.is_mismatch(address, probe.clone()).await == Some(expected)).await;
    }
}
