//! Pure. Requests about images: credentials in headers, changes in Dockerfile syntax.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::alphabet::{Alphabet, STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;
use stack_images::{Credentials, FoundImage, ImportChanges};

use super::{DecodeError, Parameters, json};

/// URL-safe base64, which Docker's clients send, with or without padding.
const URL_SAFE_BASE64: GeneralPurpose = lenient(&URL_SAFE);
/// Standard base64, which some other clients send.
const STANDARD_BASE64: GeneralPurpose = lenient(&STANDARD);

const fn lenient(alphabet: &Alphabet) -> GeneralPurpose {
    GeneralPurpose::new(alphabet, GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent))
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageRequestError {
    #[error(transparent)]
    Parameter(#[from] DecodeError),
    #[error("limit {limit} is outside the range of [1, 100]")]
    SearchLimit { limit: i64 },
    #[error("invalid index name ({term}): leave the scheme out, as in `registry.example.com/busybox`")]
    SearchTerm {
        /// The input, truncated to 200 characters.
        term: String,
    },
    #[error("invalid change `{change}`: {problem}")]
    Change {
        /// The input, truncated to 200 characters.
        change: String,
        problem: &'static str,
    },
}

/// The credentials that clients send.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Login {
    pub username: String,
    /// The password or access token.
    pub password: String,
    /// The user name and password, as base64-encoded `name:password`.
    pub auth: String,
    /// The registry.
    pub serveraddress: String,
    /// A token from an earlier login.
    pub identitytoken: String,
    /// A bearer token.
    pub registrytoken: String,
}

impl Login {
    /// The credentials, or `None` if there are no usable ones.
    pub fn credentials(&self) -> Option<Credentials> {
        let known_as = |username: &str, password: &str| {
            Some(Credentials { username: username.to_owned(), password: password.to_owned() })
        };
        if !self.registrytoken.is_empty() {
            return known_as(Credentials::REGISTRY_TOKEN, &self.registrytoken);
        }
        if !self.identitytoken.is_empty() {
            return known_as(Credentials::IDENTITY_TOKEN, &self.identitytoken);
        }
        if !self.username.is_empty() {
            return known_as(&self.username, &self.password);
        }
        let pair = decoded(&self.auth).and_then(|bytes| String::from_utf8(bytes).ok())?;
        let (username, password) = pair.split_once(':')?;
        known_as(username, password)
    }
}

fn decoded(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_BASE64.decode(text.trim()).or_else(|_| STANDARD_BASE64.decode(text.trim())).ok()
}

/// Parses the `X-Registry-Auth` header. As in Docker, a malformed header is ignored, because old clients send malformed
/// values.
pub fn registry_auth(header: Option<&str>) -> Option<Credentials> {
    let login: Login = json::from_value(serde_json::from_slice(&decoded(header?)?).ok()?).ok()?;
    login.credentials()
}

/// Parses the `X-Registry-Config` header into credentials by registry name.
pub fn registry_config(header: Option<&str>) -> Vec<(String, Credentials)> {
    let read = |bytes: Vec<u8>| serde_json::from_slice::<BTreeMap<String, serde_json::Value>>(&bytes).ok();
    let logins = header.and_then(decoded).and_then(read).unwrap_or_default();
    let credentials = |(address, login): (String, serde_json::Value)| {
        let login: Login = json::from_value(login).ok()?;
        Some((stack_oci::registry_name(&address).to_owned(), login.credentials()?))
    };
    logins.into_iter().filter_map(credentials).collect()
}

/// An image search request.
#[derive(Debug, PartialEq, Eq)]
pub struct Search {
    /// The search term, prefixed with the registry unless that is Docker Hub.
    pub term: String,
    /// Maximum number of results.
    pub limit: u8,
    /// Filters by whether an image is official.
    pub is_official: Option<bool>,
    /// Filters by whether an image is an automated build.
    pub is_automated: Option<bool>,
    /// Minimum number of stars.
    pub stars: i64,
}

impl Search {
    /// The default result limit.
    const DEFAULT_LIMIT: u8 = 25;

