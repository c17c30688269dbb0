//! Git repositories on SSH servers, with the keys of the client's agent.

use std::path::Path;
use std::process::Stdio;

use tokio::process::{Child, Command};

use crate::building::buildkit::run;
use crate::building::project::{Project, import_box};
use crate::building::repositories::repositories;
use crate::clients::served::{Served, loopback_up, served, until};

/// Starts `sshd` in a mount namespace with its user and directory. `$0` is a directory for this server.
const START: &str = r#"
set -e
place=$0
mkdir -p "$place"
{ grep -v '^sshd:' /etc/passwd; echo 'sshd:x:64999:65534::/run/sshd:/usr/sbin/nologin'; } >"$place/passwd"
mount --make-rprivate /
mount --bind "$place/passwd" /etc/passwd
mount -t tmpfs tmpfs /run
mkdir /run/sshd
ssh-keygen -q -t ed25519 -N '' -f "$place/host"
exec sshd -D -e -f /dev/null -h "$place/host" -o "AuthorizedKeysFile=$place/keys" -o StrictModes=no \
    -o UsePAM=no -o PermitRootLogin=yes -o PidFile=none "$@"
"#;

/// Starts a server on a port in the test's namespace. `key` is the public key that it accepts.
async fn start(place: &Path, port: u16, key: &Path, options: &[&str]) -> Child {
    std::fs::create_dir_all(place).unwrap();
    std::fs::copy(key, place.join("keys")).unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", START]).arg(place).args(["-p", &port.to_string()]).args(options);
    let log = std::fs::File::create(place.join("log")).unwrap();
    let server = command.stdin(Stdio::null()).stderr(log).kill_on_drop(true).spawn().unwrap();
    until("sshd listens", async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok()).await;
    server
}

/// Builds with an agent that holds `keys`. Returns whether it succeeded, and the output.
async fn build(served: &Served, project: &Project, keys: &[&Path], arguments: &[&str]) -> (bool, String) {
    let keys: Vec<&str> = keys.iter().map(|key| key.to_str().unwrap()).collect();
    let script = format!("ssh-add -q {}; exec \"$0\" build --progress=plain \"$@\"", keys.join(" "));
    let script = if keys.is_empty() { script.replace("ssh-add -q ;", "") } else { script };
    let program = stack_testenv::tool("new/docker");
    let all = [&["bash", "-c", &script, program.to_str().unwrap()], arguments].concat();
    run(served, &project.directory, Path::new("ssh-agent"), &all).await
}

#[test]
fn repositories_are_fetched_over_ssh() {
    stack_testenv::require(&["ssh", "sshd"]);
    served("build-git-ssh", async move |served| {
        loopback_up();
        import_box(&served).await;
        let root = served.root.join("repositories");
        repositories(&root);
        let key = |kind: &str| {
            let path = served.root.join(kind);
            let arguments = ["-q", "-N", "", "-t", kind, "-f"];
            assert!(stack_testenv::command("ssh-keygen").args(arguments).arg(&path).status().unwrap().success());
            path
        };
        let (ed25519, rsa, ecdsa) = (key("ed25519"), key("rsa"), key("ecdsa"));
        let (new, old) = (served.root.join("new"), served.root.join("old"));
        let mut servers = [
            start(&new, 22, &ed25519.with_extension("pub"), &["-o", "AcceptEnv=GIT_PROTOCOL"]).await,
            // Without the variable, Git uses its original protocol version.
            start(&old, 2222, &rsa.with_extension("pub"), &[]).await,
        ];
        let project = Project::new(&served, "ssh", &[]);
        let app = root.join("app.git").display().to_string();
        let (short, long) = (format!("root@localhost:{app}"), format!("ssh://root@localhost:2222{app}"));
        let all = [&*ecdsa, &*rsa, &*ed25519];
        for (source, command, expected) in [
            (short.clone(), "cd /a; cat file lib/inner", "second inner"),
            (format!("{short}#v1"), "cat /a/file", "first"),
            (format!("--keep-git-dir {short}"), "grep url /a/.git/config", &*format!("url = \"{short}\"")),
            (long.clone(), "cd /a; cat file lib/inner; wc -l < large/2", "second inner 3000"),
            (format!("--keep-git-dir {long}#v1"), "cut -d' ' -f2 /a/.git/packed-refs | grep ^refs/", "refs/tags/v1"),
            (format!("{long}#other"), "cat /a/file", "other"),
        ] {
            project.write("Dockerfile", &format!("FROM box:1\nADD {source} /a\nRUN echo \"FOUND\" $({command})\n"));
            let (fine, output) = build(&served, &project, &all, &["--ssh", "default", "."]).await;
            assert!(fine && output.contains(&format!("FOUND {expected}")), "{source}: {output}");
            assert!(output.contains("Its host key is ssh-ed25519 SHA256:"), "{source}: {output}");
        }
        let context = format!("{short}#main:build");
        let (fine, output) = build(&served, &project, &all, &["--ssh", "default", "-t", "remote", &context]).await;
        assert!(fine, "{output}");

        let known = |name: &str, place: &Path| {
            let key = std::fs::read_to_string(place.join("host.pub")).unwrap();
            std::fs::write(served.root.join("known_hosts"), format!("{name} {key}")).unwrap();
        };
        known("localhost", &new);
        project.write("Dockerfile", &format!("FROM box:1\nADD {short} /a\n"));
        let (fine, output) = build(&served, &project, &all, &["--ssh", "default", "."]).await;
        assert!(fine && !output.contains("Its host key is"), "{output}");
        known("[localhost]:2222", &new);
        let with: &[&str] = &["--ssh", "default", "."];
        for (source, keys, arguments, part) in [
            (&short, &all[..], &["."][..], "use `docker build --ssh default`"),
            (&short, &[], with, "has no keys"),
            (&short, &all[..1], with, "localhost rejected all SSH agent keys for user `root`"),
            (&format!("{short}x"), &all, with, "does not appear to be a git repository"),
            (&format!("{short}#none"), &all, with, "no branch or tag `none`"),
            (&long, &all, with, "known_hosts on the build host lists a different one"),
            (&"ssh://root@localhost:1/a".to_owned(), &all, with, "cannot reach the SSH server [localhost]:1"),
            (&"ssh://root@localhost:x/a".to_owned(), &all, with, "not a repository URL"),
        ] {
            project.write("Dockerfile", &format!("FROM box:1\nADD {source} /a\n"));
            let (fine, output) = build(&served, &project, keys, arguments).await;
            assert!(!fine && output.contains(part), "{source}: {output}");
        }
        for server in &mut servers {
            server.kill().await.unwrap();
        }
    });
}
