//! A mock bucket on loopback that behaves as the documentation of different providers describes.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures::TryStreamExt as _;
use reqwest::Url;
use stack_backup::{Address, Bucket, Place, PlaceError};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

const AMAZON: &str = " xmlns='http://s3.amazonaws.com/doc/2006-03-01/'";
const GOOGLE: &str = " xmlns='http://doc.s3.amazonaws.com/2006-03-01'";
const SERIES: (&str, &str) = ("rows-", ".tar.zst");
/// Small, so that listings have several pages.
const PAGE: usize = 2;

type Query = BTreeMap<String, String>;

struct Response {
    status: u16,
    header: String,
    body: String,
}

fn ok(body: String) -> Response {
    Response { status: 200, header: "etag: \"0\"".to_owned(), body }
}

fn error(status: u16, code: &str, message: &str) -> Response {
    Response { status, ..ok(format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>")) }
}

/// Returns the endpoint.
async fn serve(respond: impl Fn(&str, &Url) -> Response + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let base: Url = endpoint.parse().unwrap();
    stack_spawn::spawn(async move {
        loop {
            let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await.unwrap();
            let words: Vec<&str> = head.split(' ').collect();
            let Response { status, header, body } = respond(words[0], &base.join(words[1]).unwrap());
            let head = format!("HTTP/1.1 {status} \r\n{header}\r\nconnection: close\r\ncontent-length: {}", body.len());
            stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
        }
    });
    endpoint
}

fn place(endpoint: String) -> Place {
    let address = Address { url: "s3://backups/shop".to_owned(), endpoint: Some(endpoint), region: None };
    Place::Bucket(Box::new(Bucket::new(&address, "key:secret").unwrap()))
}

fn name(day: u32) -> String {
    format!("rows-202612{day:02}T030000Z.tar.zst")
}

#[derive(Default, Clone, Copy, PartialEq)]
enum Versions {
    /// The server does not implement them.
    #[default]
    Missing,
    Deletable,
    /// Object Lock, or a key without the permission.
    Locked,
    Unlistable,
    /// A `DELETE` succeeds, and ignores its version.
    Ignored,
}

struct Version {
    key: String,
    id: usize,
    is_marker: bool,
}

#[derive(Default)]
struct Mock {
    namespace: &'static str,
    versions: Versions,
    /// Oldest first. Google has no markers, so there they are never listed.
    stored: Vec<Version>,
    next_id: usize,
}

impl Mock {
    async fn start(namespace: &'static str, versions: Versions, days: u32) -> (Place, Arc<Mutex<Self>>) {
        let mock = Arc::new(Mutex::new(Self { namespace, versions, ..Self::default() }));
        (1..=days).for_each(|day| mock.lock().unwrap().add(&format!("shop/{}", name(day)), false));
        let served = Arc::clone(&mock);
        (place(serve(move |method, url| served.lock().unwrap().respond(method, url)).await), mock)
    }

    fn add(&mut self, key: &str, is_marker: bool) {
        self.next_id += 1;
        self.stored.push(Version { key: key.to_owned(), id: self.next_id, is_marker });
    }

    /// The names that use space.
    fn billed(&self) -> Vec<String> {
        let data = self.stored.iter().filter(|version| !version.is_marker);
        data.map(|version| version.key.replace("shop/", "")).collect()
    }

    fn respond(&mut self, method: &str, url: &Url) -> Response {
        let (query, key) = (url.query_pairs().into_owned().collect::<Query>(), url.path().replace("/backups/", ""));
        match method {
            "GET" if query.contains_key("versions") => self.list_versions(&query),
            "GET" if key.is_empty() => self.list(&query),
            "GET" => ok("rows".to_owned()),
            "DELETE" => self.delete(&key, &query),
            "POST" if query.contains_key("uploads") => {
                ok(self.document("InitiateMultipartUploadResult", "<UploadId>1</UploadId>"))
            }
            "PUT" if query.contains_key("uploadId") => ok(String::new()),
            _ => {
                self.add(&key, false);
                ok(self.document("CompleteMultipartUploadResult", ""))
            }
        }
    }

    fn document(&self, root: &str, content: &str) -> String {
        format!("<?xml version='1.0' encoding='UTF-8'?><{root}{}>{content}</{root}>", self.namespace)
    }

    /// `position` names the parameter and the element of the offset.
    fn page(&self, root: &str, entries: &[String], query: &Query, position: (&str, &str)) -> Response {
        let start = query.get(position.0).map_or(0, |start| start.parse().unwrap());
        let (end, element) = (entries.len().min(start + PAGE), position.1);
        let head = format!("<IsTruncated>{}</IsTruncated><{element}>{end}</{element}>", end < entries.len());
        ok(self.document(root, &format!("{head}<EncodingType>url</EncodingType>{}", entries[start..end].concat())))
    }

    fn list(&self, query: &Query) -> Response {
        let latest: BTreeMap<_, _> = self.stored.iter().map(|version| (&version.key, version.is_marker)).collect();
        let visible = latest.iter().filter(|(key, is_marker)| !**is_marker && key.starts_with(&query["prefix"]));
        let entry = |key: &str| format!("<Contents><Key>{}</Key><Size>4</Size></Contents>", key.replace('/', "%2F"));
        let entries: Vec<String> = visible.map(|(key, _)| entry(key)).collect();
        self.page("ListBucketResult", &entries, query, ("continuation-token", "NextContinuationToken"))
    }

    fn list_versions(&self, query: &Query) -> Response {
        let (root, id, position) = match (self.versions, self.namespace) {
            (Versions::Missing, _) => return error(501, "NotImplemented", "ListObjectVersions not implemented"),
            (Versions::Unlistable, _) => return error(403, "AccessDenied", "Access Denied"),
            (_, GOOGLE) => ("ListBucketResult", "Generation", ("generation-marker", "NextGenerationMarker")),
            _ => ("ListVersionsResult", "VersionId", ("version-id-marker", "NextVersionIdMarker")),
        };
        let listed = self.stored.iter().filter(|version| !version.is_marker || self.namespace != GOOGLE);
        let entry = |version: &Version| {
            let element = if version.is_marker { "DeleteMarker" } else { "Version" };
            format!("<{element}><Key>{}</Key><{id}>{}</{id}></{element}>", version.key, version.id)
        };
        self.page(root, &listed.map(entry).collect::<Vec<_>>(), query, position)
    }

    fn delete(&mut self, key: &str, query: &Query) -> Response {
        let is_google = self.namespace == GOOGLE;
        match (self.versions, query.get(if is_google { "generation" } else { "versionId" })) {
            (Versions::Missing, _) => self.stored.retain(|version| version.key != key),
            (Versions::Deletable, Some(id)) => self.stored.retain(|version| version.id.to_string() != *id),
            (Versions::Locked, Some(_)) => return error(400, "InvalidRequest", "Object is WORM protected"),
            _ => {
                self.add(key, true);
                return Response { header: format!("x-amz-delete-marker: {}", !is_google), ..ok(String::new()) };
            }
        }
        ok(String::new())
    }
}

#[tokio::test]
async fn responses_are_read_in_any_namespace() {
    for namespace in [AMAZON, GOOGLE, ""] {
        let (place, mock) = Mock::start(namespace, Versions::Missing, 4).await;
        place.check().await.unwrap();
        // Large enough for a multipart upload.
        place.write(&name(5), &mut vec![0; 9 << 20].as_slice(), None).await.unwrap();
        assert_eq!(place.list("rows-").await.unwrap(), [1, 2, 3, 4, 5].map(|day| (name(day), 4)));
        assert_eq!(place.remove_old(SERIES, &name(31), 2).await.unwrap().removed, [1, 2, 3].map(name));
        assert_eq!(mock.lock().unwrap().billed(), [4, 5].map(name));
    }
}

#[tokio::test]
async fn old_backups_free_their_space_in_a_bucket_with_versions() {
    for namespace in [AMAZON, GOOGLE] {
        let (place, mock) = Mock::start(namespace, Versions::Deletable, 5).await;
        // An earlier release has only hidden the first one. Another client has deleted a recent one, and another file.
        for (key, is_marker) in
            [(name(1), true), (name(4), true), ("rows-notes".to_owned(), false), ("rows-notes".to_owned(), true)]
        {
            mock.lock().unwrap().add(&format!("shop/{key}"), is_marker);
        }
        assert_eq!(place.remove_old(SERIES, &name(31), 4).await.unwrap().removed, [""; 0], "hidden ones may be needed");
        let pruned = place.remove_old(SERIES, &name(31), 2).await.unwrap();
        let mock = mock.lock().unwrap();
        assert_eq!(mock.billed(), [name(3), name(4), name(5), "rows-notes".to_owned()]);
        assert_eq!((pruned.removed, pruned.hidden), (vec![name(1), name(2)], Vec::new()));
        assert!(namespace == GOOGLE || mock.stored.len() == 6, "their markers are gone, too");
    }
}

#[tokio::test]
async fn a_backup_whose_version_stays_is_not_reported_as_removed() {
    for (versions, reason) in
        [(Versions::Locked, "WORM"), (Versions::Unlistable, "AccessDenied"), (Versions::Ignored, "still lists")]
    {
        let (place, mock) = Mock::start(AMAZON, versions, 3).await;
        let pruned = place.remove_old(SERIES, &name(31), 2).await.unwrap();
        assert_eq!(pruned.removed, [""; 0]);
        assert!(
            matches!(&pruned.hidden[..], [(hidden, why)] if *hidden == name(1) && why.contains(reason)),
            "{pruned:?}"
        );
        assert!(!place.has(&name(1)).await.unwrap());
        assert_eq!(place.remove_old(SERIES, &name(31), 2).await.unwrap().hidden, [], "it is reported once");
        // The lock has ended, or the key has got the permission.
        mock.lock().unwrap().versions = Versions::Deletable;
        assert_eq!(place.remove_old(SERIES, &name(31), 2).await.unwrap().removed, [name(1)]);
        assert_eq!(mock.lock().unwrap().billed(), [2, 3].map(name));
    }
}

#[tokio::test]
async fn a_redirect_that_changes_the_method_fails_the_check() {
    let mock = Mutex::new(Mock { namespace: AMAZON, ..Mock::default() });
    let target = serve(move |method, url| mock.lock().unwrap().respond(method, url)).await;
    for status in [301, 302, 307, 308] {
        let to = target.clone();
        let redirect = move |_: &str, url: &Url| {
            let header = format!("location: {to}{}?{}", url.path(), url.query().unwrap());
            Response { status, header, body: String::new() }
        };
        let place = place(serve(redirect).await);
        if status < 307 {
            let message = place.check().await.unwrap_err().to_string();
            assert!(message.contains(&format!("to {target}: set `endpoint`")), "{message}");
        } else {
            place.check().await.unwrap();
            place.write(&name(1), &mut vec![0; 9 << 20].as_slice(), None).await.unwrap();
        }
        let content: Vec<_> = place.read(&name(1)).await.unwrap().try_collect().await.unwrap();
        assert_eq!(content.concat(), b"rows", "a download follows any redirect");
    }
}

#[tokio::test]
async fn a_wrong_clock_is_not_taken_for_a_write_only_key() {
    let (now, hours) = (SystemTime::now(), Duration::from_secs(2 * 3600));
    for (message, server_time, expected) in [
        ("Access Denied", now, None),
        ("Request is not valid yet", now, Some("the clock of this host differs from")),
        ("Request is not yet valid", now - hours, Some("minutes ahead of")),
        ("Request has expired", now + hours, Some("minutes behind")),
        ("", now - hours, Some("minutes ahead of")),
    ] {
        let header = format!("date: {}", httpdate::fmt_http_date(server_time));
        let place =
            place(serve(move |_, _| Response { header: header.clone(), ..error(403, "AccessDenied", message) }).await);
        match (place.check().await, expected) {
            (Ok(()), None) => {}
            (Err(error), Some(expected)) => assert!(error.to_string().contains(expected), "{error}"),
            (result, _) => panic!("{message}: {result:?}"),
        }
        let Err(PlaceError::Bucket(error)) = place.remove_old(SERIES, &name(31), 1).await else { panic!("{message}") };
        assert_eq!(error.is_access_denied(), expected.is_none(), "{error}");
    }
}
