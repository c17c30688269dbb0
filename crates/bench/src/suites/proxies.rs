//! The proxies of the ingress suite. All have the same certificate, keep their connections to the server, and set the X-Forwarded headers.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::process::Background;
use crate::report::STACK;
use crate::workspace::Workspace;

pub const HTTPS: &str = "127.0.0.1:8443";
pub const URL: &str = "https://bench.test:8443";
const SERVER: &str = "127.0.0.1:9000";

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub enum Proxy {
    Stack,
    /// With its access log.
    StackLog,
    /// With 5,000 routes instead of 5.
    StackRoutes,
    Nginx,
    /// With a buffered access log of the same fields.
    NginxLog,
    Caddy,
    Traefik,
}

impl Proxy {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stack => STACK,
            Self::StackLog => "stack, access log",
            Self::StackRoutes => "stack, 5,000 routes",
            Self::Nginx => "nginx",
            Self::NginxLog => "nginx, access log",
            Self::Caddy => "Caddy",
            Self::Traefik => "Traefik",
        }
    }

    pub fn start(self, workspace: &Workspace, cpu: usize) -> Result<Background> {
        let mut command = workspace.command("taskset");
        command.args(["--cpu-list", &cpu.to_string()]);
        let mut process = match self {
            Self::Stack => stack(workspace, command, 5, false),
            Self::StackLog => stack(workspace, command, 5, true),
            Self::StackRoutes => stack(workspace, command, 5000, false),
            Self::Nginx => nginx(workspace, command, "nginx", &nginx_routes("off")),
            Self::NginxLog => nginx(workspace, command, "nginx", &nginx_routes("nginx-access.log all buffer=64k")),
            Self::Caddy => caddy(workspace, command),
            Self::Traefik => traefik(workspace, command),
        }?;
        process.wait_until_ready(self.name(), || TcpStream::connect(HTTPS).is_ok())?;
        Ok(process)
    }
}

/// It responds with 1 KiB.
pub fn server(workspace: &Workspace) -> Result<Background> {
    let http = format!("server {{ listen {SERVER} backlog=4096; return 200 {}; }}", "x".repeat(1024));
    let mut process = nginx(workspace, workspace.command("env"), "server", &http)?;
    process.wait_until_ready("the server", || TcpStream::connect(SERVER).is_ok())?;
    Ok(process)
}

fn nginx_routes(access_log: &str) -> String {
    format!(
        "upstream web {{ server {SERVER}; keepalive 512; keepalive_requests 10000000; }}
        log_format all escape=json '$msec $remote_addr $request_method $host $uri $server_protocol $status $body_bytes_sent '
            '$request_time $server_name $proxy_host $upstream_addr $http_user_agent';
        server {{
            access_log {access_log};
            listen {HTTPS} ssl http2 backlog=4096; ssl_certificate tls.crt; ssl_certificate_key tls.key; ssl_protocols TLSv1.3;
            location / {{
                proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header Host $host;
                proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr;
                proxy_set_header X-Forwarded-Host $host; proxy_set_header X-Forwarded-Proto $scheme;
                proxy_set_header X-Forwarded-Port $server_port;
            }}
        }}"
    )
}

fn nginx(workspace: &Workspace, mut command: Command, name: &str, http: &str) -> Result<Background> {
    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path t;")).concat();
    let settings = format!(
        "daemon off; master_process off; error_log stderr crit; pid {name}.pid; events {{ worker_connections 16000; }}
        http {{ access_log off; keepalive_requests 10000000; {paths} {http} }}"
    );
    command.args(["nginx", "-e", "stderr", "-p", ".", "-c"]).arg(workspace.write(&format!("{name}.conf"), settings)?);
    workspace.spawn(name, &mut command)
}

fn caddy(workspace: &Workspace, mut command: Command) -> Result<Background> {
    let global = "{\nadmin off\nauto_https off\nservers {\nprotocols h1 h2\n}\n}";
    let transport = "{\ntransport http {\nkeepalive_idle_conns_per_host 512\n}\n}";
    workspace.write(
        "Caddyfile",
        format!("{global}\n{URL} {{\ntls tls.crt tls.key\nreverse_proxy {SERVER} {transport}\n}}\n"),
    )?;
    workspace.spawn("caddy", command.args(["caddy", "run", "--config", "Caddyfile"]))
}

fn traefik(workspace: &Workspace, mut command: Command) -> Result<Background> {
    let routes = json!({
        "tls": {"certificates": [{"certFile": "tls.crt", "keyFile": "tls.key"}]},
        "http": {
            "routers": {"web": {"rule": "Host(`bench.test`)", "service": "web", "tls": {}}},
            "services": {"web": {"loadBalancer": {"servers": [{"url": format!("http://{SERVER}")}]}}},
        },
    });
    workspace.write("routes.yml", routes)?;
    command.args(["traefik", &format!("--entrypoints.web.address={HTTPS}"), "--providers.file.filename=routes.yml"]);
    workspace.spawn(
        "traefik",
        command.args(["--global.checknewversion=false", "--serverstransport.maxidleconnsperhost=512"]),
    )
}

/// Takes the role of stackd on the control socket.
fn stack(workspace: &Workspace, mut command: Command, routes: usize, access_log: bool) -> Result<Background> {
    let read = |name| fs::read_to_string(workspace.directory.join(name));
    let (pem, seconds) = (read("tls.crt")? + &read("tls.key")?, |count: u32| json!({"secs": count, "nanos": 0}));
    let names = (1..routes).map(|number| format!("{number}.bench.test")).chain(["bench.test".to_owned()]);
    let host = |name: &str| json!({"https": true, "certificate": pem, "routes": {"/": {"upstream": name, "timeout": seconds(300)}}});
    let hosts: Value = names.clone().map(|name| (name.clone(), host(&name))).collect();
    let ready: Value =
        names.map(|name| (name, json!([{"address": SERVER, "task": "task", "preferred": true}]))).collect();
    let update = json!({"update": {
        "revision": 1,
        "backends": {"ready": ready, "draining": []},
        "routes": {
            "generation": 1, "challenges": {}, "trusted_proxies": [], "access_log": access_log, "hosts": hosts,
            "timeouts": {"first_request": seconds(10), "idle": seconds(120), "upload": seconds(60)},
        },
    }});
    let socket = workspace.directory.join("control");
    command.arg(workspace.programs.join("stack-proxy")).args(["127.0.0.1:8080", HTTPS, "none", "access", "bench"]);
    let process = workspace.spawn("stack-proxy", command.stdin(OwnedFd::from(UnixListener::bind(&socket)?)))?;
    // Closes our copy of the listener, so that the request fails if the proxy exits.
    drop(command);
    let (mut control, mut response) = (UnixStream::connect(&socket)?, String::new());
    fs::remove_file(socket)?;
    control.write_all(format!("{update}\n").as_bytes())?;
    BufReader::new(control).read_line(&mut response)?;
    ensure!(response.starts_with("{\"status\""), "the proxy rejects its routes: {response}");
    Ok(process)
}
