//! Cache directories on the client, accessed through containerd's `Content` service over the session.

use std::fs::File;
use std::io::{Read as _, Write};

use bollard_buildkit_proto::google::protobuf::Timestamp;
use futures::StreamExt as _;
use stack_build::BuildError;
use stack_oci::Digest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::session::Session;

/// The header that selects the directory.
const STORE: &str = "buildkit-attachable-store-id";
const READ: &str = "/containerd.services.content.v1.Content/Read";
const WRITE: &str = "/containerd.services.content.v1.Content/Write";
/// Payload size per message.
const CHUNK_SIZE: usize = 1 << 20;
/// Capacity of the send queue.
const QUEUE_CAPACITY: usize = 4;

#[derive(Clone, PartialEq, prost::Message)]
struct ReadRequest {
    #[prost(string, tag = "1")]
    digest: String,
    #[prost(int64, tag = "2")]
    offset: i64,
    #[prost(int64, tag = "3")]
    size: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReadResponse {
    #[prost(int64, tag = "1")]
    offset: i64,
    #[prost(bytes = "vec", tag = "2")]
    data: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
enum Action {
    Stat = 0,
    Write = 1,
    Commit = 2,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WriteRequest {
    #[prost(enumeration = "Action", tag = "1")]
    action: i32,
    /// Identifies the transfer.
    #[prost(string, tag = "2")]
    reference: String,
    #[prost(int64, tag = "3")]
    total: i64,
    #[prost(string, tag = "4")]
    expected: String,
    #[prost(int64, tag = "5")]
    offset: i64,
    #[prost(bytes = "vec", tag = "6")]
    data: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WriteResponse {
    #[prost(enumeration = "Action", tag = "1")]
    action: i32,
    #[prost(message, optional, tag = "2")]
    started_at: Option<Timestamp>,
    #[prost(message, optional, tag = "3")]
    updated_at: Option<Timestamp>,
    #[prost(int64, tag = "4")]
    offset: i64,
    #[prost(int64, tag = "5")]
    total: i64,
    #[prost(string, tag = "6")]
    digest: String,
}

fn wrong(store: &str, status: &Status) -> BuildError {
    let store = store.strip_prefix("local:").unwrap_or(store);
    BuildError::Client { problem: format!("the client's directory {store}: {}", status.message()) }
}

fn request<T>(store: &str, message: T) -> Result<Request<T>, Status> {
    let mut request = Request::new(message);
    let name = MetadataValue::try_from(store);
    let name =
        name.map_err(|_| Status::invalid_argument("its name contains characters that are not valid in a header"))?;
    request.metadata_mut().insert(STORE, name);
    Ok(request)
}

async fn client(session: &Session) -> Result<Grpc<tonic::transport::Channel>, Status> {
    let mut client = Grpc::new(session.channel.clone());
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(client)
}

/// Reads a blob.
pub async fn read(
    session: &Session,
    store: &str,
    digest: &Digest,
    to: &mut (dyn Write + Send),
) -> Result<(), BuildError> {
    let wrong = |status: Status| wrong(store, &status);
    let asked = request(store, ReadRequest { digest: digest.to_string(), offset: 0, size: 0 }).map_err(wrong)?;
    let codec = ProstCodec::<ReadRequest, ReadResponse>::default();
    let mut client = client(session).await.map_err(wrong)?;
    let response = client.server_streaming(asked, PathAndQuery::from_static(READ), codec).await;
    let mut pieces = response.map_err(wrong)?.into_inner();
    while let Some(piece) = pieces.next().await {
        to.write_all(&piece.map_err(wrong)?.data)
            .map_err(|source| BuildError::Io { action: "store a blob from the client", source })?;
    }
    Ok(())
}

/// Writes a blob unless the directory already has it.
pub async fn write(session: &Session, store: &str, digest: &Digest, mut from: File) -> Result<(), BuildError> {
    let wrong = |status: Status| wrong(store, &status);
    let read = |source| BuildError::Io { action: "read a cache blob", source };
    let total = i64::try_from(from.metadata().map_err(read)?.len()).unwrap_or(i64::MAX);
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let (reference, expected) = (format!("stack-{}", digest.hex()), digest.to_string());
    let first = WriteRequest { action: Action::Stat as i32, reference, total, expected, ..WriteRequest::default() };
    let send = stack_spawn::spawn_blocking(move || {
        // If the client ends the call early, it either already has the blob or is returning an error.
        if sender.blocking_send(first.clone()).is_err() {
            return Ok(());
        }
        let mut offset = 0;
        loop {
            let mut data = Vec::new();
            let count = std::io::Read::by_ref(&mut from).take(CHUNK_SIZE as u64).read_to_end(&mut data)?;
            let action = if count == 0 { Action::Commit } else { Action::Write };
            let piece = WriteRequest { action: action as i32, offset, data, ..first.clone() };
            if sender.blocking_send(piece).is_err() || count == 0 {
                return Ok(());
            }
            offset += i64::try_from(count).unwrap_or_default();
        }
    });
    let asked = request(store, ReceiverStream::new(receiver)).map_err(wrong)?;
    let codec = ProstCodec::<WriteRequest, WriteResponse>::default();
    let receive = async {
        let mut client = client(session).await?;
        let mut responses = client.streaming(asked, PathAndQuery::from_static(WRITE), codec).await?.into_inner();
        while let Some(response) = responses.next().await {
            if response?.action == Action::Commit as i32 {
                return Ok(());
            }
        }
        Err(Status::aborted("the client did not store the blob"))
    };
    let received = match receive.await {
        Err(status) if status.code() == Code::AlreadyExists => Ok(()),
        received => received,
    };
    received.map_err(wrong)?;
    send.await.map_err(|_| BuildError::Interrupted)?.map_err(read)
}
