//! Git protocol version 2 messages, framed as length-prefixed pkt-lines.

use std::io::{self, Read};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("the response is not from a Git server")]
    Malformed,
    #[error("the server is too old: it does not support Git protocol version 2")]
    Version,
    #[error("the server reported: {0}")]
    Refused(String),
}

/// A data line or a section marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Line<'a> {
    Text(&'a [u8]),
    /// `0000` and `0002`
    End,
    /// `0001`
    Delimiter,
}

/// Consumes the next pkt-line.
pub fn line<'a>(rest: &mut &'a [u8]) -> Result<Option<Line<'a>>, WireError> {
    if rest.is_empty() {
        return Ok(None);
    }
    let (length, after) = rest.split_at_checked(4).ok_or(WireError::Malformed)?;
    let length = std::str::from_utf8(length).ok().and_then(|text| usize::from_str_radix(text, 16).ok());
    let (found, after) = match length.ok_or(WireError::Malformed)? {
        0 | 2 => (Line::End, after),
        1 => (Line::Delimiter, after),
        length => {
            let text = length.checked_sub(4).and_then(|length| after.split_at_checked(length));
            let (text, after) = text.ok_or(WireError::Malformed)?;
            (Line::Text(text), after)
        }
    };
    *rest = after;
    if let Line::Text(text) = found
        && let Some(problem) = text.strip_prefix(b"ERR ")
    {
        return Err(WireError::Refused(String::from_utf8_lossy(problem).trim().to_owned()));
    }
    Ok(Some(found))
}

/// The length of the next pkt-line, including its four-digit prefix. `None` if the prefix is incomplete.
pub fn length(rest: &[u8]) -> Result<Option<usize>, WireError> {
    let Some(digits) = rest.first_chunk::<4>() else { return Ok(None) };
    let length = std::str::from_utf8(digits).ok().and_then(|text| usize::from_str_radix(text, 16).ok());
    length.map(|length| Some(length.max(4))).ok_or(WireError::Malformed)
}

/// Whether an SSH server's first response uses protocol version 2.
pub fn has_version_2(mut response: &[u8]) -> Result<bool, WireError> {
    Ok(matches!(line(&mut response)?, Some(Line::Text(text)) if text.trim_ascii_end() == b"version 2"))
}

/// Checks the server's capabilities.
pub fn check_capabilities(mut response: &[u8]) -> Result<(), WireError> {
    let mut is_git = false;
    while let Some(found) = line(&mut response)? {
        let Line::Text(text) = found else { continue };
        match text.trim_ascii_end() {
            b"version 2" => return Ok(()),
            text if text.starts_with(b"# service=git-upload-pack") => is_git = true,
            _ => {}
        }
    }
    Err(if is_git { WireError::Version } else { WireError::Malformed })
}

/// Encodes a command with its arguments.
pub fn command(name: &str, arguments: &[String]) -> Vec<u8> {
    let mut request = Vec::new();
    let mut put = |text: &str| request.extend(format!("{:04x}{text}\n", text.len() + 5).into_bytes());
    put(&format!("command={name}"));
    put("agent=stack");
    put("object-format=sha1");
    request.extend(b"0001");
    for argument in arguments {
        request.extend(format!("{:04x}{argument}\n", argument.len() + 5).into_bytes());
    }
    request.extend(b"0000");
    request
}

/// The command that lists all refs.
pub fn ls_refs() -> Vec<u8> {
    command("ls-refs", &["peel", "symrefs"].map(str::to_owned))
}

/// The command that fetches one commit, or an annotated tag with its commit.
pub fn fetch(object: &str) -> Vec<u8> {
    let arguments = ["no-progress", "ofs-delta"].map(str::to_owned).into_iter();
    let more = [format!("want {object}"), "deepen 1".to_owned(), "done".to_owned()];
    command("fetch", &arguments.chain(more).collect::<Vec<String>>())
}

/// Like `fetch`, for servers without protocol version 2. Returns two messages; the second is sent after the server
/// responds to the first.
pub fn old_fetch(object: &str) -> (Vec<u8>, Vec<u8>) {
    let want = format!("want {object} side-band-64k ofs-delta shallow no-progress agent=stack\n");
    let request = format!("{:04x}{want}000ddeepen 1\n0000", want.len() + 4);
    (request.into_bytes(), b"0009done\n".to_vec())
}

/// The line that precedes the pack in a version 2 response.
pub const PACK_FOLLOWS: &[u8] = b"000dpackfile\n";

/// A ref and its commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    /// `HEAD`, `refs/heads/main`
    pub name: String,
    /// The object that the ref points to: a commit or an annotated tag.
    pub hash: String,
    /// The commit hash, with annotated tags peeled.
    pub commit: String,
}

/// Parses the response to `ls-refs`.
pub fn names(mut response: &[u8]) -> Result<Vec<Name>, WireError> {
    let mut names = Vec::new();
    while let Some(Line::Text(text)) = line(&mut response)? {
        let text = String::from_utf8_lossy(text);
        let mut parts = text.trim_end().split(' ');
        let (hash, name) = (parts.next().unwrap_or_default(), parts.next().ok_or(WireError::Malformed)?);
        let commit = parts.find_map(|part| part.strip_prefix("peeled:")).unwrap_or(hash);
        names.push(Name { name: name.to_owned(), hash: hash.to_owned(), commit: commit.to_owned() });
    }
    Ok(names)
}

