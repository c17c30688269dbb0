//! Installs hosts over ssh: copies the binaries, runs the installer and joins the cluster. Uses the user's ssh client,
//! keys and configuration.

pub mod upgrade;

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use stack_model::upgrade::PROGRAMS;

use crate::failure::{ExitCode, Failure};

/// The script that runs on the host.
const SCRIPT: &str = include_str!("remote/install.sh");
/// The files that `deploy/install` installs in addition to the binaries.
const FILES: [(&str, &str); 8] = [
    ("install", include_str!("../../../deploy/install")),
    ("stackd.toml", include_str!("../../../deploy/stackd.toml")),
    ("systemd/stackd.service", include_str!("../../../deploy/systemd/stackd.service")),
    ("systemd/00-stack.network", include_str!("../../../deploy/systemd/00-stack.network")),
    ("NetworkManager/90-stack.conf", include_str!("../../../deploy/NetworkManager/90-stack.conf")),
    ("sysctl.d/90-stack.conf", include_str!("../../../deploy/sysctl.d/90-stack.conf")),
    ("needrestart/stack.conf", include_str!("../../../deploy/needrestart/stack.conf")),
    ("modules-load.d/stack.conf", include_str!("../../../deploy/modules-load.d/stack.conf")),
];

/// A host given as `ssh://[USER@]HOST[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    user: Option<String>,
    /// Host name or IP address.
    pub host: String,
    port: Option<u16>,
}

impl std::str::FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is not of the form ssh://[USER@]HOST[:PORT]");
        let url = reqwest::Url::parse(text).map_err(|_| wrong())?;
        let host = url.host_str().filter(|host| !host.is_empty() && !host.starts_with('-')).ok_or_else(wrong)?;
        let is_plain = url.scheme() == "ssh"
            && url.password().is_none()
            && matches!(url.path(), "" | "/")
            && url.query().is_none()
            && url.fragment().is_none();
        if !is_plain {
            return Err(wrong());
        }
        Ok(Self {
            user: Some(url.username().to_owned()).filter(|user| !user.is_empty()),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port(),
        })
    }
}

impl Target {
    /// The IPv4 address that ssh connects to, by the user's configuration. `None` behind a jump host.
    pub fn address(&self) -> Option<IpAddr> {
        let settings = Command::new("ssh").args(["-G", "--", &self.host]).stdin(Stdio::null()).output().ok()?.stdout;
        let settings = String::from_utf8(settings).ok()?;
        let setting = |name: &str| settings.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let host = setting("hostname").filter(|_| setting("proxyjump").or(setting("proxycommand")).is_none())?;
        (host, 0).to_socket_addrs().ok()?.map(|address| address.ip()).find(IpAddr::is_ipv4)
    }
}

/// What the host does after installation.
#[derive(Debug)]
pub enum Task {
    /// Join a cluster with `stack cluster join`.
    Join {
        /// The join token. It is sent over the SSH connection, so that it never appears on a command line.
        token: String,
        /// The flags and addresses for `stack cluster join`.
        arguments: Vec<String>,
    },
    /// Create a cluster and print a context.
    Create {
        operator: String,
        /// The address that ssh connects to. Empty if it is unknown.
        reached_at: String,
        /// The flags of `stack cluster init`.
        arguments: Vec<String>,
    },
}

/// Pure. Quotes an argument for any shell.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Pure. The remote command line, valid in any login shell.
fn command_line(architecture: &str, task: &Task) -> String {
    let (name, words): (&str, Vec<&String>) = match task {
        Task::Join { arguments, .. } => ("join", arguments.iter().collect()),
        Task::Create { operator, reached_at, arguments } => {
            ("create", [operator, reached_at].into_iter().chain(arguments).collect())
        }
    };
    as_root(SCRIPT, [architecture, name].into_iter().chain(words.into_iter().map(String::as_str)))
}

/// Pure. A command line that runs a script as root.
fn as_root<'a>(script: &str, arguments: impl IntoIterator<Item = &'a str>) -> String {
    // Non-root users run it with `sudo -n`, because the connection has no terminal for a password prompt.
    let as_root = r#"if [ "$(id -u)" = 0 ]; then exec sh -c "$@"; else exec sudo -n sh -c "$@"; fi"#;
    let mut line = format!("exec sh -c {} sh {} sh", quoted(as_root), quoted(script));
    for word in arguments {
        line.push(' ');
        line.push_str(&quoted(word));
    }
    line
}

/// The CPU architecture of a binary, in `uname -m` notation.
pub fn architecture_of(program: &Path) -> std::io::Result<Option<&'static str>> {
    let (mut header, mut file) = ([0; 64], File::open(program)?);
    file.read_exact(&mut header)?;
    let number = |bytes: &[u8]| bytes.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let architecture = match (&header[..4], number(&header[18..20])) {
        (b"\x7fELF", 62) => "x86_64",
        (b"\x7fELF", 183) => "aarch64",
        _ => return Ok(None),
    };
    // The section headers are last. A truncated program may start, and crash at any later time.
    let end = number(&header[40..48]).saturating_add(number(&header[58..60]) * number(&header[60..62]));
    if file.metadata()?.len() < end {
        return Err(std::io::Error::other("the file is truncated. Copy it again"));
    }
    Ok(Some(architecture))
}

