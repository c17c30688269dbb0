//! Pure. Converts POSIX ACLs between the kernel's xattr format (`linux/posix_acl_xattr.h`) and GNU tar's text format
//! (acl(5)).

/// Format version at the start of the xattr.
const VERSION: u32 = 2;
/// GNU tar's PAX keys and the corresponding xattr names.
pub(super) const KEYS: [(&str, &str); 2] =
    [("SCHILY.acl.access", "system.posix_acl_access"), ("SCHILY.acl.default", "system.posix_acl_default")];
/// The id stored in entries that have no user or group id.
const NO_ID: u32 = u32::MAX;

/// Entry tags in xattr order, each with its keyword in the text format and whether the entry has an id.
const TAGS: [(u16, &str, bool); 6] = [
    (0x01, "user", false),
    (0x02, "user", true),
    (0x04, "group", false),
    (0x08, "group", true),
    (0x10, "mask", false),
    (0x20, "other", false),
];

/// Formats an ACL xattr as text, one entry per line. Returns `None` if it is malformed.
pub(super) fn to_text(value: &[u8]) -> Option<String> {
    let (version, entries) = value.split_first_chunk::<4>()?;
    if u32::from_le_bytes(*version) != VERSION || entries.len() % 8 != 0 {
        return None;
    }
    let mut text = String::new();
    for entry in entries.as_chunks::<8>().0 {
        let number = |at: usize| Some(u16::from_le_bytes([*entry.get(at)?, *entry.get(at + 1)?]));
        let (tag, permissions) = (number(0)?, number(2)?);
        let id = u32::from_le_bytes(*entry.last_chunk::<4>()?);
        let (_, word, has_id) = TAGS.iter().find(|(known, ..)| *known == tag)?;
        let id = if *has_id { id.to_string() } else { String::new() };
        let letter = |bit: u16, letter: char| if permissions & bit == 0 { '-' } else { letter };
        text.push_str(&format!("{word}:{id}:{}{}{}\n", letter(4, 'r'), letter(2, 'w'), letter(1, 'x')));
    }
    Some(text)
}

/// Parses ACL text into an xattr. Entries with a user name but no numeric id are skipped, because the name may map to a
/// different user on this host. Returns `None` if the text is malformed or no entries remain.
pub(super) fn from_text(text: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(text).ok()?;
    let mut entries = Vec::new();
    for line in text.split(['\n', ',']).map(|line| line.split('#').next().unwrap_or_default().trim()) {
        if line.is_empty() {
            continue;
        }
        let fields: Vec<&str> = line.split(':').map(str::trim).collect();
        let [word, name, permissions, rest @ ..] = fields.as_slice() else { return None };
        let (tag, _, has_id) =
            TAGS.iter().find(|(_, known, has_id)| known.starts_with(word) && *has_id != name.is_empty())?;
        let id = match has_id {
            false => NO_ID,
            // An optional fourth field holds the numeric id for the name.
            true => match rest.first().unwrap_or(name).parse() {
                Ok(id) => id,
                Err(_) => continue,
            },
        };
        let bit = |letter: char, bit: u16| if permissions.contains(letter) { bit } else { 0 };
        entries.push((*tag, id, bit('r', 4) | bit('w', 2) | bit('x', 1)));
    }
    entries.sort_unstable();
    let entry = |(tag, id, permissions): &(u16, u32, u16)| {
        let [one, two] = tag.to_le_bytes();
        let [three, four] = permissions.to_le_bytes();
        [one, two, three, four].into_iter().chain(id.to_le_bytes())
    };
    (!entries.is_empty()).then(|| VERSION.to_le_bytes().into_iter().chain(entries.iter().flat_map(entry)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "user::rw-\nuser:1000:r--\ngroup::r-x\ngroup:50:---\nmask::r-x\nother::---\n";

    #[test]
    fn text_and_xattr_round_trip() {
        let value = from_text(TEXT.as_bytes()).expect("an attribute");
        assert_eq!(value.len(), 4 + 6 * 8);
        assert_eq!(to_text(&value).as_deref(), Some(TEXT));
        // Variants produced by other tar implementations.
        let others = "other::---,u::rw-,user:lisa:r--:1000,group::r-x,group:50:---,mask::r-x # effective";
        assert_eq!(from_text(others.as_bytes()), Some(value));
    }

    #[test]
    fn names_without_an_id_and_malformed_values_are_skipped() {
        assert_eq!(from_text(b"user:lisa:r--"), None);
        assert_eq!(from_text(b"nobody"), None);
        assert_eq!((to_text(b""), to_text(&[2, 0, 0, 0, 1]), to_text(&[1, 0, 0, 0])), (None, None, None));
    }
}