/// Parses the ref advertisement of a server without version 2.
pub fn advertised(mut response: &[u8]) -> Result<Vec<Name>, WireError> {
    let mut names: Vec<Name> = Vec::new();
    while let Some(Line::Text(text)) = line(&mut response)? {
        // Capabilities follow the first ref.
        let text = String::from_utf8_lossy(text.split(|byte| *byte == 0).next().unwrap_or_default());
        let (hash, name) = text.trim_end().split_once(' ').ok_or(WireError::Malformed)?;
        match name.strip_suffix("^{}") {
            // An empty repository advertises only capabilities.
            Some("capabilities") => {}
            Some(tag) => {
                names.iter_mut().filter(|known| known.name == tag).for_each(|tag| hash.clone_into(&mut tag.commit))
            }
            None if hash.len() == 40 => {
                names.push(Name { name: name.to_owned(), hash: hash.to_owned(), commit: hash.to_owned() });
            }
            // `version 1`, `shallow HASH`
            None => {}
        }
    }
    Ok(names)
}

/// Resolves a branch, tag or hash. Branches take precedence. A hash has no ref name.
pub fn resolve(names: &[Name], requested: Option<&str>) -> Option<Name> {
    let find = |name: &str| names.iter().find(|found| found.name == name).cloned();
    let Some(requested) = requested else { return find("HEAD") };
    let places = ["refs/heads/", "refs/tags/", "refs/", ""];
    let is_hash = requested.len() == 40 && requested.bytes().all(|byte| byte.is_ascii_hexdigit());
    places.iter().find_map(|place| find(&format!("{place}{requested}"))).or_else(|| {
        let hash = is_hash.then(|| requested.to_ascii_lowercase())?;
        Some(Name { name: String::new(), commit: hash.clone(), hash })
    })
}

/// Extracts the pack from a `fetch` response, chunk by chunk.
pub fn pack(mut response: impl Read, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let (mut is_pack, mut buffer) = (false, Vec::new());
    loop {
        buffer.clear();
        response.by_ref().take(4).read_to_end(&mut buffer)?;
        let length = std::str::from_utf8(&buffer).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
        response.by_ref().take(length.unwrap_or_default().saturating_sub(4)).read_to_end(&mut buffer)?;
        let text = match line(&mut buffer.as_slice()).map_err(io::Error::other)? {
            None if is_pack => return Ok(()),
            None => return Err(io::Error::other(WireError::Malformed)),
            Some(Line::End | Line::Delimiter) => continue,
            Some(Line::Text(text)) => text,
        };
        match text.split_first() {
            _ if !is_pack => is_pack = text.trim_ascii_end() == b"packfile",
            Some((1, piece)) => take(piece)?,
            Some((3, problem)) => {
                let problem = String::from_utf8_lossy(problem).trim().to_owned();
                return Err(io::Error::other(WireError::Refused(problem)));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_and_written() {
        assert_eq!(
            String::from_utf8(command("ls-refs", &["peel".to_owned()])).unwrap(),
            "0014command=ls-refs\n0010agent=stack\n0017object-format=sha1\n00010009peel\n0000"
        );
        let (a, b) = ("a".repeat(40), "b".repeat(40));
        let text = |text: String| format!("{:04x}{text}", text.len() + 4);
        let response = [
            text(format!("{a} HEAD symref-target:refs/heads/main\n")),
            text(format!("{a} refs/heads/main\n")),
            text(format!("{a} refs/tags/v1 peeled:{b}\n")),
            "0000".to_owned(),
        ]
        .concat();
        let found = names(response.as_bytes()).unwrap();
        for (requested, commit) in [
            (None, Some(&a)),
            (Some("main"), Some(&a)),
            (Some("v1"), Some(&b)),
            (Some("refs/tags/v1"), Some(&b)),
            (Some("x"), None),
        ] {
            assert_eq!(resolve(&found, requested).map(|found| found.commit).as_ref(), commit, "{requested:?}");
        }
        assert_eq!(resolve(&found, Some("v1")).unwrap().hash, a);
        assert_eq!(resolve(&found, Some(&b.to_uppercase())).unwrap().commit, b);
        let old = [
            text(format!("{a} HEAD\0multi_ack symref=HEAD:refs/heads/main\n")),
            text(format!("{a} refs/tags/v1\n")),
            text(format!("{b} refs/tags/v1^{{}}\n")),
            "0000".to_owned(),
        ]
        .concat();
        assert_eq!(has_version_2(old.as_bytes()), Ok(false));
        let old = advertised(old.as_bytes()).unwrap();
        assert_eq!(resolve(&old, None).unwrap().commit, a);
        assert_eq!(resolve(&old, Some("v1")), resolve(&found, Some("v1")));
        let empty = text(format!("{} capabilities^{{}}\0multi_ack\n", "0".repeat(40)));
        assert_eq!(advertised(empty.as_bytes()), Ok(Vec::new()));
        assert_eq!([length(b"00"), length(b"0000"), length(b"000ba")], [Ok(None), Ok(Some(4)), Ok(Some(11))]);
        assert!(length(b"Welc").is_err());
        for wrong in ["", "00", "zzzz", "0009a", "<html>"] {
            assert!(check_capabilities(wrong.as_bytes()).is_err(), "{wrong}");
        }
        assert_eq!(names(b"000dERR a b c"), Err(WireError::Refused("a b c".to_owned())));
        let mut whole: Vec<u8> = Vec::new();
        let response = b"000dpackfile\n0007\x01ab0007\x02no0006\x01c0000";
        pack(&response[..], |piece| {
            whole.extend(piece);
            Ok(())
        })
        .unwrap();
        assert_eq!(whole, b"abc");
    }
}
