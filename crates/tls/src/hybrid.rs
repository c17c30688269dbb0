//! The key exchange X25519MLKEM768 (draft-ietf-tls-ecdhe-mlkem), which rustls has only with AWS-LC. Each share and the secret are the part of
//! ML-KEM followed by that of X25519.
//!
//! Without a post-quantum group, a rustls server chooses P-384. That costs ring several milliseconds, and a browser another round trip.

use ml_kem::kem::{Decapsulate as _, KeyExport as _};
use ml_kem::{B32, DecapsulationKey, EncapsulationKey, MlKem768, Seed};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};
use zeroize::Zeroizing;

const X25519_BYTES: usize = 32;
const INVALID: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

#[derive(Debug)]
pub(crate) struct X25519MlKem768;

/// The client's side, until the server's share arrives.
struct Offer {
    ml_kem: DecapsulationKey<MlKem768>,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

fn random<const BYTES: usize>() -> Result<Zeroizing<[u8; BYTES]>, Error> {
    let mut bytes = Zeroizing::new([0; BYTES]);
    SystemRandom::new().fill(&mut *bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
    Ok(bytes)
}

fn split(share: &[u8]) -> Result<(&[u8], &[u8; X25519_BYTES]), Error> {
    share.split_last_chunk().ok_or(INVALID)
}

fn joined(ml_kem: &B32, x25519: &SharedSecret) -> SharedSecret {
    [ml_kem.as_slice(), x25519.secret_bytes()].concat().into()
}

impl SupportedKxGroup for X25519MlKem768 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let (ml_kem, x25519) = (DecapsulationKey::<MlKem768>::from_seed(Seed::from(*random::<64>()?)), X25519.start()?);
        let share = [ml_kem.encapsulation_key().to_bytes().as_slice(), x25519.pub_key()].concat();
        Ok(Box::new(Offer { ml_kem, x25519, share }))
    }

    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (key, x25519) = split(client_share)?;
        // This includes the check of the key's coefficients that FIPS 203 requires.
        let key = EncapsulationKey::<MlKem768>::new(key.try_into().map_err(|_| INVALID)?).map_err(|_| INVALID)?;
        let (ciphertext, secret) = key.encapsulate_deterministic(&B32::from(*random::<32>()?));
        let x25519 = X25519.start_and_complete(x25519)?;
        let pub_key = [ciphertext.as_slice(), &x25519.pub_key].concat();
        Ok(CompletedKeyExchange { group: self.name(), pub_key, secret: joined(&secret, &x25519.secret) })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

impl ActiveKeyExchange for Offer {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, x25519) = split(server_share)?;
        let secret = self.ml_kem.decapsulate(ciphertext.try_into().map_err(|_| INVALID)?);
        Ok(joined(&secret, &self.x25519.complete(x25519)?))
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::net::TcpStream;
    use std::process::{Command, Stdio};
    use std::sync::Arc;

    use rustls::{ClientConfig, ClientConnection, StreamOwned};

    use super::*;

    #[test]
    fn both_sides_get_the_same_secret_and_reject_malformed_shares() {
        let offer = X25519MlKem768.start().unwrap();
        let (share, answer) = (offer.pub_key().to_vec(), X25519MlKem768.start_and_complete(offer.pub_key()).unwrap());
        assert_eq!((share.len(), answer.pub_key.len(), answer.secret.secret_bytes().len()), (1216, 1120, 64));
        assert_eq!(offer.complete(&answer.pub_key).unwrap().secret_bytes(), answer.secret.secret_bytes());

        let unreduced = [&[0xff; 1184], &share[1184..]].concat();
        let small_order = [&share[..1184], &[0; X25519_BYTES]].concat();
        for malformed in [&[], &share[1..], &unreduced[..], &small_order[..]] {
            assert_eq!(X25519MlKem768.start_and_complete(malformed).err(), Some(INVALID));
            assert_eq!(X25519MlKem768.start().unwrap().complete(malformed).err(), Some(INVALID));
        }
    }

    #[test]
    fn a_client_makes_no_key_share_for_a_nist_curve() {
        let groups: Vec<NamedGroup> = crate::provider().kx_groups.iter().map(|group| group.name()).collect();
        assert_eq!(groups[..2], [NamedGroup::X25519MLKEM768, NamedGroup::X25519]);
    }

    #[test]
    fn openssl_agrees_on_the_secret_and_may_choose_another_group() {
        stack_testenv::require_tool("node");
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let script = "const { KEY: key, CERT: cert, GROUP: ecdhCurve } = process.env;
            const server = require('tls').createServer({ key, cert, ecdhCurve }, socket => socket.end('hello'));
            server.listen(0, '127.0.0.1', () => console.log(String(server.address().port)));
            process.stdin.resume().on('end', () => process.exit());";
        for (name, group) in [
            ("X25519MLKEM768", NamedGroup::X25519MLKEM768),
            ("X25519", NamedGroup::X25519),
            ("P-384", NamedGroup::secp384r1),
        ] {
            let mut node = Command::new("node");
            node.args(["-e", script]).envs([("KEY", own.signing_key.serialize_pem()), ("CERT", own.cert.pem())]);
            let mut server = node.env("GROUP", name).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let port = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
            let mut roots = rustls::RootCertStore::empty();
            roots.add(own.cert.der().clone()).unwrap();
            let config = ClientConfig::builder_with_provider(crate::provider()).with_safe_default_protocol_versions();
            let config = Arc::new(config.unwrap().with_root_certificates(roots).with_no_client_auth());
            let connection = ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
            let mut stream = StreamOwned::new(connection, TcpStream::connect(format!("127.0.0.1:{port}")).unwrap());
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            assert_eq!((text.as_str(), stream.conn.negotiated_key_exchange_group().unwrap().name()), ("hello", group));
            server.wait().unwrap();
        }
    }
}
