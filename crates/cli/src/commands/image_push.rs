//! `stack image push`: pushes a local image to the cluster, skipping layers that it already has.

use std::collections::BTreeMap;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::TryStreamExt as _;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use serde::Deserialize;
use stack_api::Client;
use stack_model::{Digest, ManifestSummary, Reference};
use tokio_util::io::ReaderStream;

use crate::commands::image::{archive, reopen, unnamed_file};
use crate::commands::transfers::Transfers;
use crate::failure::{ExitCode, Failure};
use crate::lookup::RETRY_INTERVAL;
use crate::output;
use crate::request::QUICK;

/// The sockets of container engines, in the order to try them.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/stack/docker.sock"];
/// Maximum size in bytes of a JSON document in an archive.
const DOCUMENT_LIMIT: u64 = 4 << 20;

/// The slowest replication that a push waits for.
const MIN_REPLICATION_BYTES_PER_SECOND: u64 = 1 << 20;
const MAX_REPLICATION_TIMEOUT: Duration = Duration::from_secs(600);

fn replication_timeout(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MIN_REPLICATION_BYTES_PER_SECOND).min(MAX_REPLICATION_TIMEOUT)
}

fn fail(message: impl Into<String>) -> Failure {
    Failure::new(ExitCode::Failed, message)
}

/// An image archive with random access to its files.
struct Layout {
    file: std::fs::File,
    /// Offset and length of each file.
    files: BTreeMap<String, (u64, u64)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    manifests: Vec<Listed>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Listed {
    #[serde(default)]
    media_type: Option<String>,
    digest: Digest,
}

impl Layout {
    fn read(mut file: std::fs::File) -> Result<Self, Failure> {
        let broken = |error: std::io::Error| fail(format!("cannot read the archive: {error}"));
        let mut files = BTreeMap::new();
        file.seek(SeekFrom::Start(0)).map_err(broken)?;
        let mut archive = tar::Archive::new(&file);
        for entry in archive.entries_with_seek().map_err(broken)? {
            let entry = entry.map_err(broken)?;
            let name = entry.path().map_err(broken)?.to_string_lossy().trim_start_matches("./").to_owned();
            files.insert(name, (entry.raw_file_position(), entry.size()));
        }
        if !files.contains_key("oci-layout") {
            return Err(fail("the archive has no OCI layout").with_hint(
                "`docker save` writes one since version 25; for other archives use: stack image load --input FILE",
            ));
        }
        Ok(Self { file, files })
    }

    fn document(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let Some((position, length)) = self.files.get(name).copied() else { return Ok(None) };
        if length > DOCUMENT_LIMIT {
            return Err(fail(format!("`{name}` in the archive is {length} bytes; the limit is {DOCUMENT_LIMIT}")));
        }
        let mut content = Vec::new();
        let mut file = &self.file;
        let read = file.seek(SeekFrom::Start(position)).and_then(|_| file.take(length).read_to_end(&mut content));
        read.map_err(|error| fail(format!("cannot read `{name}` in the archive: {error}")))?;
        Ok(Some(content))
    }