    /// # Errors
    /// Fails if the limit or a filter is invalid, or the term has a scheme.
    pub fn decode(parameters: &Parameters) -> Result<Self, ImageRequestError> {
        let filters = parameters.filters()?;
        if let Some(name) = filters.names().find(|name| !["is-official", "is-automated", "stars"].contains(name)) {
            return Err(DecodeError::Filter { name: name.to_owned() }.into());
        }
        let flag = |name: &'static str| match filters.values(name) {
            [] => Ok(None),
            [value] if matches!(value.as_str(), "1" | "true") => Ok(Some(true)),
            [value] if matches!(value.as_str(), "0" | "false") => Ok(Some(false)),
            values => Err(DecodeError::FilterValue { name, value: format!("[{}]", values.join(" ")) }),
        };
        // The highest value wins.
        let mut stars = 0;
        for value in filters.values("stars") {
            let wrong = || DecodeError::FilterValue { name: "stars", value: value.clone() };
            stars = stars.max(value.parse().map_err(|_| wrong())?);
        }
        let limit = match parameters.number("limit")? {
            None | Some(0) => Self::DEFAULT_LIMIT,
            Some(limit) => u8::try_from(limit)
                .ok()
                .filter(|limit| (1..=100).contains(limit))
                .ok_or(ImageRequestError::SearchLimit { limit })?,
        };
        let term = parameters.text("term").unwrap_or_default().to_owned();
        if term.contains("://") {
            return Err(ImageRequestError::SearchTerm { term: term.chars().take(200).collect() });
        }
        Ok(Self { term, limit, is_official: flag("is-official")?, is_automated: flag("is-automated")?, stars })
    }

    /// Whether an image passes the filters.
    pub fn wants(&self, image: &FoundImage) -> bool {
        self.is_official.is_none_or(|requested| image.is_official == requested) && image.star_count >= self.stars
    }
}

/// Applies changes in Dockerfile syntax, such as `CMD ["sh"]` and `ENV NAME=value`.
///
/// `environment` provides the variables that values refer to. Unset ones expand to an empty string.
///
/// # Errors
/// Returns the first invalid change.
pub fn changes(all: &[String], environment: &[String]) -> Result<ImportChanges, ImageRequestError> {
    let mut made = ImportChanges::default();
    for change in all.iter().map(|change| change.trim()).filter(|change| !change.is_empty()) {
        let fail = |problem| ImageRequestError::Change { change: change.chars().take(200).collect(), problem };
        let (word, rest) =
            change.split_once(char::is_whitespace).ok_or_else(|| fail("the instruction has no value"))?;
        let rest = rest.trim();
        let words = || -> Result<Vec<String>, ImageRequestError> {
            if rest.starts_with('[') {
                return serde_json::from_str(rest).map_err(|_| fail("expected a JSON array of strings"));
            }
            Ok(["/bin/sh", "-c", rest].map(str::to_owned).to_vec())
        };
        let list = || rest.split_whitespace().map(str::to_owned);
        match word.to_ascii_uppercase().as_str() {
            "CMD" => made.cmd = Some(words()?),
            "ENTRYPOINT" => made.entrypoint = Some(words()?),
            "ENV" => made.env.extend(
                pairs(rest, environment).map_err(fail)?.into_iter().map(|(key, value)| format!("{key}={value}")),
            ),
            "LABEL" => made.labels.extend(pairs(rest, environment).map_err(fail)?),
            "EXPOSE" => made.exposed_ports.extend(list()),
            "VOLUME" if rest.starts_with('[') => {
                made.volumes.extend(
                    serde_json::from_str::<Vec<String>>(rest).map_err(|_| fail("expected a JSON array of strings"))?,
                );
            }
            "VOLUME" => made.volumes.extend(list()),
            "USER" => made.user = Some(rest.to_owned()),
            "WORKDIR" => made.working_dir = Some(rest.to_owned()),
            "STOPSIGNAL" => made.stop_signal = Some(rest.to_owned()),
            "ONBUILD" | "HEALTHCHECK" => return Err(fail("this instruction is not supported here")),
            _ => return Err(fail("expected CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, STOPSIGNAL, USER, VOLUME or WORKDIR")),
        }
    }
    Ok(made)
}

/// Expands the variable after a `$`, with or without braces. Without a name, the `$` is literal.
fn variable(characters: &mut std::iter::Peekable<std::str::Chars<'_>>, environment: &[String]) -> String {
    let braced = characters.next_if_eq(&'{').is_some();
    let mut name = String::new();
    while let Some(next) = characters.next_if(|next| next.is_ascii_alphanumeric() || *next == '_') {
        name.push(next);
    }
    if braced {
        characters.next_if_eq(&'}');
    } else if name.is_empty() {
        return "$".to_owned();
    }
    let found = environment.iter().find_map(|entry| entry.strip_prefix(&name)?.strip_prefix('='));
    found.unwrap_or_default().to_owned()
}

