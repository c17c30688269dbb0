//! Pure. Content negotiation for streams of JSON documents.

/// The content type, and the byte before each document. Each document ends with a newline.
type Framing = (&'static str, Option<u8>);

/// In the order of preference. The record separator is from RFC 7464.
const OFFERED: [Framing; 3] =
    [("application/jsonl", None), ("application/x-ndjson", None), ("application/json-seq", Some(0x1e))];

/// The framing for the values of `Accept`. Wildcards select none of those offered, because clients of any age send them.
pub fn framing<'a>(accept: impl Iterator<Item = &'a str>) -> Framing {
    let accepted = accept.flat_map(|value| value.split(',')).filter_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let name = parts.next()?;
        let position = OFFERED.iter().position(|(offered, _)| offered.eq_ignore_ascii_case(name))?;
        let quality = parts.find_map(|part| part.strip_prefix("q=")).map_or(Some(1.0), |text| text.parse().ok())?;
        (quality > 0.0_f32).then_some((quality, position))
    });
    let best = accepted.min_by(|one, other| other.0.total_cmp(&one.0).then(one.1.cmp(&other.1)));
    best.and_then(|(_, position)| OFFERED.get(position).copied()).unwrap_or(("application/json", None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_type_changes_the_framing() {
        for (accept, expected) in [
            ("*/*", "application/json"),
            ("application/json-seq;q=0", "application/json"),
            ("text/html, Application/JSON-Seq", "application/json-seq"),
            ("application/json-seq, application/x-ndjson", "application/x-ndjson"),
            ("application/jsonl; q=0.5, application/json-seq", "application/json-seq"),
        ] {
            assert_eq!(framing([accept].into_iter()).0, expected, "{accept}");
        }
    }
}