/// Finds the binaries in `from`, or else next to this one.
fn find_programs(from: Option<PathBuf>) -> Result<(PathBuf, &'static str), Failure> {
    let directory = match from {
        Some(directory) => directory,
        None => std::env::current_exe()?.parent().unwrap_or(Path::new("/")).to_owned(),
    };
    let missing: Vec<&str> = PROGRAMS.into_iter().filter(|name| !directory.join(name).is_file()).collect();
    if !missing.is_empty() {
        let message =
            format!("{} does not contain {}, which every host needs", directory.display(), missing.join(", "));
        return Err(Failure::new(ExitCode::Failed, message).with_hint(
            "pass their directory with --from: the `bin` directory of a release, or `target/release` after `make \
             build`",
        ));
    }
    let check = |name: &str| {
        let program = directory.join(name);
        let unusable = |reason: String| Failure::new(ExitCode::Failed, reason);
        let found = architecture_of(&program)
            .map_err(|error| unusable(format!("cannot read {}: {error}", program.display())))?;
        found.ok_or_else(|| unusable(format!("{} is not a valid binary for the hosts", program.display())))
    };
    let architecture = check("stackd")?;
    PROGRAMS.into_iter().try_for_each(|name| check(name).map(drop))?;
    Ok((directory, architecture))
}

fn write_archive(to: impl Write, programs: &Path) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(to);
    let mut header = tar::Header::new_gnu();
    for (name, text) in FILES {
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    for name in PROGRAMS {
        let file = File::open(programs.join(name))?;
        header.set_size(file.metadata()?.len());
        header.set_mode(0o755);
        archive.append_data(&mut header, name, file)?;
    }
    archive.into_inner()?.flush()
}

fn spawn_ssh(target: &Target, line: &str) -> Result<std::process::Child, Failure> {
    let mut arguments: Vec<OsString> = Vec::new();
    if let Some(port) = target.port {
        arguments.extend(["-p".into(), port.to_string().into()]);
    }
    if let Some(user) = &target.user {
        arguments.extend(["-l".into(), user.into()]);
    }
    Command::new("ssh")
        .args(arguments)
        .args(["-o", "ServerAliveInterval=15", "--", &target.host, line])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| Failure::new(ExitCode::Failed, format!("cannot run ssh: {error}")))
}

/// Installs the binaries on a host, starts the daemon and runs `task`. Returns the task's output.
///
/// # Errors
/// Fails if ssh cannot reach the host or a remote step fails. The details are already on stderr.
pub fn set_up(target: &Target, from: Option<PathBuf>, task: &Task) -> Result<String, Failure> {
    let (programs, architecture) = find_programs(from)?;
    let mut ssh = spawn_ssh(target, &command_line(architecture, task))?;
    let token = if let Task::Join { token, .. } = task { token.as_str() } else { "" };
    let sent = ssh.stdin.take().map_or(Ok(()), |mut input| {
        writeln!(input, "{token}")?;
        write_archive(std::io::BufWriter::with_capacity(1 << 16, input), &programs)
    });
    let output = ssh.wait_with_output()?;
    let failure = |why: String| Failure::new(ExitCode::Failed, format!("{} was not set up: {why}", target.host));
    if !output.status.success() {
        return Err(match output.status.code() {
            Some(255) => failure("ssh cannot connect to it".to_owned()).with_hint(format!(
                "`ssh {}` shows the reason; users other than root need passwordless `sudo`",
                target.host
            )),
            _ => failure(format!("{}; see its output above", output.status)),
        });
    }
    // The host may close the stream once it has read all that it needs.
    if let Err(error) = sent {
        return Err(failure(format!("could not send the binaries: {error}")));
    }
    String::from_utf8(output.stdout).map_err(|_| failure("the remote output is not valid UTF-8".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_given_as_urls() {
        let target = |text: &str| text.parse::<Target>();
        let parts = |user: Option<&str>, host: &str, port| Target {
            user: user.map(str::to_owned),
            host: host.to_owned(),
            port,
        };
        assert_eq!(target("ssh://root@192.0.2.1:2222"), Ok(parts(Some("root"), "192.0.2.1", Some(2222))));
        assert_eq!(target("ssh://server-1"), Ok(parts(None, "server-1", None)));
        assert_eq!(target("ssh://[2001:db8::1]"), Ok(parts(None, "2001:db8::1", None)));
        for wrong in [
            "root@server",
            "https://server",
            "ssh://a:secret@server",
            "ssh://server/path",
            "ssh://-oProxyCommand=x",
            "ssh://",
        ] {
            assert!(target(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn arguments_reach_the_host_unchanged() {
        // The script is embedded verbatim between single quotes.
        assert!(!SCRIPT.contains('\''));
        let word = "it's $HOME `id` \"x\" \\";
        let shown = Command::new("sh").args(["-c", &format!("printf %s {}", quoted(word))]).output().unwrap();
        assert_eq!(String::from_utf8(shown.stdout).unwrap(), word);
    }

    #[test]
    fn the_token_is_not_on_the_command_line() {
        let task = Task::Join { token: "very-secret".into(), arguments: vec!["192.0.2.1:4600".into()] };
        let line = command_line("x86_64", &task);
        assert!(line.ends_with("'x86_64' 'join' '192.0.2.1:4600'") && !line.contains("very-secret"));
    }
}
