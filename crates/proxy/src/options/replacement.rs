//! Pure. Redirects and rewrites with regular expressions.

use std::borrow::Cow;

use http::request::Parts;
use http::{Response, StatusCode};
use percent_encoding::percent_decode_str;
use regex::bytes::{Regex, RegexBuilder};
use stack_proxy::protocol;

use crate::body::Content;
use crate::handler::{Target, with_query};
use crate::responses::{self, BAD_TARGET, Rejection};

pub struct Replacement {
    pattern: Regex,
    config: protocol::Replacement,
}

impl Replacement {
    pub fn new(config: &protocol::Replacement) -> Result<Self, regex::Error> {
        Ok(Self { pattern: RegexBuilder::new(&config.pattern).unicode(false).build()?, config: config.clone() })
    }

    fn apply(&self, text: &str) -> Option<String> {
        let Cow::Owned(replaced) = self.pattern.replace(text.as_bytes(), self.config.to.as_bytes()) else {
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
