//! Tests the client against a scripted server, for responses that a real one rarely sends.

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::rejection::reason;
use super::*;

const BEGUN: &str = r#"<InitiateMultipartUploadResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><UploadId>1</UploadId></InitiateMultipartUploadResult>"#;
const COMPLETED: &str = "<CompleteMultipartUploadResult/>";

/// A bucket whose server sends these responses in order and then hangs. Also returns the lowercased request heads.
async fn scripted(script: Vec<(u16, &'static str)>) -> (Bucket, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    let heads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&heads);
    stack_spawn::spawn(async move {
        for (status, body) in script {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let head = head.to_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await.unwrap();
            seen.lock().unwrap().push(head);
            let head =
                format!("HTTP/1.1 {status} \r\netag: \"0\"\r\nconnection: close\r\ncontent-length: {}", body.len());
            stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    let address = Address { url: "s3://backups/shop".to_owned(), endpoint, region: None };
    let bucket = Bucket::new(&address, "key:secret").unwrap();
    (Bucket { first_backoff: Duration::ZERO, min_part_bytes: 4, ..bucket }, heads)
}

#[test]
fn addresses_name_a_bucket_and_a_prefix() {
    assert_eq!(parts("s3://backups/shop/db/").unwrap(), ("backups", "shop/db"));
    assert_eq!(parts("s3://backups").unwrap(), ("backups", ""));
    for wrong in ["s3://", "s3:///x", "https://backups", "/srv"] {
        assert!(parts(wrong).unwrap_err().to_string().contains("s3://BUCKET/PREFIX"));
    }
    let text = "<Error><Code>NoSuchBucket</Code><Message>The bucket does not exist</Message></Error>";
    assert_eq!(reason(text), " NoSuchBucket: The bucket does not exist");
    assert_eq!(reason("<html>"), "");
}

#[test]
fn one_part_size_fits_the_whole_upload() {
    for size in [0, 1, 8 << 30, 80_000 << 20, (80_000 << 20) + 1, 430 << 30, 5 << 40] {
        let part = part_bytes(size, MIN_PART_BYTES);
        assert!((5 << 20..=5 << 30).contains(&part) && size.div_ceil(part) <= MAX_PARTS, "{size}: {part}");
    }
}

#[tokio::test]
async fn an_upload_has_checksums_and_is_retried_after_temporary_errors() {
    let (bucket, heads) = scripted(vec![
        (200, BEGUN),
        (503, "<Error><Code>SlowDown</Code></Error>"),
        (400, "<Error><Code>RequestTimeout</Code></Error>"),
        (200, ""),
        (200, ""),
        (200, "<Error><Code>InternalError</Code></Error>"),
        // An empty completion response does not count as success.
        (200, " "),
        (200, COMPLETED),
    ])
    .await;
    bucket.write("rows", &mut &b"rowsabc"[..], 7).await.unwrap();
    let heads = heads.lock().unwrap();
    assert_eq!(heads.len(), 8);
    assert!(heads[0].starts_with("post") && heads[0].contains("content-length: 0\r\n"), "{}", heads[0]);
    // The MD5 of "abc" in RFC 1321.
    assert!(heads[4].contains(&"content-md5: kAFQmDzST7DWlj99KOF/cg==".to_lowercase()), "{}", heads[4]);
}

#[tokio::test]
async fn a_rejected_part_is_not_retried_and_aborts_the_upload() {
    let denied = (403, "<Error><Code>AccessDenied</Code></Error>");
    let (bucket, heads) = scripted(vec![(200, BEGUN), denied, (204, "")]).await;
    let error = bucket.write("rows", &mut &b"rowsabc"[..], 7).await.unwrap_err();
    assert!(error.is_access_denied(), "{error}");
    assert!(heads.lock().unwrap()[2].starts_with("delete"));
}

#[tokio::test]
async fn a_server_that_never_responds_is_an_error() {
    let (bucket, _heads) = scripted(Vec::new()).await;
    let bucket = Bucket { timeout: Duration::from_millis(20), ..bucket };
    let error = bucket.write("rows", &mut &b"a"[..], 1).await.unwrap_err();
    assert!(matches!(&error, BucketError::Transport { source, .. } if source.is_timeout()), "{error:?}");
}

#[tokio::test]
async fn interrupted_download_resumes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    let server = stack_spawn::spawn(async move {
        let mut head = String::new();
        for response in
            ["200 \r\netag: \"7\"\r\ncontent-length: 8\r\n\r\nrows", "206 \r\ncontent-length: 4\r\n\r\nmore"]
        {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            head.clear();
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).await.unwrap();
        }
        head
    });
    let bucket =
        Bucket::new(&Address { url: "s3://backups".to_owned(), endpoint, region: None }, "key:secret").unwrap();
    let content = Bucket { first_backoff: Duration::ZERO, ..bucket }.read("rows").await.unwrap();
    assert_eq!(futures::TryStreamExt::try_collect::<Vec<_>>(content).await.unwrap().concat(), b"rowsmore");
    let head = server.await.unwrap();
    assert!(head.contains("range: bytes=4-") && head.contains("if-match: \"7\""), "{head}");
}
