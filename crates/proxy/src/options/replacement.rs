//! Pure. Redirects and rewrites with regular expressions.

use std::borrow::Cow;

use http::request::Parts;
use http::{Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use regex::bytes::{Captures, Regex, RegexBuilder};
use stack_proxy::protocol;

use crate::body::Content;
use crate::handler::{Target, with_query};
use crate::responses::{self, BAD_TARGET, Rejection};

/// Plain characters in a path that have a meaning in a query.
const QUERY_SYNTAX: &AsciiSet = &CONTROLS.add(b'&').add(b'+').add(b';');

pub struct Replacement {
    pattern: Regex,
    config: protocol::Replacement,
}

impl Replacement {
    pub fn new(config: &protocol::Replacement) -> Result<Self, regex::Error> {
        Ok(Self { pattern: RegexBuilder::new(&config.pattern).unicode(false).build()?, config: config.clone() })
    }

    /// A part of the path that goes into the query cannot add parameters to it.
    fn expand(&self, groups: &Captures<'_>) -> Vec<u8> {
        let expand = |template: &str| {
            let mut text = Vec::new();
            groups.expand(template.as_bytes(), &mut text);
            text
        };
        let to = &self.config.to;
        let (path, query) = to.split_at(to.find('?').filter(|_| !self.config.matches_url).unwrap_or(to.len()));
        let mut text = expand(path);
        for part in query.split_inclusive(['&', '+', ';']) {
            let template = part.trim_end_matches(['&', '+', ';']);
            text.extend(
                percent_encode(&expand(template), QUERY_SYNTAX)
                    .flat_map(str::bytes)
                    .chain(part.bytes().skip(template.len())),
            );
        }
        text
    }

    fn apply(&self, text: &str) -> Option<String> {
        let Cow::Owned(replaced) =
            self.pattern.replace_all(text.as_bytes(), |groups: &Captures<'_>| self.expand(groups))
        else {
            return None;
        };
        Some(String::from_utf8_lossy(&replaced).into_owned())
    }

    /// `None` if the rule does not match, or leads to the same URL.
    pub fn redirect(&self, target: &Target, request: &Parts) -> Option<Result<Response<Content>, Rejection>> {
        let url = || target.base_url() + &with_query(request.uri.path(), request);
        let location = if self.config.matches_url {
            self.apply(&url())?
        } else {
            let replaced = self.apply(request.uri.path())?;
            let (before, fragment) = replaced.split_at(replaced.find('#').unwrap_or(replaced.len()));
            let location = with_query(before, request) + fragment;
            // Only the rule may name another host. A captured `//host` or `https://host` stays a path.
            let is_absolute = ["http://", "https://"].iter().any(|scheme| self.config.to.starts_with(scheme));
            if is_absolute { location } else { format!("{}/{}", target.base_url(), location.trim_start_matches('/')) }
        };
        let status =
            if self.config.is_permanent { StatusCode::PERMANENT_REDIRECT } else { StatusCode::TEMPORARY_REDIRECT };
        (location != url()).then(|| responses::redirect(status, location))
    }
}

/// The path after the first rule that matches. It must not lead out of the directory that the rule has put it into.
pub fn rewrite(rules: &[Replacement], path: &str) -> Result<Option<String>, Rejection> {
    let Some(target) = rules.iter().find_map(|rule| rule.apply(path)) else { return Ok(None) };
    let decoded = percent_decode_str(target.split('?').next().unwrap_or_default()).decode_utf8_lossy();
    if decoded.split(['/', '\\', ';']).any(|segment| segment == "..") {
        return Err(BAD_TARGET);
    }
    Ok(Some(if target.starts_with('/') { target } else { format!("/{target}") }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_match_is_replaced_once() {
        for (pattern, to, expected) in [("_", "-", "/a-b-c"), ("(.*)", "/x$1", "/x/a_b_c")] {
            let config = protocol::Replacement { pattern: pattern.to_owned(), to: to.to_owned(), ..Default::default() };
            assert_eq!(Replacement::new(&config).unwrap().apply("/a_b_c").unwrap(), expected);
        }
    }

    #[test]
    fn a_captured_path_adds_no_parameter() {
        let (pattern, to) = ("^/(.*)".to_owned(), "/$1?page=$1&role=a+b".to_owned());
        let rule =
            Replacement::new(&protocol::Replacement { pattern, to, matches_url: false, is_permanent: false }).unwrap();
        assert_eq!(rule.apply("/c+%20&role=x").unwrap(), "/c+%20&role=x?page=c%2B%20%26role=x&role=a+b");
    }
}
