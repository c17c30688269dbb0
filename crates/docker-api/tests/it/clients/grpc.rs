//! HTTP/2 with prior knowledge on the socket.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper_util::rt::{TokioExecutor, TokioIo};

use crate::clients::served::served;

#[test]
fn one_connection_serves_grpc_and_the_api() {
    served("docker-api-grpc", async |served| {
        let stream = TokioIo::new(tokio::net::UnixStream::connect(&served.socket).await.unwrap());
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        stack_spawn::spawn(connection);
        let call = Request::post("http://docker/moby.buildkit.v1.Control/ListWorkers")
            .header("content-type", "application/grpc");
        let empty_message = Full::new(Bytes::from_static(&[0; 5]));
        let workers = sender.send_request(call.body(empty_message).unwrap()).await.unwrap().collect().await.unwrap();
        assert_eq!(workers.trailers().unwrap()["grpc-status"], "0");
        assert!(String::from_utf8_lossy(&workers.to_bytes()).contains("linux"));
        let ping = Request::get("http://docker/_ping").body(Full::default()).unwrap();
        assert_eq!(sender.send_request(ping).await.unwrap().status(), 200);
    });
}
