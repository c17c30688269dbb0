//! Pure. Git repository URLs.

/// A repository on an SSH server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshAddress {
    pub user: String,
    /// A host name or IP address, without brackets.
    pub host: String,
    pub port: u16,
    /// Relative to the user's home directory unless it starts with `/`.
    pub path: String,
}

/// The default user.
const USER: &str = "git";
const PORT: u16 = 22;

/// Whether an address has the scp-like form `USER@HOST:PATH`.
fn is_short(remote: &str) -> bool {
    !remote.contains("://")
}

/// Parses `ssh://USER@HOST:PORT/PATH` and `USER@HOST:PATH`.
pub fn ssh(remote: &str) -> Option<SshAddress> {
    let (server, path) = match remote.strip_prefix("ssh://") {
        Some(rest) => rest.split_at(rest.find('/')?),
        None if is_short(remote) => {
            // Skip the colons inside an IPv6 address.
            let start = remote.find("@[").and_then(|at| Some(at + remote.get(at..)?.find(']')?)).unwrap_or_default();
            let colon = start + remote.get(start..)?.find(':')?;
            (remote.get(..colon)?, remote.get(colon + 1..)?)
        }
        None => return None,
    };
    let (user, server) = server.rsplit_once('@').unwrap_or((USER, server));
    let user = user.split(':').next().unwrap_or_default();
    let (host, port) = match server.strip_prefix('[') {
        Some(rest) => {
            let (host, rest) = rest.split_once(']')?;
            (host, rest.strip_prefix(':'))
        }
        None => server.split_once(':').map_or((server, None), |(host, port)| (host, Some(port))),
    };
    let port = port.filter(|port| !port.is_empty()).map_or(Some(PORT), |port| port.parse().ok())?;
    // `/~user/path` is relative to another user's home directory.
    let path = path.strip_prefix('/').filter(|path| path.starts_with('~')).unwrap_or(path);
    let is_plain = |text: &str| !text.is_empty() && !text.starts_with('-') && !text.contains(char::is_control);
    ([user, host, path].into_iter().all(is_plain) && path != "/").then(|| SshAddress {
        user: user.to_owned(),
        host: host.to_ascii_lowercase(),
        port,
        path: path.to_owned(),
    })
}

impl SshAddress {
    /// The server name as it appears in known_hosts files.
    pub fn server(&self) -> String {
        if self.port == PORT { self.host.clone() } else { format!("[{}]:{}", self.host, self.port) }
    }

    /// The `git-upload-pack` command, quoted for any shell.
    pub fn command(&self) -> String {
        let quoted = self.path.replace('\'', "'\\''").replace('!', "'\\!'");
        format!("git-upload-pack '{quoted}'")
    }
}

/// Strips credentials from a URL, since they must not end up in images. SSH user names are kept.
pub fn public(remote: &str) -> String {
    let Some((scheme, rest)) = remote.split_once("://") else { return remote.to_owned() };
    let (server, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (user, host) = server.rsplit_once('@').unwrap_or(("", server));
    match user.split(':').next().filter(|user| scheme == "ssh" && !user.is_empty()) {
        Some(user) => format!("{scheme}://{user}@{host}{path}"),
        None => format!("{scheme}://{host}{path}"),
    }
}

/// Whether two addresses have the same scheme, host and port.
pub fn is_same_server(one: &str, other: &str) -> bool {
    let server =
        |remote: &str| public(remote).splitn(4, '/').take(3).collect::<Vec<_>>().join("/").to_ascii_lowercase();
    server(one) == server(other)
}

/// Resolves a submodule URL against its parent repository's URL.
pub fn absolute(of: &str, url: &str) -> String {
    if !url.starts_with("./") && !url.starts_with("../") {
        return url.to_owned();
    }
    let (mut base, mut rest, mut between) = (of.trim_end_matches('/'), url, '/');
    loop {
        if let Some(next) = rest.strip_prefix("./") {
            rest = next;
        } else if let Some(next) = rest.strip_prefix("../") {
            rest = next;
            if let Some((above, _)) = base.rsplit_once('/') {
                base = above;
            } else if let Some((host, _)) = base.rsplit_once(':').filter(|_| is_short(of)) {
                (base, between) = (host, ':');
            }
        } else {
            return format!("{base}{between}{rest}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_addresses_are_parsed() {
        for (remote, expected) in [
            ("git@host:group/a.git", Some(("git", "host", 22, "group/a.git"))),
            ("me@HOST:/srv/a", Some(("me", "host", 22, "/srv/a"))),
            ("git@[::1]:a:b", Some(("git", "::1", 22, "a:b"))),
            ("ssh://git@host:2222/a.git", Some(("git", "host", 2222, "/a.git"))),
            ("ssh://me:secret@[::1]:23/a", Some(("me", "::1", 23, "/a"))),
            ("ssh://host/~me/a", Some(("git", "host", 22, "~me/a"))),
            ("ssh://host:/a", Some(("git", "host", 22, "/a"))),
            ("ssh://host", None),
            ("ssh://host/", None),
            ("ssh://host:x/a", None),
            ("ssh://host:99999/a", None),
            ("ssh://@/a", None),
            ("git@host:-a", None),
            ("git@host:", None),
            ("git@host:a\nb", None),
            ("https://host/a.git", None),
        ] {
            let found = ssh(remote);
            let found = found.as_ref().map(|at| (&*at.user, &*at.host, at.port, &*at.path));
            assert_eq!(found, expected, "{remote}");
        }
    }

    #[test]
    fn paths_are_quoted() {
        let command = |path: &str| ssh(&format!("git@host:{path}")).unwrap().command();
        assert_eq!(command("a b;$(c)"), "git-upload-pack 'a b;$(c)'");
        assert_eq!(command("it's!"), "git-upload-pack 'it'\\''s'\\!''");
    }

    #[test]
    fn clones_have_no_passwords() {
        for (remote, expected) in [
            ("https://me:secret@host/a@b.git", "https://host/a@b.git"),
            ("https://host/a.git", "https://host/a.git"),
            ("https://token@host", "https://host"),
            ("ssh://git:secret@host:22/a", "ssh://git@host:22/a"),
            ("git@host:a", "git@host:a"),
        ] {
            assert_eq!(public(remote), expected);
        }
    }

    #[test]
    fn servers_are_compared() {
        assert!(is_same_server("https://token@host/a.git", "https://HOST/b/c.git"));
        assert!(!is_same_server("https://host/a.git", "https://host.example/a.git"));
        assert!(!is_same_server("https://host/a.git", "http://host/a.git"));
    }

    #[test]
    fn submodule_urls_are_resolved() {
        for (of, url, expected) in [
            ("https://x/y/z.git", "../a.git", "https://x/y/a.git"),
            ("https://x/y/z.git/", "./a.git", "https://x/y/z.git/a.git"),
            ("https://x/y", "https://b", "https://b"),
            ("git@x:y/z.git", "../a.git", "git@x:y/a.git"),
            ("git@x:y/z.git", "../../a.git", "git@x:a.git"),
            ("git@x:z.git", "../a.git", "git@x:a.git"),
            ("ssh://git@x:22/y/z.git", "../a.git", "ssh://git@x:22/y/a.git"),
        ] {
            assert_eq!(absolute(of, url), expected, "{of} {url}");
        }
    }
}
