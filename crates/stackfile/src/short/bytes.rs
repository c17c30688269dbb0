//! Pure. Sizes in stack files.

use stack_units::size::{self, SizeError};

/// Parses a size into bytes. The only negative value allowed is -1, which means unlimited for some keys.
pub(crate) fn parse(text: &str) -> Result<i64, SizeError> {
    if text.trim() == "-1" {
        return Ok(-1);
    }
    i64::try_from(size::binary(text)?).map_err(|_| SizeError::TooLarge)
}
