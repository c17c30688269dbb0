//! Pure. Addresses of log servers.

use std::fmt;
use std::path::PathBuf;

/// The transport and address of a log server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    Udp(Address),
    Tcp(Address),
    Tls(Address, TlsFiles),
    /// A Unix stream socket.
    Unix(PathBuf),
    /// A Unix datagram socket.
    UnixDatagram(PathBuf),
    /// The socket of systemd's journal.
    Journal(PathBuf),
    /// The first of the standard local syslog sockets that exists.
    LocalSyslog,
}

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// A hostname or IP address, without brackets.
    pub host: String,
    pub port: u16,
}

/// The host's PEM files for a TLS connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// CAs to trust in addition to the host's.
    pub authorities: Option<PathBuf>,
    /// The client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Skip server verification.
    pub skip_verify: bool,
}

impl Endpoint {
    /// Whether messages are sent individually and atomically.
    pub fn is_datagram(&self) -> bool {
        match self {
            Self::Udp(_) | Self::UnixDatagram(_) | Self::Journal(_) => true,
            Self::Tcp(_) | Self::Tls(..) | Self::Unix(_) => false,
            // The socket may be of either type. Syslog messages are small and newline-terminated, so they suit both.
            Self::LocalSyslog => true,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Udp(address) => write!(formatter, "udp://{address}"),
            Self::Tcp(address) => write!(formatter, "tcp://{address}"),
            Self::Tls(address, _) => write!(formatter, "tls://{address}"),
            Self::Unix(path) => write!(formatter, "unix://{}", path.display()),
            Self::UnixDatagram(path) | Self::Journal(path) => write!(formatter, "unixgram://{}", path.display()),
            Self::LocalSyslog => formatter.write_str("the host's syslog"),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(formatter, "[{host}]:{port}") } else { write!(formatter, "{host}:{port}") }
    }
}

/// Splits `scheme://rest`.
pub fn scheme(text: &str) -> Option<(&str, &str)> {
    text.split_once("://").filter(|(scheme, _)| !scheme.is_empty())
}

/// Parses `host`, `host:port` or `[address]:port`. The port is required unless `default` is set.
pub fn address(text: &str, default: Option<u16>) -> Result<Address, String> {
    // Ignore a URL's path.
    let text = text.split('/').next().unwrap_or(text);
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, rest)) => {
            (host, Some(rest.strip_prefix(':').ok_or_else(|| format!("`{text}` is not a valid host:port"))?))
        }
        None => match text.rsplit_once(':') {
            Some((host, _)) if host.contains(':') => {
                return Err(format!("address {text}: too many colons in address: put an IPv6 address in brackets"));
            }
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        },
    };
    let port = match port {
        Some(port) => port.parse().map_err(|_| format!("`{port}` is not a valid port"))?,
        None => default.ok_or_else(|| format!("address {text}: missing port in address"))?,
    };
    if host.is_empty() {
        return Err(format!("`{text}` has no host"));
    }
    Ok(Address { host: host.to_owned(), port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_a_host_and_a_port() {
        let read = |text: &str| address(text, Some(514)).map(|address| address.to_string());
        assert_eq!(read("log.example").unwrap(), "log.example:514");
        assert_eq!(read("log.example:1514").unwrap(), "log.example:1514");
        assert_eq!(read("[::1]:1514/").unwrap(), "[::1]:1514");
        assert_eq!(read("[::1]").unwrap(), "[::1]:514");
        for text in ["", ":514", "::1", "host:port", "host:70000", "[::1]x"] {
            assert!(read(text).is_err(), "{text}");
        }
        assert_eq!(address("host", None).unwrap_err(), "address host: missing port in address");
    }
}
