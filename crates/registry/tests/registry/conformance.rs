//! The four groups of conformance tests from the distribution specification 1.1.

use reqwest::Method;
use serde_json::{Value, json};
use stack_oci::Digest;
use stack_registry::Settings;

use crate::support::{OCI_INDEX, OCI_MANIFEST, TestRegistry, digests, header, image, refusal};

#[tokio::test]
async fn pull() {
    let served = TestRegistry::start(Settings::default()).await;
    let (manifest, digest) = served.put_image("team/app", "1", "a layer").await;
    let config = manifest["config"]["digest"].as_str().unwrap();
    let missing = Digest::of(b"missing");
    for method in [Method::HEAD, Method::GET] {
        for (path, status, content) in [
            (format!("blobs/{missing}"), 404, None),
            (format!("blobs/{config}"), 200, Some(config)),
            ("manifests/none".to_owned(), 404, None),
            (format!("manifests/{missing}"), 404, None),
            (format!("manifests/{digest}"), 200, Some(digest.as_str())),
            ("manifests/1".to_owned(), 200, Some(digest.as_str())),
        ] {
            let request = served.request(method.clone(), &format!("/v2/team/app/{path}"));
            let response = request.header("accept", OCI_MANIFEST).send().await.unwrap();
            assert_eq!(response.status(), status, "{method} {path}");
            let Some(content) = content else { continue };
            assert_eq!(header(&response, "docker-content-digest"), content);
            let length: usize = header(&response, "content-length").parse().unwrap();
            let is_manifest = path.starts_with("manifests");
            let kind = if is_manifest { OCI_MANIFEST } else { "application/octet-stream" };
            assert_eq!(header(&response, "content-type"), kind);
            let body = response.bytes().await.unwrap();
            if method == Method::GET {
                assert_eq!((body.len(), Digest::of(&body).as_str()), (length, content));
            } else {
                assert!(length > 0 && body.is_empty());
            }
        }
    }
    let request = served.request(Method::PUT, "/v2/team/app/manifests/sha256:totallywrong").body("blablabla");
    let (status, code, _) = refusal(request.send().await.unwrap()).await;
    assert_eq!((status, code.as_str()), (400, "DIGEST_INVALID"));
}

