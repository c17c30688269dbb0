//! Pure. Decodes a file as text. Windows editors and shells may write UTF-16, byte order marks and different line
//! endings.

/// Decodes a Dockerfile or `.dockerignore`, removing the byte order mark and ending each line with `\n`.
///
/// Invalid bytes become `U+FFFD`, which the parser accepts only in comments.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    let text = match bytes {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    if !text.contains('\r') {
        return text;
    }
    if text.contains('\n') { text.replace("\r\n", "\n") } else { text.replace('\r', "\n") }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let units = bytes.chunks(2).map(|pair| match pair {
        [first, second] => unit([*first, *second]),
        // A lone surrogate becomes U+FFFD.
        _ => 0xD800,
    });
    char::decode_utf16(units).map(|letter| letter.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let text = "FROM a\nRUN ä\n";
        let windows = text.replace('\n', "\r\n");
        let wide = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{FEFF}".encode_utf16().chain(windows.encode_utf16()).flat_map(bytes).collect()
        };
        assert_eq!(decode(windows.as_bytes()), text);
        assert_eq!(decode(format!("\u{FEFF}{text}").as_bytes()), text);
        assert_eq!(decode(&wide(u16::to_le_bytes)), text);
        assert_eq!(decode(&wide(u16::to_be_bytes)), text);
        assert_eq!(decode(text.replace('\n', "\r").as_bytes()), text);
        assert_eq!(decode(b"# caf\xe9\n"), "# caf\u{FFFD}\n");
        assert_eq!(decode(&[0xFF, 0xFE, 0x41]), "\u{FFFD}");
    }
}
