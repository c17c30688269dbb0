//! Pure. Parses log option values like Docker.

use std::time::Duration;

use stack_units::size;

/// A size with units of 1000, such as `10m` or `1.5gb`.
pub fn human_size(text: &str) -> Result<u64, String> {
    size::decimal(text).map_err(|_| format!("invalid size: '{text}'"))
}

/// A size with units of 1024.
pub fn memory_size(text: &str) -> Result<u64, String> {
    size::binary(text).map_err(|_| format!("invalid size: '{text}'"))
}

/// Parses a boolean in any of its accepted spellings.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        _ => Err(format!("\"{text}\" is neither true nor false")),
    }
}

/// A duration such as `500ms` or `1m30s`.
pub fn duration(text: &str) -> Result<Duration, String> {
    stack_units::duration::parse(text).map_err(|_| format!("\"{text}\" is not a duration such as 500ms or 1m30s"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sizes_use_base_1000_or_1024() {
        for (text, bytes) in [("10", 10), ("10k", 10_000), ("10K", 10_000), ("10kb", 10_000), ("1.5m", 1_500_000)] {
            assert_eq!(human_size(text), Ok(bytes), "{text}");
        }
        assert_eq!(human_size("2 GB"), Ok(2_000_000_000));
        assert_eq!(human_size("1kib"), Ok(1000));
        assert_eq!(memory_size("4m"), Ok(4 << 20));
        assert_eq!(memory_size("0.5k"), Ok(512));
        for text in ["", "-1", "m", "1x", "1mm", ".", "1.2.3", "99999999999999p", "ten"] {
            assert_eq!(human_size(text), Err(format!("invalid size: '{text}'")));
        }
    }

    #[test]
    fn duration_parts_are_summed() {
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        for text in ["", "5", "s", "-1s", "1d", "1e400h"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,20}") {
            let _ = (human_size(&text), memory_size(&text), duration(&text), boolean(&text));
        }
    }
}
