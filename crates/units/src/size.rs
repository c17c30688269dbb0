//! Pure. Sizes: `512k`, `64m`, `1.5g`, `1 GiB`.

use crate::{NumberError, multiply, split_number};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error("it does not start with a number")]
    NoNumber,
    #[error("its unit is not one of b, k, m, g, t, p")]
    Unit,
    #[error("it is negative")]
    Negative,
    #[error("it is too large")]
    TooLarge,
}

/// Units are powers of 1024 however they are spelled, as for Docker's memory limits.
pub fn binary(text: &str) -> Result<u64, SizeError> {
    parse(text, 1024)
}

/// Units are powers of 1000 however they are spelled, as for Docker's log files.
pub fn decimal(text: &str) -> Result<u64, SizeError> {
    parse(text, 1000)
}

fn parse(text: &str, base: u64) -> Result<u64, SizeError> {
    let text = text.trim();
    if text.starts_with('-') {
        return Err(SizeError::Negative);
    }
    let (number, unit) = split_number(text);
    let unit = unit.trim_start().to_ascii_lowercase();
    let power = match unit.strip_suffix('b').unwrap_or(&unit) {
        _ if number.is_empty() => return Err(SizeError::NoNumber),
        "" => 0,
        "k" | "ki" => 1,
        "m" | "mi" => 2,
        "g" | "gi" => 3,
        "t" | "ti" => 4,
        "p" | "pi" => 5,
        _ => return Err(SizeError::Unit),
    };
    multiply(number, base.pow(power)).map_err(|error| match error {
        NumberError::Invalid => SizeError::NoNumber,
        NumberError::Overflow => SizeError::TooLarge,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn binary_units_are_powers_of_1024() {
        for (text, bytes) in [
            ("0", 0),
            ("7b", 7),
            ("640k", 655_360),
            ("1.5m", 1_572_864),
            (".5k", 512),
            ("1 GB", 1 << 30),
            ("2GiB", 2 << 30),
        ] {
            assert_eq!(binary(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn decimal_units_are_powers_of_1000() {
        for (text, bytes) in [("10", 10), ("10K", 10_000), ("1kib", 1000), ("1.1m", 1_100_000), ("2 GB", 2_000_000_000)]
        {
            assert_eq!(decimal(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn errors_name_the_problem() {
        for (texts, error) in [
            (&["", "m", "ten", ".", "1.2.3"][..], SizeError::NoNumber),
            (&["5x", "1mm", "1i", "1ib"], SizeError::Unit),
            (&["-1", "-5m"], SizeError::Negative),
            (&["99999999p", "9223372036854775808", "99999999999999999999999"], SizeError::TooLarge),
        ] {
            texts.iter().for_each(|text| assert_eq!(binary(text), Err(error), "{text}"));
        }
    }

    proptest! {
        #[test]
        fn no_input_panics(text in "[0-9.]{0,45}\\PC{0,4}") {
            let _ = (binary(&text), decimal(&text));
        }
    }
}
