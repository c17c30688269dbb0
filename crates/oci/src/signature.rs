//! Pure. Cosign signatures. Version 2 stores them under the tag `sha256-HEX.sig`, with the signed payload as a layer
//! and the signature as an annotation. Version 3 stores a Sigstore bundle in each referrer of the image: a DSSE
//! envelope with an in-toto statement.

use serde::Deserialize;

use crate::digest::Digest;

/// The artifact type of bundles.
pub const BUNDLE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
/// The media type of signed payloads.
const SIMPLE_SIGNING: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
/// The annotation with the signature, in base64.
const SIGNATURE: &str = "dev.cosignproject.cosign/signature";
/// The predicate type that distinguishes a signature from other attestations.
const SIGNED: &str = "https://sigstore.dev/cosign/sign/v1";

/// A signature and its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signature {
    /// The signed bytes.
    pub signed: Vec<u8>,
    /// The signature, in base64.
    pub signature: String,
    /// The image that the payload names.
    pub image: Digest,
}

/// The tag of an image's signatures.
#[must_use]
pub fn signature_tag(image: &Digest) -> String {
    format!("sha256-{}.sig", image.hex())
}

/// The fallback tag for an image's referrers, on registries without the referrers API.
#[must_use]
pub fn referrers_tag(image: &Digest) -> String {
    format!("sha256-{}", image.hex())
}

#[derive(Deserialize)]
struct Layers {
    #[serde(default)]
    layers: Vec<Layer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Layer {
    #[serde(default)]
    media_type: String,
    digest: Digest,
    #[serde(default)]
    annotations: std::collections::BTreeMap<String, String>,
}

/// The payload digests and signatures in a manifest at [`signature_tag`].
#[must_use]
pub fn signed_payloads(manifest: &[u8]) -> Vec<(Digest, String)> {
    let layers = serde_json::from_slice::<Layers>(manifest).map_or_else(|_| Vec::new(), |manifest| manifest.layers);
    let signed = layers.into_iter().filter(|layer| layer.media_type == SIMPLE_SIGNING);
    signed.filter_map(|mut layer| Some((layer.digest, layer.annotations.remove(SIGNATURE)?))).collect()
}

/// The bundle digests in a referrer's manifest.
#[must_use]
pub fn bundles(manifest: &[u8]) -> Vec<Digest> {
    let layers = serde_json::from_slice::<Layers>(manifest).map_or_else(|_| Vec::new(), |manifest| manifest.layers);
    layers.into_iter().filter(|layer| layer.media_type == BUNDLE).map(|layer| layer.digest).collect()
}

/// Parses a signed payload.
#[must_use]
pub fn of_text(text: Vec<u8>, signature: String) -> Option<Signature> {
    #[derive(Deserialize)]
    struct Text {
        critical: Critical,
    }
    #[derive(Deserialize)]
    struct Critical {
        image: Image,
    }
    #[derive(Deserialize)]
    struct Image {
        #[serde(rename = "docker-manifest-digest", alias = "Docker-manifest-digest")]
        digest: Digest,
    }
    let Text { critical: Critical { image: Image { digest } } } = serde_json::from_slice(&text).ok()?;
    Some(Signature { signed: text, signature, image: digest })
}

/// Parses a bundle. `decode` decodes base64.
#[must_use]
pub fn of_bundle(bundle: &[u8], decode: impl Fn(&str) -> Option<Vec<u8>>) -> Vec<Signature> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Bundle {
        dsse_envelope: Envelope,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Envelope {
        payload: String,
        payload_type: String,
        signatures: Vec<One>,
    }
    #[derive(Deserialize)]
    struct One {
        sig: String,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Statement {
        predicate_type: String,
        subject: Vec<Subject>,
    }
    #[derive(Deserialize)]
    struct Subject {
        digest: Digests,
    }
    #[derive(Deserialize)]
    struct Digests {
        sha256: String,
    }
    let read = || {
        let Bundle { dsse_envelope: Envelope { payload, payload_type, signatures } } =
            serde_json::from_slice(bundle).ok()?;
        let payload = decode(&payload)?;
        let statement: Statement = serde_json::from_slice(&payload).ok()?;
        if statement.predicate_type != SIGNED {
            return None;
        }
        // The DSSE pre-authentication encoding (PAE).
        let mut signed = format!("DSSEv1 {} {payload_type} {} ", payload_type.len(), payload.len()).into_bytes();
        signed.extend(payload);
        let images: Vec<Digest> =
            statement.subject.iter().filter_map(|subject| Digest::from_hex(&subject.digest.sha256).ok()).collect();
        let each = |image: Digest| {
            let signed = &signed;
            signatures.iter().map(move |one| Signature {
                signed: signed.clone(),
                signature: one.sig.clone(),
                image: image.clone(),
            })
        };
        Some(images.into_iter().flat_map(each).collect())
    };
    read().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn signed_payload_names_its_image() {
        let image = Digest::of(b"image");
        let text = format!(
            r#"{{"critical":{{"identity":{{"docker-reference":"app"}},"image":{{"docker-manifest-digest":"{image}"}},"type":"cosign container image signature"}},"optional":null}}"#
        );
        let manifest = format!(
            r#"{{"layers":[{{"mediaType":"{SIMPLE_SIGNING}","digest":"{}","size":1,"annotations":{{"{SIGNATURE}":"MEU="}}}},
            {{"mediaType":"other","digest":"{image}","size":1}}]}}"#,
            Digest::of(text.as_bytes())
        );
        let texts = signed_payloads(manifest.as_bytes());
        assert_eq!(texts, [(Digest::of(text.as_bytes()), "MEU=".to_owned())]);
        let signature = of_text(text.clone().into_bytes(), "MEU=".to_owned()).unwrap();
        assert_eq!((signature.image, signature.signed), (image.clone(), text.into_bytes()));
        assert!(signature_tag(&image).starts_with("sha256-") && signature_tag(&image).ends_with(".sig"));
    }

    #[test]
    fn a_bundle_signs_only_with_the_predicate_of_signatures() {
        let image = Digest::of(b"image");
        let bundle = |predicate: &str| {
            let statement = format!(
                r#"{{"_type":"https://in-toto.io/Statement/v1","subject":[{{"digest":{{"sha256":"{}"}}}}],"predicateType":"{predicate}"}}"#,
                image.hex()
            );
            let bundle = serde_json::json!({ "mediaType": BUNDLE, "dsseEnvelope": {
                "payload": statement, "payloadType": "application/vnd.in-toto+json", "signatures": [{ "sig": "MEU=" }] } });
            // Use the identity function in place of base64.
            of_bundle(bundle.to_string().as_bytes(), |text| Some(text.as_bytes().to_vec()))
        };
        let found = bundle(SIGNED);
        assert_eq!((found.len(), &found[0].image, found[0].signature.as_str()), (1, &image, "MEU="));
        assert!(found[0].signed.starts_with(b"DSSEv1 28 application/vnd.in-toto+json 1"));
        assert!(bundle("https://slsa.dev/provenance/v1").is_empty());
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,200}") {
            let _ = (signed_payloads(text.as_bytes()), bundles(text.as_bytes()), of_text(text.clone().into_bytes(), String::new()));
            let _ = of_bundle(text.as_bytes(), |text| Some(text.as_bytes().to_vec()));
        }
    }
}
