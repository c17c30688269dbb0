//! Pure. Parses the `Range` (RFC 9110 section 14.2) and `Content-Range` (distribution specification, chunked uploads)
//! headers.

use std::ops::Range;

/// The requested part of a blob.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestedRange {
    /// The whole blob. Also used for multiple ranges and unknown units.
    All,
    Part(Range<u64>),
    /// The range is not satisfiable.
    Outside,
}

/// Parses a `Range` header for a blob of `length` bytes.
pub(crate) fn asked(header: Option<&str>, length: u64) -> RequestedRange {
    let Some((first, last)) =
        header.and_then(|header| header.trim().strip_prefix("bytes=")).and_then(|range| range.split_once('-'))
    else {
        return RequestedRange::All;
    };
    let number = |text: &str| match text.trim() {
        "" => Some(None),
        digits if digits.bytes().all(|byte| byte.is_ascii_digit()) => Some(Some(digits.parse().unwrap_or(u64::MAX))),
        _ => None,
    };
    let (start, end) = match (number(first), number(last)) {
        (Some(Some(first)), Some(last)) if last.is_none_or(|last| last >= first) => {
            (first, last.unwrap_or(u64::MAX).saturating_add(1).min(length))
        }
        // A suffix range.
        (Some(None), Some(Some(count))) => (length - count.min(length), length),
        _ => return RequestedRange::All,
    };
    if start < end { RequestedRange::Part(start..end) } else { RequestedRange::Outside }
}

/// Parses a chunk's `Content-Range`: `0-99`. Some clients send `bytes 0-99/200`.
pub(crate) fn chunk(header: &str) -> Option<Range<u64>> {
    let range = header.trim();
    let range = range.strip_prefix("bytes").unwrap_or(range).trim_start_matches(['=', ' ']);
    let (first, last) = range.split('/').next()?.split_once('-')?;
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(first) || !is_number(last) {
        return None;
    }
    let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
    (first <= last).then(|| last.checked_add(1).map(|end| first..end)).flatten()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ranges_of_blobs() {
        for (header, expected) in [
            (None, RequestedRange::All),
            (Some("bytes=0-0"), RequestedRange::Part(0..1)),
            (Some("bytes=2-"), RequestedRange::Part(2..10)),
            (Some("bytes=2-99"), RequestedRange::Part(2..10)),
            (Some("bytes=-3"), RequestedRange::Part(7..10)),
            (Some("bytes=-99999999999999999999999"), RequestedRange::Part(0..10)),
            (Some("bytes=10-"), RequestedRange::Outside),
            (Some("bytes=-0"), RequestedRange::Outside),
            (Some("bytes=5-2"), RequestedRange::All),
            (Some("bytes=0-1,3-4"), RequestedRange::All),
            (Some("lines=0-1"), RequestedRange::All),
        ] {
            assert_eq!(asked(header, 10), expected, "{header:?}");
        }
        assert_eq!(asked(Some("bytes=0-"), 0), RequestedRange::Outside);
    }

    #[test]
    fn ranges_of_chunks() {
        assert_eq!(chunk("0-9"), Some(0..10));
        assert_eq!(chunk("bytes 5-9/20"), Some(5..10));
        for header in ["", "-", "5", "9-5", "a-b", "+1-2", "0-18446744073709551615", "0-99999999999999999999"] {
            assert_eq!(chunk(header), None, "{header}");
        }
    }

    proptest! {
        #[test]
        fn range_is_always_within_the_blob(header in "(bytes=)?[0-9]{0,21}-?[0-9, -]{0,21}", length in any::<u64>()) {
            if let RequestedRange::Part(part) = asked(Some(&header), length) {
                prop_assert!(part.start < part.end && part.end <= length);
            }
            let _ = chunk(&header);
        }

        #[test]
        fn no_header_panics(header in "\\PC{0,60}") {
            let _ = (asked(Some(&header), 7), chunk(&header));
        }
    }
}
