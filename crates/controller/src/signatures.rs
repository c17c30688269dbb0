//! Pure. Verifies signatures of images with public keys: ECDSA on P-256 and P-384, Ed25519, RSA.

use base64::Engine as _;
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use stack_model::Digest;
use stack_model::signature::Signature;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// An invalid or unsupported public key.
#[derive(Debug, thiserror::Error)]
#[error(
    "not a PEM public key (ECDSA P-256 or P-384, Ed25519 or RSA), such as the cosign.pub file from `cosign \
     generate-key-pair`"
)]
pub struct KeyError;

/// A public key.
pub struct VerifyingKey {
    algorithm: &'static dyn VerificationAlgorithm,
    bytes: Vec<u8>,
}

impl VerifyingKey {
    /// Parses a PEM public key.
    ///
    /// # Errors
    /// Fails if it is invalid or uses an unsupported algorithm.
    pub fn read(pem: &str) -> Result<Self, KeyError> {
        let pem = Pem::iter_from_buffer(pem.as_bytes()).next().and_then(Result::ok).ok_or(KeyError)?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&pem.contents).map_err(|_| KeyError)?;
        let bytes = info.subject_public_key.data.to_vec();
        let algorithm: &'static dyn VerificationAlgorithm = match info.parsed() {
            Ok(PublicKey::EC(point)) if point.key_size() == 256 => &signature::ECDSA_P256_SHA256_ASN1,
            Ok(PublicKey::EC(point)) if point.key_size() == 384 => &signature::ECDSA_P384_SHA384_ASN1,
            Ok(PublicKey::RSA(_)) => &signature::RSA_PKCS1_2048_8192_SHA256,
            // Ed25519 (RFC 8410).
            _ if info.algorithm.algorithm.to_id_string() == "1.3.101.112" => &signature::ED25519,
            _ => return Err(KeyError),
        };
        Ok(Self { algorithm, bytes })
    }

    /// Whether one of the signatures covers this image and was made with this key.
    #[must_use]
    pub fn signed(&self, image: &Digest, signatures: &[Signature]) -> bool {
        signatures.iter().filter(|signature| signature.image == *image).any(|signature| {
            let decoded = base64::engine::general_purpose::STANDARD.decode(&signature.signature);
            let key = UnparsedPublicKey::new(self.algorithm, &self.bytes);
            decoded.is_ok_and(|decoded| key.verify(&signature.signed, &decoded).is_ok())
        })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};

    use super::*;

    #[test]
    fn only_the_right_key_over_the_right_image_counts() {
        let image = Digest::of(b"image");
        for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
            let (key, other) = (KeyPair::generate_for(algorithm).unwrap(), KeyPair::generate_for(algorithm).unwrap());
            let public = VerifyingKey::read(&key.public_key_pem()).unwrap();
            let signed = b"text".to_vec();
            let encoded = |bytes: Vec<u8>| base64::engine::general_purpose::STANDARD.encode(bytes);
            let right = Signature {
                signature: encoded(key.sign(&signed).unwrap()),
                signed: signed.clone(),
                image: image.clone(),
            };
            assert!(public.signed(&image, std::slice::from_ref(&right)));
            assert!(!public.signed(&Digest::of(b"other"), std::slice::from_ref(&right)));
            let foreign = Signature { signature: encoded(other.sign(&signed).unwrap()), ..right.clone() };
            assert!(!public.signed(&image, &[foreign]));
            let changed = Signature { signed: b"Text".to_vec(), ..right.clone() };
            assert!(!public.signed(&image, &[changed]));
            assert!(!public.signed(&image, &[Signature { signature: "no base64".to_owned(), ..right }]));
            assert!(!key.der_bytes().is_empty());
        }
        assert!(VerifyingKey::read("cosign.pub").is_err());
        assert!(VerifyingKey::read("-----BEGIN PUBLIC KEY-----\nMA==\n-----END PUBLIC KEY-----\n").is_err());
    }
}
