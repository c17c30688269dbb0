//! Pure. Checks the headers of requests, and rewrites them for the next hop.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{StatusCode, Version};
use ipnet::IpNet;

use crate::responses::Rejection;

pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
pub const FORWARDED_USER: HeaderName = HeaderName::from_static("x-forwarded-user");

const fn bad(reason: &'static str) -> Rejection {
    Rejection(StatusCode::BAD_REQUEST, reason)
}

/// The elements of a comma-separated header.
pub fn elements<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl DoubleEndedIterator<Item = &'a str> + use<'a> {
    headers.get_all(name).into_iter().flat_map(|value| value.to_str().unwrap_or_default().split(',')).map(str::trim)
}

/// The one host and port that the request names.
pub fn authority(request: &Parts) -> Result<HeaderValue, Rejection> {
    let mut hosts = request.headers.get_all(header::HOST).into_iter();
    match (request.uri.authority(), hosts.next(), hosts.next()) {
        (_, _, Some(_)) => Err(bad("the request has several Host headers")),
        (None, None, None) => Err(bad("the request has no Host header")),
        (Some(target), Some(host), None) if !target.as_str().as_bytes().eq_ignore_ascii_case(host.as_bytes()) => {
            Err(bad("the Host header differs from the request target"))
        }
        (_, Some(host), None) => Ok(host.clone()),
        (Some(target), None, None) => HeaderValue::from_str(target.as_str()).map_err(|_| bad("the host is invalid")),
    }
}

/// The lowercase name without its port and trailing dot.
pub fn host_name(authority: &HeaderValue) -> Result<Cow<'_, str>, Rejection> {
    let text = authority.to_str().unwrap_or_default();
    let (name, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, ""));
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'));
    let is_ipv6 = || {
        name.strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .is_some_and(|address| address.parse::<IpAddr>().is_ok())
    };
    if name.is_empty() || !(is_name || is_ipv6()) || !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(bad("the host is invalid"));
    }
    let name = name.strip_suffix('.').unwrap_or(name);
    Ok(if name.bytes().any(|byte| byte.is_ascii_uppercase()) { name.to_ascii_lowercase().into() } else { name.into() })
}

/// Rejects a body whose length servers could disagree on. `raw` contains the request's head as it was received, if that is known.
/// Otherwise hyper has removed the `Content-Length`, and closes the connection after the response.
pub fn check_framing(request: &Parts, raw: &[u8]) -> Result<(), Rejection> {
    if !request.headers.contains_key(header::TRANSFER_ENCODING) {
        return Ok(());
    }
    if elements(&request.headers, &header::TRANSFER_ENCODING).count() != 1 {
        return Err(bad("the only supported Transfer-Encoding is chunked"));
    }
    let (raw, request_line) = (String::from_utf8_lossy(raw), format!("{} {} HTTP/1.1", request.method, request.uri));
    let mut fields = raw.lines().skip_while(|line| !line.ends_with(&request_line)).take_while(|line| !line.is_empty());
    if fields.any(|line| line.split_once(':').is_some_and(|(name, _)| name.eq_ignore_ascii_case("content-length"))) {
        return Err(bad("the request has both Transfer-Encoding and Content-Length"));
    }
    Ok(())
}

/// Who sent a request, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    pub client: IpAddr,
    pub is_https: bool,
    /// The peer is a trusted proxy.
    pub is_relayed: bool,
}

impl Origin {
    /// The client for limits. One with IPv6 has a whole /64.
    pub fn subscriber(self) -> IpAddr {
        match self.client {
            IpAddr::V4(_) => self.client,
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        }
    }

    pub const fn scheme(self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }
}

/// The client is the last address in `X-Forwarded-For` that no trusted proxy has. Earlier ones may be forged.
pub fn origin(headers: &HeaderMap, peer: IpAddr, is_tls: bool, trusted: &[IpNet]) -> Origin {
    let is_trusted = |address: &IpAddr| trusted.iter().any(|network| network.contains(address));
    if !is_trusted(&peer) {
        return Origin { client: peer, is_https: is_tls, is_relayed: false };
    }
    let parse = |text: &str| {
        text.parse().or_else(|_| text.parse::<std::net::SocketAddr>().map(|with_port| with_port.ip())).ok()
    };
    let mut client = peer;
    for address in elements(headers, &FORWARDED_FOR).rev().map_while(parse) {
        client = address.to_canonical();
        if !is_trusted(&client) {
            break;
        }
    }
    let scheme = elements(headers, &FORWARDED_PROTO).next();
    Origin { client, is_https: scheme.map_or(is_tls, |scheme| scheme.eq_ignore_ascii_case("https")), is_relayed: true }
}

/// The protocol that an HTTP/1.1 request wants to switch to. Never `h2c`, whose later requests would bypass the routes.
pub fn upgrade(request: &Parts) -> Option<HeaderValue> {
    let protocol = request.headers.get(header::UPGRADE).filter(|_| request.version == Version::HTTP_11)?;
    let is_requested =
        elements(&request.headers, &header::CONNECTION).any(|option| option.eq_ignore_ascii_case("upgrade"));
    let is_http = elements(&request.headers, &header::UPGRADE).any(|name| {
        let name = name.to_ascii_lowercase();
        name.is_empty() || name.starts_with("h2") || name.starts_with("http/")
    });
    (is_requested && !is_http).then(|| protocol.clone())
}

