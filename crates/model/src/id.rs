//! Pure. Identifiers: 128 random bits, passed in as an argument.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// How many base-36 digits hold 128 bits; every id is printed with this many.
const ID_DIGITS: usize = 25;

/// Why a text is no id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseIdError {
    /// Not 25 digits of base 36, or too large for 128 bits.
    #[error("`{text}` is not an id: expected 25 characters of 0-9 and a-z")]
    NotAnId {
        /// The text as it was given.
        text: String,
    },
}

/// 36 to the twelfth: so many digits fit into 64 bits, which machines count with.
const HALF: u128 = 36_u128.pow(12);

fn to_base36(value: u128) -> [u8; ID_DIGITS] {
    let mut digits = [b'0'; ID_DIGITS];
    for (part, digits) in
        [value % HALF, value / HALF % HALF, value / HALF / HALF].into_iter().zip(digits.rchunks_mut(12))
    {
        let mut part = u64::try_from(part).unwrap_or(0);
        for digit in digits.iter_mut().rev() {
            let rest = u8::try_from(part % 36).unwrap_or(0);
            *digit = if rest < 10 { b'0' + rest } else { b'a' + rest - 10 };
            part /= 36;
        }
    }
    digits
}

fn from_base36(text: &str) -> Result<u128, ParseIdError> {
    let refuse = || ParseIdError::NotAnId { text: text.chars().take(64).collect() };
    if text.len() != ID_DIGITS {
        return Err(refuse());
    }
    let (first, rest) = text.as_bytes().split_at(ID_DIGITS % 12);
    let mut value = 0_u128;
    for digits in [first].into_iter().chain(rest.chunks(12)) {
        let mut part = 0_u64;
        for &byte in digits {
            let digit = match byte {
                b'0'..=b'9' => byte - b'0',
                b'a'..=b'z' => byte - b'a' + 10,
                _ => return Err(refuse()),
            };
            part = part * 36 + u64::from(digit);
        }
        value = value.checked_mul(HALF).and_then(|value| value.checked_add(u128::from(part))).ok_or_else(refuse)?;
    }
    Ok(value)
}

/// Reads what has a text form, without a text of its own.
struct Text<T>(std::marker::PhantomData<T>);

impl<T: FromStr<Err = ParseIdError>> de::Visitor<'_> for Text<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, utoipa::ToSchema)]
        #[schema(value_type = String)]
        pub struct $name(u128);

        impl $name {
            /// From 128 bits that the caller drew.
            #[must_use]
            pub const fn from_bits(bits: u128) -> Self {
                Self(bits)
            }

            /// The 128 bits.
            #[must_use]
            pub const fn bits(self) -> u128 {
                self.0
            }

            /// The first twelve characters, for tables that people read.
            #[must_use]
            pub fn short(self) -> String {
                self.to_string().chars().take(12).collect()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.pad(std::str::from_utf8(&to_base36(self.0)).unwrap_or_default())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(formatter, "{}({self})", stringify!($name))
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                from_base36(text).map(Self)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_str(Text(std::marker::PhantomData))
            }
        }
    };
}

id! {
    /// One host of the cluster, for the whole of its membership. Drawn by the host when it joins; never used again.
    NodeId
}
id! {
    /// One task: one replica placed on one node with an immutable spec. Drawn by the leader's plan.
    TaskId
}

id! {
    /// One proposal to the replicated log, however often it is sent. Drawn by the controller that was asked.
    ProposalId
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_id_reads_back(bits: u128) {
            let id = TaskId::from_bits(bits);
            prop_assert_eq!(id.to_string().len(), ID_DIGITS);
            prop_assert_eq!(id.to_string().parse::<TaskId>(), Ok(id));
        }

        #[test]
        fn no_text_panics(text in ".{0,40}") {
            let _ = text.parse::<NodeId>();
        }
    }

    #[test]
    fn ids_are_written_as_ever() {
        let written = |bits| TaskId::from_bits(bits).to_string();
        assert_eq!(written(0), "0".repeat(25));
        assert_eq!(written(35 * 36 + 1), format!("{}z1", "0".repeat(23)));
        assert_eq!(written(36_u128.pow(12)), format!("{}1{}", "0".repeat(12), "0".repeat(12)));
        assert_eq!(written(u128::MAX), "f5lxx1zz5pnorynqglhzmsp33");
    }

    #[test]
    fn an_id_that_does_not_fit_128_bits_is_refused() {
        assert!("zzzzzzzzzzzzzzzzzzzzzzzzz".parse::<NodeId>().is_err());
    }
}