    fn blob(&self, digest: &Digest) -> Option<(u64, u64)> {
        self.files.get(&blob_name(digest)).copied()
    }
}

fn blob_name(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// The repository name of an image in the cluster's registry.
fn path_of(reference: &Reference) -> String {
    match reference.registry() {
        "docker.io" => reference.repository().trim_start_matches("library/").to_owned(),
        // Repository names in the distribution API cannot contain a colon.
        other => format!("{}/{}", other.replace(':', "_"), reference.repository()),
    }
}

/// Exports the image as an archive from a local container engine.
async fn save(name: &str) -> Result<std::fs::File, Failure> {
    let given = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty());
    let given = match given {
        None => None,
        Some(host) => match host.strip_prefix("unix://") {
            Some(path) => Some(PathBuf::from(path)),
            None => {
                return Err(fail(format!("`DOCKER_HOST` is {host}: only local sockets are supported"))
                    .with_hint(format!("docker save {name} | stack image push {name} --input -")));
            }
        },
    };
    let found = given.or_else(|| SOCKETS.iter().map(PathBuf::from).find(|path| path.exists()));
    let hint = format!("docker save {name} | stack image push {name} --input -");
    let socket = found.ok_or_else(|| fail("no container engine was found on this machine").with_hint(hint))?;
    let broken = |error: reqwest::Error| fail(format!("{}: {}", socket.display(), error.without_url()));
    let client = stack_api::client::local_client(&socket).map_err(Failure::from)?;
    let path = stack_api::routes::encode(name);
    let mut response = client.get(format!("http://localhost/images/{path}/get")).send().await.map_err(broken)?;
    if !response.status().is_success() {
        let status = response.status();
        let reason = response.json::<serde_json::Value>().await.ok();
        let reason = reason.as_ref().and_then(|body| body["message"].as_str()).unwrap_or("no reason given");
        let code = if status == StatusCode::NOT_FOUND { ExitCode::NotFound } else { ExitCode::Failed };
        return Err(Failure::new(code, format!("{}: {reason}", socket.display())));
    }
    let mut file = unnamed_file()?;
    while let Some(piece) = response.chunk().await.map_err(broken)? {
        file.write_all(&piece)?;
    }
    Ok(file)
}

/// Repeats an idempotent step across an election or the restart of a controller.
async fn retry<T, F: Future<Output = Result<T, Failure>>>(step: impl Fn() -> F) -> Result<T, Failure> {
    let mut deadline = None;
    loop {
        let result = step().await;
        let is_transient = result.as_ref().is_err_and(|failure| failure.code == ExitCode::Unreachable);
        if !is_transient || Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + QUICK) {
            return result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

struct Push<'a> {
    client: &'a Client,
    layout: &'a Layout,
    repository: String,
    transfers: Transfers,
}

impl Push<'_> {
    async fn ask(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: reqwest::Body,
    ) -> Result<reqwest::Response, Failure> {
        let response = self.client.registry(method, path, headers, body).await?;
        if response.status().is_success() || response.status() == StatusCode::NOT_FOUND {
            return Ok(response);
        }
        let status = response.status();
        let text = response.text().await.unwrap_or_default();
        let reason = serde_json::from_str::<serde_json::Value>(&text).ok();
        let reason =
            reason.as_ref().and_then(|body| body["errors"][0]["message"].as_str().or_else(|| body["message"].as_str()));
        let reason = reason.map_or_else(|| status.to_string(), str::to_owned);
        Err(if status == StatusCode::SERVICE_UNAVAILABLE {
            Failure::new(ExitCode::Unreachable, format!("the cluster's registry is unavailable: {reason}"))
                .with_hint("`stack status` shows whether the cluster has a leader")
        } else {
            fail(format!("the cluster rejected the image: {reason}"))
        })
    }

    /// Uploads a blob unless the cluster has it. Returns the number of bytes sent.
    async fn blob(&self, digest: &Digest) -> Result<u64, Failure> {
        let path = format!("/v2/{}/blobs/{digest}", self.repository);
        let found = self.ask(Method::HEAD, &path, HeaderMap::new(), "".into()).await?;
        if found.status().is_success() {
            return Ok(0);
        }
        let (position, length) =
            self.layout.blob(digest).ok_or_else(|| fail(format!("the archive lacks {}", blob_name(digest))))?;
        let start = format!("/v2/{}/blobs/uploads/", self.repository);
        let upload = self.ask(Method::POST, &start, HeaderMap::new(), "".into()).await?;
        let location = upload.headers().get(header::LOCATION).and_then(|location| location.to_str().ok());
        let location = location.ok_or_else(|| fail("the cluster returned no upload location for a layer"))?;
        let path = location.find("/v2/").map_or(location, |at| &location[at..]);
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut file = reopen(&self.layout.file)?;
        tokio::io::AsyncSeekExt::seek(&mut file, SeekFrom::Start(position)).await?;
        let blocks = ReaderStream::with_capacity(tokio::io::AsyncReadExt::take(file, length), 256 * 1024);
        let short: String = digest.hex().chars().take(12).collect();
        let transfers = std::sync::Arc::new(Transfers::default());
        let reported = std::sync::Arc::clone(&transfers);
        let blocks = blocks.inspect_ok(move |block| reported.add(&short, block.len(), length));
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        let path = format!("{path}{separator}digest={digest}");
        let done = self.ask(Method::PUT, &path, headers, reqwest::Body::wrap_stream(blocks)).await?;
        if done.status() != StatusCode::CREATED {
            return Err(fail(format!("the cluster responded with {} to a layer upload", done.status())));
        }
        self.transfers.set(&self.repository, length, length);
        Ok(length)
    }

    /// Uploads a manifest and everything it references. Returns `None` if the archive lacks any of it.
    async fn manifest(&self, listed: &Listed, tag: Option<&str>) -> Result<Option<u64>, Failure> {
        let Some(text) = self.layout.document(&blob_name(&listed.digest))? else { return Ok(None) };
        let summary = ManifestSummary::read(listed.media_type.as_deref(), &text)
            .map_err(|error| fail(format!("{} in the archive: {error}", listed.digest)))?;
        let mut sent = 0;
        for manifest in &summary.manifests {
            // Archives of multi-platform images often contain only one platform.
            let part = Listed { media_type: None, digest: manifest.clone() };
            match Box::pin(self.manifest(&part, None)).await? {
                Some(bytes) => sent += bytes,
                None => return Ok(None),
            }
        }
        if summary.blobs.keys().any(|blob| self.layout.blob(blob).is_none()) {
            return Ok(None);
        }
        for blob in summary.blobs.keys() {
            sent += retry(|| self.blob(blob)).await?;
        }
        let mut headers = HeaderMap::new();
        if let Ok(kind) = HeaderValue::from_str(&summary.media_type) {
            headers.insert(header::CONTENT_TYPE, kind);
        }
        let target = tag.map_or_else(|| listed.digest.to_string(), str::to_owned);
        let deadline = Instant::now() + replication_timeout(summary.blobs.values().sum());
        let mut is_replicated = self.put_manifest(&target, &headers, &text).await?;
        while !is_replicated && Instant::now() < deadline {
            output::progress("waiting for a copy on another host");
            // By digest, because another client may have moved the tag meanwhile.
            is_replicated = self.put_manifest(listed.digest.as_str(), &headers, &text).await?;
        }
        if !is_replicated {
            output::warning("too few hosts have a copy of the upload so far: it is unavailable if its host fails now");
            output::hint("replication continues in the background; `stack doctor` reports full disks");
        }
        Ok(Some(sent))
    }

    /// Returns whether enough hosts have a copy. The cluster waits a while for that before it responds.
    async fn put_manifest(&self, target: &str, headers: &HeaderMap, text: &[u8]) -> Result<bool, Failure> {
        let path = format!("/v2/{}/manifests/{target}", self.repository);
        let response = retry(|| self.ask(Method::PUT, &path, headers.clone(), text.to_vec().into())).await?;
        match response.status() {
            StatusCode::CREATED => Ok(!response.headers().contains_key(header::WARNING)),
            status => Err(fail(format!("the cluster responded with {status} to the manifest upload"))),
        }
    }

    /// Returns the images of an index whose content is fully present in the archive.
    fn whole_parts(&self, index: &Index) -> Result<Vec<Listed>, Failure> {
        let mut whole = Vec::new();
        for listed in &index.manifests {
            let Some(text) = self.layout.document(&blob_name(&listed.digest))? else { continue };
            let Ok(summary) = ManifestSummary::read(listed.media_type.as_deref(), &text) else { continue };
            if summary.manifests.is_empty() {
                if !summary.blobs.is_empty() && summary.blobs.keys().all(|blob| self.layout.blob(blob).is_some()) {
                    whole.push(Listed { media_type: listed.media_type.clone(), digest: listed.digest.clone() });
                }
            } else if let Ok(inner) = serde_json::from_slice::<Index>(&text) {
                whole.extend(self.whole_parts(&inner)?);
            }
        }
        Ok(whole)
    }
}

/// Pushes the files of a relative mount as an untagged image and returns its manifest. `layer` contains only the layer.
pub(super) async fn push_packed(
    client: &Client,
    repository: &str,
    mut layer: std::fs::File,
    image: &stack_shipping::PackedImage,
) -> Result<Digest, Failure> {
    let mut files = BTreeMap::from([(blob_name(&image.layer), (0, layer.seek(SeekFrom::End(0))?))]);
    for document in [&image.config, &image.manifest] {
        files.insert(blob_name(&Digest::of(document)), (layer.stream_position()?, document.len() as u64));
        layer.write_all(document)?;
    }
    let layout = Layout { file: layer, files };
    let push = Push { client, layout: &layout, repository: repository.to_owned(), transfers: Transfers::default() };
    let listed = Listed { media_type: None, digest: Digest::of(&image.manifest) };
    push.manifest(&listed, None).await?.ok_or_else(|| fail("the archive lacks parts of the image"))?;
    Ok(listed.digest)
}

/// After a pull, removes the tag from any different image that the cluster stores under the same name, because deploys
/// would prefer that image over the pulled one.
pub(super) async fn untag_superseded(client: &Client, name: &str, pulled: &Digest) -> Result<(), Failure> {
    let Some(reference) = name.parse::<Reference>().ok().filter(|name| name.digest().is_none()) else { return Ok(()) };
    let (path, tag) = (path_of(&reference), reference.tag().unwrap_or("latest"));
    let kept = match client
        .invoke::<Vec<stack_api::views::ClusterImageView>>(stack_api::routes::IMAGES, &[], crate::request::SLOW)
        .await
    {
        // The first release has no built-in registry.
        Err(stack_api::ClientError::Refused(body)) if body.code == stack_api::ErrorCode::NotFound => return Ok(()),
        kept => kept?,
    };
    let Some(old) = kept.iter().find(|image| image.reference == format!("{path}:{tag}") && image.digest != *pulled)
    else {
        return Ok(());
    };
    let url = format!("/v2/{path}/manifests/{tag}");
    let status = client.registry(Method::DELETE, &url, HeaderMap::new(), "".into()).await?.status();
    if !status.is_success() {
        return Err(fail(format!("deploys still use the cluster's own {name}: removing its tag failed with {status}")));
    }
    output::note(&format!(
        "{name} now resolves through its registry; the tag was removed from image {} in the cluster's store",
        old.digest
    ));
    Ok(())
}

/// Pushes an image under a name.
pub async fn push(client: &Client, name: &str, input: Option<&Path>) -> Result<ExitCode, Failure> {
    let reference: Reference = name.parse().map_err(|error| Failure::new(ExitCode::Usage, format!("{error}")))?;
    if reference.digest().is_some() {
        return Err(Failure::new(ExitCode::Usage, format!("`{name}` has a digest; push a name with a tag")));
    }
    let tag = reference.tag().unwrap_or("latest");
    let file = match input {
        Some(path) => archive(path)?,
        None => save(name).await?,
    };
    let layout = Layout::read(file)?;
    let text = layout.document("index.json")?.ok_or_else(|| fail("the archive lacks `index.json`"))?;
    let index: Index =
        serde_json::from_slice(&text).map_err(|error| fail(format!("invalid `index.json` in the archive: {error}")))?;
    let push = Push { client, layout: &layout, repository: path_of(&reference), transfers: Transfers::default() };
    let [listed] = index.manifests.as_slice() else {
        return Err(fail(format!("the archive has {} images; push them one by one", index.manifests.len())));
    };
    let mut sent = push.manifest(listed, Some(tag)).await?;
    if sent.is_none() {
        // The archive contains only some platforms of a multi-platform image.
        sent = match push.whole_parts(&index)?.as_slice() {
            [one] => push.manifest(one, Some(tag)).await?,
            _ => None,
        };
    }
    let sent = sent.ok_or_else(|| fail("the archive lacks parts of the image"))?;
    output::progress(&format!("{} sent", output::bytes(sent)));
    output::data(&reference.familiar());
    Ok(ExitCode::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_have_the_same_names_at_the_registry() {
        for (name, path) in [
            ("app", "app"),
            ("app:1", "app"),
            ("team/app:1", "team/app"),
            ("docker.io/library/app", "app"),
            ("registry.example:5000/team/app:1", "registry.example_5000/team/app"),
        ] {
            assert_eq!(path_of(&name.parse().expect("a name")), path);
        }
    }
}
