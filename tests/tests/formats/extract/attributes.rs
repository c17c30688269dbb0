//! The arguments of attributes such as `#[serde(default, rename = "name")]`.

use proc_macro2::{TokenStream, TokenTree};
use syn::{Attribute, Meta};

/// Keys and values. A string is unquoted, and a key without a value has an empty one.
pub struct Arguments(Vec<(String, String)>);

impl Arguments {
    /// Collects the arguments of all attributes with this name.
    pub fn of(attributes: &[Attribute], name: &str) -> Self {
        let lists = attributes.iter().filter_map(|attribute| match &attribute.meta {
            Meta::List(list) if list.path.is_ident(name) => Some(split(list.tokens.clone(), ',')),
            _ => None,
        });
        let argument = |tokens: Vec<TokenTree>| {
            let mut sides = split(tokens, '=').into_iter().map(|side| side.iter().map(text).collect::<String>());
            (sides.next().unwrap_or_default(), sides.collect())
        };
        Self(lists.flatten().map(argument).collect())
    }

    /// Fails on a key whose effect on the format is unknown.
    pub fn known(self, keys: &[&str]) -> Self {
        for (key, _) in &self.0 {
            assert!(keys.contains(&key.as_str()), "teach tests/formats/extract the effect of the attribute `{key}`");
        }
        self
    }

    pub fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.all(key).next()
    }

    pub fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }
}

pub fn derives(attributes: &[Attribute], name: &str) -> bool {
    Arguments::of(attributes, "derive").0.iter().any(|(path, _)| path.rsplit("::").next() == Some(name))
}

/// Whether it has `#[default]`.
pub fn is_default(variant: &syn::Variant) -> bool {
    variant.attrs.iter().any(|attribute| attribute.path().is_ident("default"))
}

/// The non-empty runs of tokens between separators.
pub fn split(tokens: impl IntoIterator<Item = TokenTree>, separator: char) -> Vec<Vec<TokenTree>> {
    let tokens = Vec::from_iter(tokens);
    let runs = tokens.split(|token| matches!(token, TokenTree::Punct(punct) if punct.as_char() == separator));
    runs.filter(|run| !run.is_empty()).map(<[_]>::to_vec).collect()
}

/// The value of a string literal.
pub fn string(token: &TokenTree) -> Option<String> {
    let TokenTree::Literal(literal) = token else { return None };
    match syn::Lit::new(literal.clone()) {
        syn::Lit::Str(text) => Some(text.value()),
        syn::Lit::ByteStr(bytes) => String::from_utf8(bytes.value()).ok(),
        syn::Lit::Char(character) => Some(character.value().into()),
        _ => None,
    }
}

/// The string literals at any depth.
pub fn strings(tokens: TokenStream) -> Vec<String> {
    let of_token = |token| match token {
        TokenTree::Group(group) => strings(group.stream()),
        other => Vec::from_iter(string(&other)),
    };
    tokens.into_iter().flat_map(of_token).collect()
}

fn text(token: &TokenTree) -> String {
    string(token).unwrap_or_else(|| token.to_string())
}
