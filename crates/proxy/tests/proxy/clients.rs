//! curl, h2load and grpcio over TLS.

use std::process::Stdio;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::harness::{Proxy, echo, text, wait};

#[tokio::test]
async fn curl_speaks_both_versions_and_split_cookies_are_joined() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    for version in ["1.1", "2"] {
        let flags = [
            &format!("--http{version}"),
            "-L",
            "-H",
            "Cookie: a=1",
            "-H",
            "Cookie: b=2",
            "-d",
            "abc",
            "-w",
            "%{http_version}",
        ];
        let response = proxy.curl(&[&flags[..], &["https://tls.test/x"]].concat()).await;
        for expected in ["web POST /x\n", "> cookie: a=1; b=2\n", "> host: tls.test\n", "> x-forwarded-proto: https\n"]
        {
            assert!(response.contains(expected), "{response}");
        }
        assert!(response.ends_with(&format!("3 bytes\n{version}")), "{response}");
    }
    assert!(
        proxy.curl(&["-I", "--http2", "https://tls.test/.well-known/stack-health"]).await.starts_with("HTTP/2 200")
    );
    assert!(proxy.curl(&["https://unknown.test/"]).await.starts_with("curl: (35)"));

    // A broken replacement does not take the site down.
    proxy.routes.hosts.get_mut("tls.test").unwrap().certificate = Some("nonsense".to_owned());
    assert_eq!(proxy.update().await.certificate_errors["tls.test"], "the private key is missing");
    assert!(proxy.curl(&["https://tls.test/"]).await.starts_with("web GET /"));
}

fn h2load(proxy: &Proxy, arguments: &[&str]) -> Command {
    let mut command = Command::from(stack_testenv::command("h2load"));
    command.arg(format!("--connect-to={}", proxy.process.https)).args(arguments).arg("https://tls.test/");
    command
}

#[tokio::test]
async fn h2load_loses_no_request_while_routes_change_and_the_proxy_is_replaced() {
    let ((one, first), (two, second)) = (echo("one").await, echo("two").await);
    let mut proxy = Proxy::start(&[one]).await;
    proxy.backends.draining.insert(one.ip());
    for (version, flags) in [("2", ["-m", "20"]), ("1.1", ["--h1", "-m1"])] {
        let mut command = h2load(&proxy, &[&flags[..], &["-n", "4000", "-c", "8"]].concat());
        let served = || first.load(Ordering::SeqCst) + second.load(Ordering::SeqCst);
        let (start, load) = (served(), stack_spawn::spawn(async move { text(&mut command).await }));
        for (step, backend) in (1..).zip([two, one, two]) {
            wait("requests", async || load.is_finished() || served() >= start + step * 500).await;
            proxy.set_backends(&[backend]);
            // h2load does not reconnect after the GOAWAY of HTTP/2.
            drop(if version == "2" { proxy.update().await } else { proxy.replace().await });
        }
        let report = load.await.unwrap();
        assert!(report.contains("4000 succeeded, 0 failed") && report.contains("4000 2xx"), "HTTP/{version}: {report}");
    }
}

const GRPC_SERVER: &str = r#"
import concurrent.futures, grpc
def fail(request, context):
    context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
server = grpc.server(concurrent.futures.ThreadPoolExecutor(4))
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Echo", {
    "Once": grpc.unary_unary_rpc_method_handler(lambda request, context: request),
    "Chat": grpc.stream_stream_rpc_method_handler(lambda requests, context: (request.upper() for request in requests)),
    "Fail": grpc.unary_unary_rpc_method_handler(fail),
})])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
print(port, flush=True)
server.wait_for_termination()
"#;

const GRPC_CLIENT: &str = r#"
import grpc, queue, sys
options = [("grpc.ssl_target_name_override", "tls.test"), ("grpc.enable_http_proxy", 0)]
channel = grpc.secure_channel(sys.argv[1], grpc.ssl_channel_credentials(open(sys.argv[2], "rb").read()), options)
print(len(channel.unary_unary("/test.Echo/Once")(b"x" * 3000000, timeout=60)))
outgoing = queue.Queue()
replies = channel.stream_stream("/test.Echo/Chat")(iter(outgoing.get, None), timeout=60)
for word in b"a", b"b":
    outgoing.put(word)
    print(next(replies).decode())
outgoing.put(None)
print(list(replies), replies.code().name)
try:
    channel.unary_unary("/test.Echo/Fail")(b"", timeout=60)
except grpc.RpcError as error:
    print(error.code().name, error.details())
"#;

#[tokio::test]
async fn grpc_calls_streams_and_errors_pass() {
    let python = || Command::from(stack_testenv::command("python-grpc"));
    let mut server = python().args(["-c", GRPC_SERVER]).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let port = BufReader::new(server.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    let proxy = Proxy::start(&[format!("127.0.0.1:{port}").parse().unwrap()]).await;
    let ca = proxy.directory.path().join("ca.pem");
    let output = text(python().args(["-c", GRPC_CLIENT, &proxy.process.https.to_string()]).arg(ca)).await;
    assert!(output.starts_with("3000000\nA\nB\n[] OK\nNOT_FOUND no such thing\n"), "{output}");
}
