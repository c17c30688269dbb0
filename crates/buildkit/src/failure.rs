//! Pure. Formats errors for BuildKit clients, which show the affected Dockerfile lines.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard_buildkit_proto::google::protobuf::Any;
use bollard_buildkit_proto::google::rpc;
use prost::Message as _;
use serde_json::json;
use stack_build::{BuildError, Texts};
use tonic::{Code, Status};

/// The type URL of an error detail with source lines. Its value is JSON.
const SOURCE: &str = "github.com/moby/buildkit/errdefs.Source+json";

/// An error without a source location.
pub fn status(error: &BuildError) -> Status {
    Status::unknown(error.reason())
}

/// A build error with the lines where it occurred.
pub fn of_build(error: &BuildError, lines: Option<(u32, u32)>, texts: Option<Texts>) -> Status {
    let plain = status(error);
    let (Some((first, last)), Some(texts)) = (lines, texts) else { return plain };
    let source = json!({
        "info": { "filename": texts.name, "data": STANDARD.encode(texts.dockerfile) },
        "ranges": [{ "start": { "line": first }, "end": { "line": last } }],
    });
    let detail = Any { type_url: SOURCE.to_owned(), value: source.to_string().into_bytes() };
    let whole = rpc::Status { code: Code::Unknown as i32, message: plain.message().to_owned(), details: vec![detail] };
    Status::with_details(Code::Unknown, whole.message.clone(), whole.encode_to_vec().into())
}

/// An error that a client received and passed back.
pub fn returned(error: &rpc::Status) -> Status {
    Status::with_details(Code::from_i32(error.code), error.message.clone(), error.encode_to_vec().into())
}

/// The error for LLB definitions, since only the built-in frontend is supported.
pub fn no_definitions() -> Status {
    Status::unimplemented(
        "definitions from other frontends (LLB) are not supported: use a Dockerfile without an external frontend",
    )
}
