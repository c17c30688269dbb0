//! Pure. Decodes files as editors save them: UTF-8, or UTF-16 with a byte order mark.

/// Why a file could not be decoded as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Another encoding, or binary data.
    #[error("line {line} is not valid UTF-8: save the file as UTF-8")]
    NotUtf8 {
        /// 1-based.
        line: usize,
    },
    /// A UTF-16 byte order mark followed by invalid data.
    #[error("it has a UTF-16 byte order mark but is not valid UTF-16: save the file as UTF-8")]
    NotUtf16,
}

/// Decodes the contents of a file.
///
/// # Errors
/// Fails for any other encoding.
pub fn decode(bytes: Vec<u8>) -> Result<String, DecodeError> {
    let text = decode_as_is(bytes)?;
    // Old editors end lines with a carriage return alone.
    Ok(if text.contains('\r') && !text.contains('\n') { text.replace('\r', "\n") } else { text })
}

fn decode_as_is(bytes: Vec<u8>) -> Result<String, DecodeError> {
    match bytes.as_slice() {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8(bytes).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            DecodeError::NotUtf8 { line: valid.iter().filter(|byte| **byte == b'\n').count() + 1 }
        }),
    }
}

fn utf16(bytes: &[u8], number: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (units, rest) = bytes.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(DecodeError::NotUtf16);
    }
    let units: Vec<u16> = units.iter().copied().map(number).collect();
    String::from_utf16(&units).map_err(|_invalid| DecodeError::NotUtf16)
}

/// Decodes an environment file. As in Docker Compose, comments may be in any encoding.
///
/// # Errors
/// Fails if anything other than a comment is in another encoding.
pub fn decode_environment(bytes: Vec<u8>) -> Result<String, DecodeError> {
    let is_comment = |line: &[u8]| line.trim_ascii_start().starts_with(b"#");
    if std::str::from_utf8(&bytes).is_ok() || bytes.starts_with(&[0xFF, 0xFE]) || bytes.starts_with(&[0xFE, 0xFF]) {
        return decode(bytes);
    }
    let lines = bytes.split(|byte| *byte == b'\n').enumerate().map(|(index, line)| match std::str::from_utf8(line) {
        Ok(text) => Ok(text.to_owned()),
        Err(_) if is_comment(line) => Ok(String::from_utf8_lossy(line).into_owned()),
        Err(_) => Err(DecodeError::NotUtf8 { line: index + 1 }),
    });
    Ok(lines.collect::<Result<Vec<String>, _>>()?.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_windows_and_editors_save_them() {
        let text = "name: häuschen\n";
        let little: Vec<u8> = [0xFF, 0xFE].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect();
        let big: Vec<u8> = [0xFE, 0xFF].into_iter().chain(text.encode_utf16().flat_map(u16::to_be_bytes)).collect();
        for bytes in [text.as_bytes().to_vec(), little.clone(), big] {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b"A=1\rB=2\r".to_vec()).as_deref(), Ok("A=1\nB=2\n"));
        assert_eq!(decode(little[..little.len() - 1].to_vec()), Err(DecodeError::NotUtf16));
    }

    #[test]
    fn an_encoding_error_reports_its_line() {
        assert_eq!(decode(b"a: 1\nb: h\xe4\n".to_vec()), Err(DecodeError::NotUtf8 { line: 2 }));
        assert_eq!(decode_environment(b"A=1\n# h\xe4\nB=2".to_vec()).as_deref(), Ok("A=1\n# h\u{fffd}\nB=2"));
        assert_eq!(decode_environment(b"A=1\nB=h\xe4".to_vec()), Err(DecodeError::NotUtf8 { line: 2 }));
    }
}
