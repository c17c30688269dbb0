//! Pure. Reads XML responses by the local names of their elements. Providers use different namespaces, or none.

use xmlparser::{ElementEnd, Token, Tokenizer};

/// Deeper than any response. It also bounds the recursion that drops a tree.
const MAX_DEPTH: usize = 32;

/// An element without its attributes.
#[derive(Debug, Default)]
pub(super) struct Element<'a> {
    pub name: &'a str,
    text: String,
    children: Vec<Element<'a>>,
}

impl<'a> Element<'a> {
    /// The root of a document. Returns `None` if it is malformed or incomplete.
    pub fn parse(document: &'a str) -> Option<Self> {
        let mut open: Vec<Self> = Vec::new();
        // Servers send spaces to keep a slow request alive.
        for token in Tokenizer::from(document.trim_start()) {
            match token.ok()? {
                Token::ElementStart { .. } if open.len() == MAX_DEPTH => return None,
                Token::ElementStart { local, .. } => open.push(Self { name: local.as_str(), ..Self::default() }),
                Token::Text { text } => open.last_mut()?.text.push_str(&unescape(&text)?),
                Token::Cdata { text, .. } => open.last_mut()?.text.push_str(&text),
                Token::ElementEnd { end: ElementEnd::Close(..) | ElementEnd::Empty, .. } => {
                    let closed = open.pop()?;
                    match open.last_mut() {
                        Some(parent) => parent.children.push(closed),
                        None => return Some(closed),
                    }
                }
                _ => {}
            }
        }
        None
    }

    pub fn children(&self, name: &str) -> impl Iterator<Item = &Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// The text of the first child with this name, unless it is empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.children(name).next().map(|child| child.text.as_str()).filter(|text| !text.is_empty())
    }
}

fn unescape(text: &str) -> Option<String> {
    let mut parts = text.split('&');
    let mut plain = parts.next()?.to_owned();
    for part in parts {
        let (entity, rest) = part.split_once(';')?;
        plain.push(match entity {
            "amp" => '&',
            "lt" => '<',
            "gt" => '>',
            "quot" => '"',
            "apos" => '\'',
            _ => char::from_u32(match entity.strip_prefix("#x") {
                Some(hexadecimal) => u32::from_str_radix(hexadecimal, 16).ok()?,
                None => entity.strip_prefix('#')?.parse().ok()?,
            })?,
        });
        plain.push_str(rest);
    }
    Some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_and_escapes_are_resolved() {
        let document = " <?xml version='1.0'?>\n<s:A xmlns:s='x'><s:B>a&amp;&#34;&#x41;<![CDATA[&]]></s:B><C/></s:A>";
        let root = Element::parse(document).unwrap();
        assert_eq!((root.name, root.text("B"), root.text("C")), ("A", Some("a&\"A&"), None));
    }

    #[test]
    fn broken_documents_are_rejected() {
        let deep = "<A>".repeat(100) + &"</A>".repeat(100);
        for document in ["", "text", "<A><B>1</B>", "<A>&nbsp;</A>", "<A>&</A>", &deep] {
            assert!(Element::parse(document).is_none(), "{document}");
        }
    }
}
