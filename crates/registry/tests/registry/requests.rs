//! Headers, ranges, lists and errors.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use reqwest::Method;
use serde_json::json;
use stack_oci::Digest;
use stack_registry::Settings;

use crate::support::{OCI_INDEX, OCI_MANIFEST, TestRegistry, header, image, refusal};

#[tokio::test]
async fn ranges_work_for_local_and_remote_blobs() {
    let served = TestRegistry::start(Settings::default()).await;
    let (manifest, _) = served.put_image("app", "1", "0123456789").await;
    let layer: Digest = manifest["layers"][0]["digest"].as_str().unwrap().parse().unwrap();
    let path = format!("/v2/app/blobs/{layer}");
    for place in ["here", "elsewhere"] {
        if place == "elsewhere" {
            // The cluster moved it, and this host freed it.
            served.catalogue.elsewhere.lock().unwrap().insert(layer.clone(), Bytes::from_static(b"0123456789"));
            let pins: Vec<_> = served.store.pins().unwrap().into_keys().collect();
            served.store.unpin(&pins).unwrap();
            served.store.collect().await.unwrap();
            assert_eq!(served.store.blob_bytes(&layer), None);
        }
        for (range, status, content, expected) in [
            ("bytes=2-4", 206, "234", "bytes 2-4/10"),
            ("bytes=7-", 206, "789", "bytes 7-9/10"),
            ("bytes=-2", 206, "89", "bytes 8-9/10"),
            ("bytes=10-", 416, "", "bytes */10"),
        ] {
            let response = served.request(Method::GET, &path).header("range", range).send().await.unwrap();
            assert_eq!(
                (response.status().as_u16(), header(&response, "content-range").as_str()),
                (status, expected),
                "{place}"
            );
            assert_eq!(response.text().await.unwrap(), content, "{place}, {range}");
        }
        let response = served.get(&path).await;
        assert_eq!(
            (header(&response, "content-length").as_str(), header(&response, "accept-ranges").as_str()),
            ("10", "bytes")
        );
        let tag = header(&response, "etag");
        assert_eq!(response.text().await.unwrap(), "0123456789", "{place}");
        let response = served.request(Method::GET, &path).header("if-none-match", &tag).send().await.unwrap();
        assert_eq!(response.status(), 304);
        let request = served.request(Method::GET, &path).header("range", "bytes=1-2");
        assert_eq!(request.header("if-range", "\"other\"").send().await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn manifest_from_another_host_is_verified() {
    let served = TestRegistry::start(Settings::default()).await;
    let (manifest, digest) = served.put_image("app", "1", "a layer").await;
    let pins: Vec<_> = served.store.pins().unwrap().into_keys().collect();
    served.store.unpin(&pins).unwrap();
    served.store.collect().await.unwrap();
    let put = |content: String| served.catalogue.elsewhere.lock().unwrap().insert(digest.clone(), content.into());
    let (status, ..) = refusal(served.get("/v2/app/manifests/1").await).await;
    assert_eq!(status, 503);
    put("other".to_owned());
    let (status, _, reason) = refusal(served.get("/v2/app/manifests/1").await).await;
    assert_eq!(status, 503);
    assert!(reason.contains("wrong digest"), "{reason}");
    put(manifest.to_string());
    let response = served.get("/v2/app/manifests/1").await;
    let tag = header(&response, "etag");
    assert_eq!(response.text().await.unwrap(), manifest.to_string());
    let request = served.request(Method::GET, "/v2/app/manifests/1").header("if-none-match", tag);
    assert_eq!(request.send().await.unwrap().status(), 304);
}

#[tokio::test]
async fn repositories_are_paginated() {
    let served = TestRegistry::start(Settings::default()).await;
    for repository in ["c", "a/b", "b"] {
        served.put_image(repository, "1", "a layer").await;
    }
    assert_eq!(served.json("/v2/_catalog").await, json!({ "repositories": ["a/b", "b", "c"] }));
    let response = served.get("/v2/_catalog?n=1").await;
    assert_eq!(header(&response, "link"), r#"</v2/_catalog?n=1&last=a%2Fb>; rel="next""#);
    assert_eq!(served.json("/v2/_catalog?n=1&last=a%2Fb").await, json!({ "repositories": ["b"] }));
}

#[tokio::test]
async fn manifests_with_missing_content_are_rejected() {
    let served = TestRegistry::start(Settings::default()).await;
    let config = served.put_blob("app", "{}").await;
    let missing = Digest::of(b"missing");
    let index = |digest: &Digest| {
        json!({ "schemaVersion": 2, "mediaType": OCI_INDEX,
            "manifests": [{ "mediaType": OCI_MANIFEST, "digest": digest, "size": 5 }] })
    };
    let mut deep = String::new();
    deep.extend(std::iter::repeat_n('[', 100_000));
    for (manifest, code, reason) in [
        (image((&missing, 7), &[]), "MANIFEST_BLOB_UNKNOWN", missing.as_str()),
        (image((&config, 2), &[(&missing, 7)]), "MANIFEST_BLOB_UNKNOWN", missing.as_str()),
        (index(&missing), "MANIFEST_BLOB_UNKNOWN", missing.as_str()),
        (image((&config, 3), &[]), "MANIFEST_INVALID", "as 3 bytes, but the blob is 2"),
        (json!({ "schemaVersion": 1 }), "MANIFEST_INVALID", "schema 1"),
        (json!(deep), "MANIFEST_INVALID", "not a valid manifest"),
    ] {
        let (status, found, text) = refusal(served.put_manifest("app", "1", &manifest).await).await;
        assert_eq!((status, found.as_str()), (400, code), "{text}");
        assert!(text.contains(reason), "{text}");
    }
    let (status, code, _) =
        refusal(served.put_manifest("app", missing.as_str(), &image((&config, 2), &[])).await).await;
    assert_eq!((status, code.as_str()), (400, "DIGEST_INVALID"));
    assert_eq!(served.get("/v2/app/manifests/1").await.status(), 404);
}

#[tokio::test]
async fn manifest_size_limit_is_4_mib() {
    let served = TestRegistry::start(Settings::default()).await;
    let config = served.put_blob("app", "{}").await;
    let mut manifest = image((&config, 2), &[]);
    manifest["annotations"] = json!({ "a": "" });
    let rest = (4 << 20) - manifest.to_string().len();
    manifest["annotations"]["a"] = "x".repeat(rest).into();
    assert_eq!(served.put_manifest("app", "1", &manifest).await.status(), 201);
    assert_eq!(served.get("/v2/app/manifests/1").await.bytes().await.unwrap().len(), 4 << 20);
    manifest["annotations"]["a"] = "x".repeat(rest + 1).into();
    let (status, code, _) = refusal(served.put_manifest("app", "1", &manifest).await).await;
    assert_eq!((status, code.as_str()), (413, "MANIFEST_INVALID"));
}

#[tokio::test]
async fn invalid_requests_get_the_specified_error_codes() {
    let served = TestRegistry::start(Settings::default()).await;
    let sha512 = format!("sha512:{}", "0".repeat(128));
    for (method, path, status, code) in [
        (Method::GET, "/v2/A/tags/list", 400, "NAME_INVALID"),
        (Method::GET, "/v2/a/tags/list", 404, "NAME_UNKNOWN"),
        (Method::GET, "/v2/a/tags/list?n=x", 400, "PAGINATION_NUMBER_INVALID"),
        (Method::GET, "/v2/a/%FF/tags/list", 400, "NAME_INVALID"),
        (Method::GET, "/v2/a/manifests/1", 404, "MANIFEST_UNKNOWN"),
        (Method::DELETE, "/v2/a/manifests/1", 404, "MANIFEST_UNKNOWN"),
        (Method::GET, &format!("/v2/a/blobs/{sha512}"), 400, "DIGEST_INVALID"),
        (Method::GET, &format!("/v2/a/blobs/{}", Digest::of(b"")), 404, "BLOB_UNKNOWN"),
        (Method::PATCH, "/v2/a/blobs/uploads/0", 404, "BLOB_UPLOAD_UNKNOWN"),
        (Method::GET, "/v2/a/blobs/uploads/..%2F..%2Fimages.redb", 404, "UNSUPPORTED"),
        (Method::PUT, "/v2/a/blobs/uploads/0", 400, "DIGEST_INVALID"),
        (Method::POST, "/v2/a/tags/list", 405, "UNSUPPORTED"),
        (Method::GET, "/v2/a", 404, "UNSUPPORTED"),
        (Method::GET, "/", 404, "UNSUPPORTED"),
    ] {
        let (found, text, message) = refusal(served.request(method, path).send().await.unwrap()).await;
        assert_eq!((found, text.as_str()), (status, code), "{path}: {message}");
    }
    served.catalogue.is_silent.store(true, Ordering::Relaxed);
    let response = served.get("/v2/a/tags/list").await;
    assert_eq!((response.status().as_u16(), header(&response, "retry-after").as_str()), (503, "10"));
}