#[tokio::test]
async fn push() {
    let served = TestRegistry::start(Settings::default()).await;
    let send = async |method, path: &str, headers: &[(&'static str, String)], body: &str| {
        let mut request = served.request(method, path).header("content-type", "application/octet-stream");
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        request.body(body.to_owned()).send().await.unwrap()
    };
    let (first, second) = ("first half, ", "second half");
    let whole = format!("{first}{second}");
    let digest = Digest::of(whole.as_bytes());

    // Streamed.
    let location = served.upload("app").await;
    let response = send(Method::PATCH, &location, &[], &whole).await;
    assert_eq!((response.status().as_u16(), header(&response, "range")), (202, format!("0-{}", whole.len() - 1)));
    let response = send(Method::PUT, &format!("{}?digest={digest}", header(&response, "location")), &[], "").await;
    assert_eq!(response.status(), 201);
    assert_eq!(served.get(&header(&response, "location")).await.text().await.unwrap(), whole);

    // Monolithic, in one request and in two.
    let config = Digest::of(b"{}");
    assert_eq!(served.get(&format!("/v2/app/blobs/{config}")).await.status(), 404);
    let response = send(Method::POST, &format!("/v2/app/blobs/uploads/?digest={config}"), &[], "{}").await;
    assert_eq!((response.status().as_u16(), header(&response, "location")), (201, format!("/v2/app/blobs/{config}")));
    assert_eq!(served.get(&format!("/v2/app/blobs/{config}")).await.text().await.unwrap(), "{}");
    let location = served.upload("app").await;
    let response = send(Method::PUT, &format!("{location}?digest={config}"), &[], "{}").await;
    assert_eq!(response.status(), 201);

    // In chunks.
    let ranges = [format!("0-{}", first.len() - 1), format!("{}-{}", first.len(), whole.len() - 1)]
        .map(|range| ("content-range", range));
    let location = served.upload("app").await;
    let response = send(Method::PATCH, &location, &ranges[1..], second).await;
    assert_eq!((response.status().as_u16(), header(&response, "location")), (416, location.clone()));
    let response = send(Method::PATCH, &location, &ranges[..1], first).await;
    assert_eq!((response.status().as_u16(), header(&response, "range")), (202, ranges[0].1.clone()));
    let response = served.get(&location).await;
    assert_eq!((response.status().as_u16(), header(&response, "range")), (204, ranges[0].1.clone()));
    let response = send(Method::PUT, &format!("{location}?digest={digest}"), &ranges[1..], second).await;
    assert_eq!(response.status(), 201);
    assert_eq!(served.get(&location).await.status(), 404);

    // Manifests.
    assert_eq!(served.get("/v2/app/manifests/none").await.status(), 404);
    let manifest = image((&config, 2), &[(&digest, whole.len())]);
    for tag in ["test0", "test1", "test2", "test3"] {
        let response = served.put_manifest("app", tag, &manifest).await;
        assert_eq!(response.status(), 201);
        assert_eq!(served.get(&header(&response, "location")).await.text().await.unwrap(), manifest.to_string());
    }
    // Without layers.
    assert_eq!(served.put_manifest("app", "empty", &image((&config, 2), &[])).await.status(), 201);
}

#[tokio::test]
async fn cross_repository_mounts() {
    let served = TestRegistry::start(Settings::default()).await;
    let digest = served.put_blob("one", "content").await;
    for from in ["&from=one", ""] {
        let path = format!("/v2/two/blobs/uploads/?mount={digest}{from}");
        let response = served.request(Method::POST, &path).send().await.unwrap();
        assert_eq!(
            (response.status().as_u16(), header(&response, "location")),
            (201, format!("/v2/two/blobs/{digest}"))
        );
        assert_eq!(served.get(&header(&response, "location")).await.text().await.unwrap(), "content");
    }
    let path = format!("/v2/two/blobs/uploads/?mount={}&from=one", Digest::of(b"missing"));
    let response = served.request(Method::POST, &path).send().await.unwrap();
    assert_eq!(response.status(), 202);
    assert!(header(&response, "location").starts_with("/v2/two/blobs/uploads/"));
}

/// A manifest that refers to a subject.
fn about(subject: &Value, config: &Digest, kind: Option<&str>, config_kind: &str, note: &str) -> Value {
    let mut manifest = image((config, 2), &[]);
    manifest["config"]["mediaType"] = config_kind.into();
    let text = subject.to_string();
    manifest["subject"] =
        json!({ "mediaType": OCI_MANIFEST, "digest": Digest::of(text.as_bytes()), "size": text.len() });
    manifest["annotations"] = json!({ "note": note });
    if let Some(kind) = kind {
        manifest["artifactType"] = kind.into();
    }
    manifest
}

#[tokio::test]
async fn content_discovery() {
    let served = TestRegistry::start(Settings::default()).await;
    for tag in ["test0", "test1", "test2", "test3"] {
        served.put_image("app", tag, "a layer").await;
    }
    let tags = async |query: &str| served.json(&format!("/v2/app/tags/list{query}")).await["tags"].clone();
    assert_eq!(tags("").await, json!(["test0", "test1", "test2", "test3"]));
    assert_eq!(tags("?n=2").await, json!(["test0", "test1"]));
    assert_eq!(tags("?n=2&last=test1").await, json!(["test2", "test3"]));
    assert_eq!(tags("?n=0").await, json!([]));
    let response = served.get("/v2/app/tags/list?n=3").await;
    assert_eq!(header(&response, "link"), r#"</v2/app/tags/list?n=3&last=test2>; rel="next""#);
    assert!(!served.get("/v2/app/tags/list?n=4").await.headers().contains_key("link"));

    let config = served.put_blob("app", "{}").await;
    // Push referrers both before and after their subject.
    let subject = image((&config, 2), &[(&config, 2)]);
    let missing = image((&config, 2), &[(&config, 2), (&config, 2)]);
    let (a, b, empty) = ("application/vnd.a", "application/vnd.b", "application/vnd.oci.empty.v1+json");
    let referrers = [
        about(&subject, &config, None, a, "1"),
        about(&subject, &config, Some(a), empty, "2"),
        about(&subject, &config, None, b, "3"),
        about(&subject, &config, Some(b), empty, "4"),
    ];
    let subject_digest = Digest::of(subject.to_string().as_bytes());
    for (number, referrer) in referrers.iter().enumerate() {
        if number == 2 {
            assert_eq!(served.put_manifest("app", "subject", &subject).await.status(), 201);
        }
        let digest = Digest::of(referrer.to_string().as_bytes());
        let response = served.put_manifest("app", digest.as_str(), referrer).await;
        assert_eq!((response.status().as_u16(), header(&response, "oci-subject")), (201, subject_digest.to_string()));
    }
    let first = referrers[0].to_string();
    let mut index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "artifactType": b, "annotations": { "note": "5" },
        "manifests": [{ "mediaType": OCI_MANIFEST, "digest": Digest::of(first.as_bytes()), "size": first.len() }] });
    index["subject"] = referrers[0]["subject"].clone();
    let index_digest = Digest::of(index.to_string().as_bytes());
    let response = served.put_manifest("app", index_digest.as_str(), &index).await;
    assert_eq!((response.status().as_u16(), header(&response, "oci-subject")), (201, subject_digest.to_string()));
    let of_missing = about(&missing, &config, Some(a), empty, "6");
    assert_eq!(served.put_manifest("app", "other", &of_missing).await.status(), 201);

    let none = served.get(&format!("/v2/app/referrers/{}", Digest::of(b"dummy"))).await;
    assert_eq!((none.status().as_u16(), header(&none, "content-type")), (200, OCI_INDEX.to_owned()));
    let none: Value = serde_json::from_str(&none.text().await.unwrap()).unwrap();
    assert_eq!((none["schemaVersion"].as_u64(), digests(&none).len()), (Some(2), 0));

    let all = served.json(&format!("/v2/app/referrers/{subject_digest}")).await;
    assert_eq!(digests(&all).len(), 5);
    for referrer in all["manifests"].as_array().unwrap() {
        assert_eq!(referrer["annotations"].as_object().unwrap().len(), 1);
        assert!(referrer["size"].as_u64().unwrap() > 0);
        assert!([a, b].contains(&referrer["artifactType"].as_str().unwrap()));
    }
    let response = served.get(&format!("/v2/app/referrers/{subject_digest}?artifactType={a}")).await;
    assert_eq!(header(&response, "oci-filters-applied"), "artifactType");
    let filtered: Value = serde_json::from_str(&response.text().await.unwrap()).unwrap();
    let expected =
        [&referrers[0], &referrers[1]].map(|referrer| Digest::of(referrer.to_string().as_bytes()).to_string());
    assert_eq!(digests(&filtered), expected.into());
    let missing = served.json(&format!("/v2/app/referrers/{}", Digest::of(missing.to_string().as_bytes()))).await;
    assert_eq!(digests(&missing).len(), 1);
}

