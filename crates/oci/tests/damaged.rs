//! Corrupted registry documents: every parser returns instead of panicking.
#![allow(clippy::unwrap_used, reason = "what fails here fails the test")]

use proptest::prelude::*;
use serde_json::{Value, json};
use stack_oci::document::{OCI_INDEX, OCI_MANIFEST, parse_configuration, parse_document};
use stack_oci::{Digest, ManifestSummary, image_defaults};

/// A manifest, an index and a configuration, with every field that is read.
fn documents() -> [Value; 3] {
    let digest = Digest::of(b"");
    let descriptor = json!({ "mediaType": OCI_MANIFEST, "digest": digest, "size": 5, "urls": ["https://a"],
        "annotations": { "a": "b" }, "platform": { "architecture": "arm", "os": "linux", "variant": "v7" } });
    let manifest = json!({ "schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": "a/b", "config": descriptor,
        "layers": [descriptor, descriptor], "subject": descriptor, "annotations": { "a": "b" } });
    let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [descriptor], "subject": descriptor });
    let configuration = json!({ "created": "2024-05-06T07:08:09Z", "architecture": "amd64", "os": "linux",
        "config": { "User": "1:2", "ExposedPorts": { "80/tcp": {} }, "Env": ["A=b"], "Entrypoint": ["a"], "Cmd": ["b"],
            "Volumes": { "/a": {} }, "WorkingDir": "/", "Labels": { "a": "b" }, "StopSignal": "SIGTERM",
            "Healthcheck": { "Test": ["CMD", "a"], "Interval": 5, "Timeout": 5, "StartPeriod": 5, "Retries": 3 } },
        "rootfs": { "type": "layers", "diff_ids": [digest] }, "history": [{ "created_by": "a", "empty_layer": true }] });
    [manifest, index, configuration]
}

/// Runs every parser on the input.
fn read(text: &[u8]) {
    let digest = Digest::of(text);
    for requested in [None, Some(OCI_MANIFEST), Some(OCI_INDEX)] {
        let _ = ManifestSummary::read(requested, text);
    }
    let _ = parse_document(&digest, text);
    let _ = parse_configuration(&digest, text, 1);
    let _ = image_defaults(text);
}

/// The nth value of a document, in document order.
fn nth<'a>(value: &'a mut Value, rest: &mut usize) -> Option<&'a mut Value> {
    if *rest == 0 {
        return Some(value);
    }
    *rest -= 1;
    match value {
        Value::Array(items) => items.iter_mut().find_map(|item| nth(item, rest)),
        Value::Object(items) => items.values_mut().find_map(|item| nth(item, rest)),
        _ => None,
    }
}

fn strange() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(Value::Null),
        Just(json!([])),
        Just(json!({})),
        Just(json!(-1)),
        Just(json!(1e300)),
        Just(json!(u64::MAX)),
        Just(json!(true)),
        "\\PC{0,20}".prop_map(Value::from),
        Just(Value::from("x".repeat(100_000))),
    ]
}

proptest! {
    #[test]
    fn replaced_values_do_not_panic(document in 0..3usize, at in 0..60usize, value in strange()) {
        let mut document = documents()[document].clone();
        if let Some(place) = nth(&mut document, &mut { at }) {
            *place = value;
        }
        read(document.to_string().as_bytes());
    }

    #[test]
    fn replaced_bytes_do_not_panic(document in 0..3usize, changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4), cut in any::<prop::sample::Index>()) {
        let mut text = documents()[document].to_string().into_bytes();
        for (at, byte) in changes {
            let at = at.index(text.len());
            text[at] = byte;
        }
        read(&text);
        text.truncate(cut.index(text.len()));
        read(&text);
    }
}

#[test]
fn deeply_nested_documents_are_rejected_without_stack_overflow() {
    for (open, close) in [("[", "]"), (r#"{"config":"#, "}")] {
        read(format!("{}{}", open.repeat(200_000), close.repeat(200_000)).as_bytes());
    }
}

#[test]
fn intact_documents_are_parsed() {
    let [manifest, index, configuration] = documents().map(|document| document.to_string().into_bytes());
    assert!(ManifestSummary::read(None, &manifest).is_ok() && ManifestSummary::read(None, &index).is_ok());
    assert!(parse_configuration(&Digest::of(b""), &configuration, 1).is_ok());
}
