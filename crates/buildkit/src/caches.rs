//! Remote caches: `--cache-from` and `--cache-to`.

use std::collections::HashMap;

use bollard_buildkit_proto::moby::buildkit::v1::{CacheOptions as Given, CacheOptionsEntry};
use serde_json::json;
use stack_build::{Built, CacheLocation, CacheOption, CacheOptions, Client, RequestedTarget};
use stack_oci::document::OCI_MANIFEST;
use tonic::Status;

use crate::Shared;
use crate::export::with_progress;
use crate::job::Job;
use crate::progress::internal_vertex;

/// Parses the cache options of a build.
pub fn read(given: Given) -> Result<CacheOptions, Status> {
    let option = |entry: CacheOptionsEntry| CacheOption { kind: entry.r#type, attributes: entry.attrs };
    let read = CacheOptions::read(given.imports.into_iter().map(option), given.exports.into_iter().map(option));
    read.map_err(Status::invalid_argument)
}

/// Exports all caches of a build and returns the response for the client.
pub async fn write(
    shared: &Shared,
    job: &Job,
    built: &Built,
    client: &dyn Client,
) -> Result<HashMap<String, String>, Status> {
    let mut response = HashMap::new();
    for (number, RequestedTarget { target, is_optional }) in job.options.caches.to.iter().enumerate() {
        let title = match &target.place {
            CacheLocation::Registry(_) => "exporting cache to registry",
            CacheLocation::Client { .. } => "exporting cache to client directory",
        };
        let vertex = internal_vertex(&format!("cache {number}"));
        let write = async { shared.builder.write_cache(built, client, target).await };
        match with_progress(job, title, &vertex, write).await {
            Ok((digest, size)) if matches!(target.place, CacheLocation::Client { .. }) => {
                let manifest = json!({ "mediaType": OCI_MANIFEST, "digest": digest, "size": size });
                response.insert("cache.manifest".to_owned(), manifest.to_string());
            }
            Ok(_) => {}
            Err(_) if *is_optional => {}
            Err(error) => return Err(Status::unknown(stack_faults::full_text(&error))),
        }
    }
    Ok(response)
}