#[tokio::test]
async fn content_management() {
    let served = TestRegistry::start(Settings::default()).await;
    let (manifest, digest) = served.put_image("app", "tagtest0", "a layer").await;
    let blob = manifest["config"]["digest"].as_str().unwrap();
    let delete = async |path: &str| served.request(Method::DELETE, &format!("/v2/app/{path}")).send().await.unwrap();

    // An image references it.
    let (status, code, reason) = refusal(delete(&format!("blobs/{blob}")).await).await;
    assert_eq!((status, code.as_str()), (405, "UNSUPPORTED"), "{reason}");

    assert_eq!(delete("manifests/tagtest0").await.status(), 202);
    assert_eq!(served.get("/v2/app/manifests/tagtest0").await.status(), 404);
    assert_eq!(served.get(&format!("/v2/app/manifests/{digest}")).await.status(), 200);
    assert_eq!(delete(&format!("manifests/{digest}")).await.status(), 202);
    assert_eq!(delete(&format!("manifests/{digest}")).await.status(), 404);
    assert_eq!(served.get(&format!("/v2/app/manifests/{digest}")).await.status(), 404);
    assert_eq!(served.json("/v2/app/tags/list").await["tags"], json!([]));

    assert_eq!(delete(&format!("blobs/{blob}")).await.status(), 202);
    assert_eq!(served.get(&format!("/v2/app/blobs/{blob}")).await.status(), 404);
    assert_eq!(delete(&format!("blobs/{blob}")).await.status(), 404);
    assert_eq!(served.store.blob_bytes(&blob.parse().unwrap()), None, "its space is free");
}