pub fn is_grpc(request: &Parts) -> bool {
    let kind = || request.headers.get(header::CONTENT_TYPE)?.as_bytes().strip_prefix(b"application/grpc");
    request.version == Version::HTTP_2 && kind().is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let pairs =
        headers.get_all(header::COOKIE).into_iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    pairs
        .filter_map(|pair| str::from_utf8(pair).ok())
        .find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Removes the hop-by-hop headers, and those that `is_unwanted` selects.
pub fn remove_hop_by_hop(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    let is_hop_by_hop = |name: &str| {
        matches!(
            name,
            "connection"
                | "keep-alive"
                | "proxy-connection"
                | "proxy-authorization"
                | "te"
                | "transfer-encoding"
                | "upgrade"
        )
    };
    let mut names: Vec<HeaderName> =
        headers.keys().filter(|name| is_hop_by_hop(name.as_str()) || is_unwanted(name.as_str())).cloned().collect();
    if names.contains(&header::CONNECTION) {
        let options =
            elements(headers, &header::CONNECTION).filter(|option| !option.eq_ignore_ascii_case("keep-alive"));
        names.extend(options.filter_map(|option| option.parse().ok()));
    }
    names.iter().for_each(|name| drop(headers.remove(name)));
}

/// CGI and WSGI servers read `_` in a name as `-`, and PHP also `.`.
fn is_forwarding(name: &str) -> bool {
    let is_hyphenated = |name: &str| name.starts_with("x-forwarded-") || name == "x-real-ip" || name == "forwarded";
    is_hyphenated(name)
        || (name.starts_with('x') && name.contains(['_', '.']) && is_hyphenated(&name.replace(['_', '.'], "-")))
}

/// Rewrites the headers of a request for a task.
pub fn prepare(headers: &mut HeaderMap, authority: &HeaderValue, peer: &HeaderValue, origin: Origin) {
    let accepts_trailers = elements(headers, &header::TE).any(|coding| coding.eq_ignore_ascii_case("trailers"));
    // hyper answers `Expect` itself. CGI would turn `Proxy` into the variable `HTTP_PROXY`.
    remove_hop_by_hop(headers, |name| {
        matches!(name, "expect" | "proxy") || (!origin.is_relayed && is_forwarding(name))
    });
    if accepts_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    // HTTP/2 splits the header, and HTTP/1 permits only one.
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        join(headers, header::COOKIE, b"; ");
    }
    headers.insert(header::HOST, authority.clone());
    headers.append(FORWARDED_FOR, peer.clone());
    let mut client = peer.clone();
    if origin.is_relayed {
        join(headers, FORWARDED_FOR, b", ");
        client = HeaderValue::try_from(origin.client.to_string()).unwrap_or(client);
    }
    headers.insert(REAL_IP, client);
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(origin.scheme()));
    headers.entry(FORWARDED_PORT).or_insert_with(|| {
        let port = authority.to_str().ok().and_then(|text| text.rsplit_once(':')?.1.parse::<u16>().ok());
        port.map_or(HeaderValue::from_static(if origin.is_https { "443" } else { "80" }), HeaderValue::from)
    });
    headers.entry(FORWARDED_HOST).or_insert_with(|| authority.clone());
}

fn join(headers: &mut HeaderMap, name: HeaderName, separator: &[u8]) {
    let joined = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(separator);
    if let Ok(value) = HeaderValue::from_bytes(&joined) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_trusted() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        for (peer, chain, client) in [
            ("192.0.2.1", "203.0.113.9", "192.0.2.1"),
            ("10.0.0.1", "6.6.6.6, 203.0.113.9, 10.0.0.2", "203.0.113.9"),
            ("10.0.0.1", "203.0.113.9:4711", "203.0.113.9"),
            ("10.0.0.1", "6.6.6.6, nonsense", "10.0.0.1"),
        ] {
            let found = origin(&map(&[("x-forwarded-for", chain)]), peer.parse().unwrap(), false, &trusted);
            assert_eq!(found.client.to_string(), client, "{chain}");
        }
    }

    #[test]
    fn a_client_can_neither_forge_nor_remove_forwarding_headers() {
        let mut headers = map(&[
            ("connection", "x-real-ip, x-hop, host"),
            ("x-hop", "1"),
            ("x_forwarded_for", "6.6.6.6"),
            ("x.forwarded.for", "6.6.6.6"),
            ("x-forwarded-user", "root"),
            ("forwarded", "for=6.6.6.6"),
            ("x-forwarded-host", "evil.test"),
        ]);
        let origin = origin(&headers, [192, 0, 2, 1].into(), true, &[]);
        prepare(&mut headers, &HeaderValue::from_static("a.test"), &HeaderValue::from_static("192.0.2.1"), origin);
        let expected = [
            ("host", "a.test"),
            ("x-forwarded-for", "192.0.2.1"),
            ("x-real-ip", "192.0.2.1"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-host", "a.test"),
        ];
        assert_eq!(headers, map(&expected));
    }

    #[test]
    fn host_names_are_normalised_or_rejected() {
        for (text, name) in [
            ("A.Test.:443", Some("a.test")),
            ("[::1]:80", Some("[::1]")),
            ("user@a.test", None),
            ("a.test:80@evil.test", None),
            ("a.test/x", None),
            ("", None),
        ] {
            assert_eq!(host_name(&HeaderValue::from_static(text)).ok().as_deref(), name, "{text}");
        }
    }
}
