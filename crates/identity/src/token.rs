//! Pure. Join tokens: `STK-1-<SHA-256 of the CA certificate>-<secret>`, both in base 36.
//!
//! The first part lets the joining host verify the cluster before it sends the secret. Tokens are stored unhashed in
//! the replicated state, because `stack cluster token` prints them again.

use std::fmt;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

const PREFIX: &str = "STK-1-";
/// The number of base-36 digits needed for 256 bits.
const DIGEST_DIGITS: usize = 50;
/// The number of base-36 digits needed for 128 bits.
const SECRET_DIGITS: usize = 25;

/// An invalid join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The prefix is missing.
    #[error("this is not a join token: a token starts with `STK-1-`; `stack cluster token` on a controller shows it")]
    NotAToken,
    /// Truncated or mistyped.
    #[error("this join token is incomplete: copy all of it from `stack cluster token`")]
    Incomplete,
}

/// The credential for joining a cluster. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    authority: [u8; 32],
    secret: Zeroizing<String>,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JoinToken(..)")
    }
}

/// The CA digest by which a token identifies a cluster.
#[must_use]
pub fn ca_digest(certificate_der: &[u8]) -> [u8; 32] {
    Sha256::digest(certificate_der).into()
}

impl JoinToken {
    /// A token for the cluster with this CA. `secret` is 128 random bits from the caller.
    #[must_use]
    pub fn new(ca_certificate_der: &[u8], secret: u128) -> Self {
        let mut digits = [b'0'; SECRET_DIGITS];
        to_base36(&secret.to_be_bytes(), &mut digits);
        let secret = Zeroizing::new(digits.iter().map(|&digit| char::from(digit)).collect());
        Self { authority: ca_digest(ca_certificate_der), secret }
    }

    /// The digest of the cluster's CA certificate.
    #[must_use]
    pub const fn authority(&self) -> &[u8; 32] {
        &self.authority
    }

    /// The same digest, for [`stack_api::pinned`].
    #[must_use]
    pub fn ca(&self) -> stack_model::Digest {
        let hex: String = self.authority.iter().map(|byte| format!("{byte:02x}")).collect();
        // 32 bytes always make a valid digest.
        stack_model::Digest::from_hex(&hex).unwrap_or_else(|_| stack_model::Digest::of(b""))
    }

    /// The full token string, including the secret.
    #[must_use]
    pub fn reveal(&self) -> String {
        let mut digits = [b'0'; DIGEST_DIGITS];
        to_base36(&self.authority, &mut digits);
        let digest: String = digits.iter().map(|&digit| char::from(digit)).collect();
        format!("{PREFIX}{digest}-{}", self.secret.as_str())
    }
}

/// Compares two tokens in constant time.
#[must_use]
pub fn same_token(presented: &str, expected: &str) -> bool {
    presented.as_bytes().ct_eq(expected.as_bytes()).into()
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let rest = text.trim().strip_prefix(PREFIX).ok_or(TokenError::NotAToken)?;
        let (digest, secret) = rest.split_once('-').ok_or(TokenError::Incomplete)?;
        let is_base36 = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'z'));
        if digest.len() != DIGEST_DIGITS || secret.len() != SECRET_DIGITS || !is_base36(digest) || !is_base36(secret) {
            return Err(TokenError::Incomplete);
        }
        let ca = from_base36(digest).ok_or(TokenError::Incomplete)?;
        Ok(Self { authority: ca, secret: Zeroizing::new(secret.to_owned()) })
    }
}

/// Fills all of `digits`, most significant first.
fn to_base36(bytes: &[u8], digits: &mut [u8]) {
    let mut number = bytes.to_vec();
    for digit in digits.iter_mut().rev() {
        let mut rest = 0u32;
        for byte in &mut number {
            let value = rest * 256 + u32::from(*byte);
            *byte = u8::try_from(value / 36).unwrap_or(0);
            rest = value % 36;
        }
        let rest = u8::try_from(rest).unwrap_or(0);
        *digit = if rest < 10 { b'0' + rest } else { b'a' + rest - 10 };
    }
}

/// `None` when the number does not fit.
fn from_base36(text: &str) -> Option<[u8; 32]> {
    let mut number = [0u8; 32];
    for digit in text.bytes() {
        let mut carry = u32::from(if digit.is_ascii_digit() { digit - b'0' } else { digit - b'a' + 10 });
        for byte in number.iter_mut().rev() {
            let value = u32::from(*byte) * 36 + carry;
            *byte = u8::try_from(value % 256).unwrap_or(0);
            carry = value / 256;
        }
        if carry != 0 {
            return None;
        }
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_token_round_trips(certificate: Vec<u8>, secret: u128) {
            let token = JoinToken::new(&certificate, secret);
            prop_assert_eq!(token.authority(), &ca_digest(&certificate));
            prop_assert_eq!(token.reveal().parse::<JoinToken>(), Ok(token.clone()));
            let shown = format!("{token:?}");
            prop_assert!(!shown.contains(token.secret.as_str()));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in ".{0,100}") {
            let _ = text.parse::<JoinToken>();
            let _ = format!("STK-1-{text}").parse::<JoinToken>();
        }
    }

    #[test]
    fn invalid_tokens_get_specific_errors() {
        assert_eq!("SWMTKN-1-a-b".parse::<JoinToken>(), Err(TokenError::NotAToken));
        assert_eq!("STK-1-abc-def".parse::<JoinToken>(), Err(TokenError::Incomplete));
        let too_large = format!("STK-1-{}-{}", "z".repeat(DIGEST_DIGITS), "0".repeat(SECRET_DIGITS));
        assert_eq!(too_large.parse::<JoinToken>(), Err(TokenError::Incomplete));
    }

    #[test]
    fn tokens_are_compared_in_full() {
        assert!(same_token("STK-1-a-b", "STK-1-a-b"));
        assert!(!same_token("STK-1-a-b", "STK-1-a-c"));
        assert!(!same_token("", "STK-1-a-b"));
    }
}
