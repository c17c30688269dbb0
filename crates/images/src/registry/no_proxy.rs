//! Pure. Matches the `NO_PROXY` entries that Docker supports but reqwest does not: `*.domain`, `host:port`, and `*` for
//! IP addresses.

use reqwest::Url;

/// Whether `list` exempts the URL from the proxy. Subnets are left to reqwest.
pub(super) fn exempts(list: &str, url: &Url) -> bool {
    let Some(host) = url.host_str() else { return false };
    let port = format!(":{}", url.port_or_known_default().unwrap_or_default());
    list.to_ascii_lowercase().split(',').map(str::trim).any(|entry| {
        let name = entry.strip_suffix(&port).unwrap_or(entry);
        let domain = name.trim_start_matches("*.").trim_start_matches('.');
        let is_below = !domain.is_empty() && url.domain().is_some_and(|host| host.ends_with(&format!(".{domain}")));
        entry == "*" || name == host || is_below
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn wildcards_and_ports_match() {
        for (list, url, expected) in [
            ("x, *.Corp.test", "https://a.b.corp.test:5000", true),
            ("*.corp.test", "https://corp.test", false),
            ("*.corp.test", "https://othercorp.test", false),
            ("corp.test:443", "https://a.corp.test", true),
            ("corp.test:5000", "https://corp.test", false),
            ("[fd00::1]:5000", "http://[fd00::1]:5000", true),
            ("*", "http://10.0.0.1", true),
            ("0.1", "http://10.0.0.1", false),
            ("", "https://corp.test.", false),
        ] {
            assert_eq!(super::exempts(list, &url.parse().unwrap()), expected, "{list} {url}");
        }
    }
}