/// Parses `KEY=value KEY2="a value"`, or the legacy `KEY value`.
fn pairs(text: &str, environment: &[String]) -> Result<BTreeMap<String, String>, &'static str> {
    let mut found = BTreeMap::new();
    let first = text.split_whitespace().next().unwrap_or_default();
    if !first.contains('=') {
        let (key, value) = text.split_once(char::is_whitespace).ok_or("a key has no value")?;
        let (mut characters, mut whole) = (value.trim().chars().peekable(), String::new());
        while let Some(next) = characters.next() {
            if next == '$' { whole.push_str(&variable(&mut characters, environment)) } else { whole.push(next) }
        }
        found.insert(key.to_owned(), whole);
        return Ok(found);
    }
    let mut characters = text.chars().peekable();
    loop {
        while characters.next_if(|next| next.is_whitespace()).is_some() {}
        if characters.peek().is_none() {
            return Ok(found);
        }
        let (mut key, mut value, mut in_value, mut quote) = (String::new(), String::new(), false, None);
        while let Some(&next) = characters.peek() {
            if quote.is_none() && next.is_whitespace() {
                break;
            }
            characters.next();
            let part = if in_value { &mut value } else { &mut key };
            match (next, quote) {
                ('=', None) if !in_value => in_value = true,
                ('\\', None | Some('"')) => part.extend(characters.next()),
                ('$', None | Some('"')) => part.push_str(&variable(&mut characters, environment)),
                (mark @ ('"' | '\''), None) => quote = Some(mark),
                (mark, Some(open)) if mark == open => quote = None,
                (other, _) => part.push(other),
            }
        }
        if quote.is_some() {
            return Err("unterminated quote");
        }
        if key.is_empty() || !in_value {
            return Err("expected KEY=value");
        }
        found.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_a_header() {
        let encode = |text: &str| base64::engine::general_purpose::URL_SAFE.encode(text);
        let found = |header: &str| registry_auth(Some(header)).map(|found| (found.username, found.password));
        let known = |name: &str, password: &str| Some((name.to_owned(), password.to_owned()));
        assert_eq!(found(&encode(r#"{"username":"a","password":"b","serveraddress":"x"}"#)), known("a", "b"));
        assert_eq!(found(&encode(r#"{"Username":"a","password":"b","auth":null,"email":null}"#)), known("a", "b"));
        assert_eq!(found(encode(r#"{"auth":"YTpiOmM="}"#).trim_end_matches('=')), known("a", "b:c"));
        let usual = base64::engine::general_purpose::STANDARD.encode(r#"{"username":"a","password":"ÿ~~?>>ü"}"#);
        assert!(usual.contains(['+', '/']));
        assert_eq!(found(&usual), known("a", "ÿ~~?>>ü"));
        assert_eq!(found(&encode(r#"{"username":"a","identitytoken":"x"}"#)), known("<token>", "x"));
        assert_eq!(found(&encode(r#"{"registrytoken":"y"}"#)), known("<registry-token>", "y"));
        assert_eq!(registry_auth(None), None);
        for nothing in [encode("{}"), encode("null"), encode("hunter2"), "%%%".to_owned(), String::new()] {
            assert_eq!(registry_auth(Some(&nothing)), None, "{nothing}");
        }
    }

    #[test]
    fn changes_in_dockerfile_syntax() {
        let all = [
            "CMD [\"sh\", \"-c\", \"x\"]",
            "entrypoint run it",
            "ENV A=1 B=\"two words\" C=it\\ is",
            "ENV OLD a b",
            "LABEL x=y",
            "EXPOSE 80 53/udp",
            "VOLUME /a /b",
            "VOLUME [\"/c\"]",
            "USER 7",
            "WORKDIR /w",
            "STOPSIGNAL INT",
        ];
        let made = changes(&all.map(str::to_owned), &[]).unwrap();
        assert_eq!(made.cmd.unwrap(), ["sh", "-c", "x"]);
        assert_eq!(made.entrypoint.unwrap(), ["/bin/sh", "-c", "run it"]);
        assert_eq!(made.env, ["A=1", "B=two words", "C=it is", "OLD=a b"]);
        assert_eq!(made.exposed_ports, ["80", "53/udp"]);
        assert_eq!(made.volumes, ["/a", "/b", "/c"]);
        for wrong in ["CMD", "COPY a b", "ENV \"A=b", "LABEL =x", "CMD [1]", "HEALTHCHECK NONE"] {
            assert!(changes(&[wrong.to_owned()], &[]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn values_refer_to_variables() {
        let environment = ["PATH=/bin".to_owned(), "EMPTY=".to_owned()];
        let made = |text: &str| changes(&[text.to_owned()], &environment).unwrap().env;
        assert_eq!(made("ENV PATH=/x:$PATH"), ["PATH=/x:/bin"]);
        assert_eq!(made("ENV PATH /x:${PATH}"), ["PATH=/x:/bin"]);
        assert_eq!(
            made(r#"ENV A="${PATH}s $EMPTY$NONE." B='$PATH' C=\$PATH D=5$"#),
            ["A=/bins .", "B=$PATH", "C=$PATH", "D=5$"]
        );
    }
}
