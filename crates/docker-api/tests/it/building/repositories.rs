//! Builds from Git repositories.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use axum::extract::{Path as Parts, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use hyper::body::Bytes;
use tokio::io::AsyncWriteExt as _;

use crate::building::project::{Project, import_box};
use crate::clients::served::{loopback_up, run, served};

fn git(directory: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new("git");
    command.args(["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "protocol.file.allow=always"]);
    let output = command.args(arguments).current_dir(directory).output().expect("git is installed");
    assert!(output.status.success(), "git {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Runs `git upload-pack`, as Git's own HTTP backend does.
async fn upload_pack(directory: PathBuf, headers: &HeaderMap, more: &[&str], input: &[u8]) -> Vec<u8> {
    let version = headers.get("git-protocol").and_then(|value| value.to_str().ok()).unwrap_or_default();
    let mut command = tokio::process::Command::new("git");
    command.args(["upload-pack", "--stateless-rpc"]).args(more).arg(directory).env("GIT_PROTOCOL", version);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).await.unwrap();
    child.wait_with_output().await.unwrap().stdout
}

/// Serves the repositories under a directory and returns the URL.
async fn serve(directory: PathBuf) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let advertise = async |State(root): State<PathBuf>, Parts(name): Parts<String>, headers: HeaderMap| {
        if !root.join(&name).is_dir() {
            return Err(StatusCode::NOT_FOUND);
        }
        let mut response = b"001e# service=git-upload-pack\n0000".to_vec();
        response.extend(upload_pack(root.join(name), &headers, &["--advertise-refs"], b"").await);
        Ok(([(CONTENT_TYPE, "application/x-git-upload-pack-advertisement")], response))
    };
    let send = async |State(root): State<PathBuf>, Parts(name): Parts<String>, headers: HeaderMap, body: Bytes| {
        let response = upload_pack(root.join(name), &headers, &[], &body).await;
        ([(CONTENT_TYPE, "application/x-git-upload-pack-result")], response)
    };
    let routes = axum::Router::new()
        .route("/{name}/info/refs", get(advertise))
        .route("/{name}/git-upload-pack", post(send))
        .with_state(directory);
    stack_spawn::spawn(async move { axum::serve(listener, routes).await });
    format!("http://{address}")
}

/// Creates `app.git` with a submodule. Returns the hash of its first commit.
pub fn repositories(root: &Path) -> String {
    let write = |path: &str, text: &str| {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    write("lib.git/inner", "inner\n");
    write("app.git/file", "first\n");
    for name in ["lib.git", "app.git"] {
        let directory = root.join(name);
        git(&directory, &["init", "-q", "-b", "main"]);
        git(&directory, &["add", "-A"]);
        git(&directory, &["commit", "-qm", "first"]);
    }
    let app = root.join("app.git");
    git(&app, &["tag", "-a", "-m", "a tag", "v1"]);
    let first = git(&app, &["rev-parse", "HEAD"]);
    write("app.git/file", "second\n");
    write("app.git/build/Dockerfile", "FROM box:1\nCOPY text /text\nCMD [\"cat\", \"/text\"]\n");
    write("app.git/build/text", "from git\n");
    // Similar files are stored as deltas.
    let lines: String = (0..3000).map(|line| format!("line {line}\n")).collect();
    write("app.git/large/1", &lines);
    write("app.git/large/2", &lines.replace("line 7\n", "another line\n"));
    std::os::unix::fs::symlink("file", app.join("link")).unwrap();
    std::fs::set_permissions(app.join("build/text"), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    git(&app, &["submodule", "--quiet", "add", "../lib.git", "lib"]);
    git(&app, &["add", "-A"]);
    git(&app, &["commit", "-qm", "second"]);
    git(&app, &["checkout", "-q", "-b", "other"]);
    write("app.git/file", "other\n");
    git(&app, &["commit", "-qam", "third"]);
    git(&app, &["checkout", "-q", "main"]);
    first
}

#[test]
fn repositories_are_added_and_are_build_contexts() {
    served("build-git", async |served| {
        loopback_up();
        import_box(&served).await;
        let root = served.root.join("repositories");
        let first = repositories(&root);
        let address = serve(root).await;
        let project = Project::new(&served, "git", &[]);
        let (tag, commit) = (format!("{address}/app.git#v1"), format!("--checksum={first} {address}/app.git#{first}"));
        for (source, command, expected) in [
            (
                format!("{address}/app.git"),
                "cd /a; ls -A; cat file link lib/inner",
                ".gitmodules build file large lib link second second inner",
            ),
            (
                format!("{address}/app.git"),
                "cd /a; stat -c %a file build/text; wc -l < large/2; grep -c other large/2",
                "644 755 3000 1",
            ),
            (tag, "cd /a; ls; cat file", "file first"),
            (commit, "cat /a/file", "first"),
            (format!("{address}/app.git#other"), "cat /a/file", "other"),
            (format!("{address}/app.git?branch=other&submodules=false"), "cat /a/file; ls /a/lib", "other"),
            (format!("{address}/app.git#main:build"), "ls /a; cat /a/text", "Dockerfile text from git"),
        ] {
            project.write("Dockerfile", &format!("FROM box:1\nADD {source} /a\nRUN echo \"FOUND\" $({command})\n"));
            let output = project.built(&served, &[]).await;
            assert!(output.lines().any(|line| line == format!("FOUND {expected}")), "{source}: {output}");
        }
        for (source, part) in [
            (format!("{address}/app.git#none"), "no branch or tag `none`"),
            (format!("{address}/none.git"), "status 404"),
            (format!("{address}/app.git#main:none"), "no directory `none`"),
            (format!("--checksum={first} {address}/app.git"), &*format!("expected {first}")),
            ("git@localhost:app.git".to_owned(), "localhost needs an SSH key"),
        ] {
            project.write("Dockerfile", &format!("FROM box:1\nADD {source} /a\n"));
            let (fine, output) = project.build(&served, &[]).await;
            assert!(!fine && output.contains(part), "{source}: {output}");
        }
        for (source, tag, message) in
            [(format!("{address}/app.git"), "", "second"), (format!("{address}/app.git#v1"), "v1", "first")]
        {
            project.write("Dockerfile", &format!("FROM scratch\nADD --keep-git-dir {source} /a\nCMD [\"none\"]\n"));
            project.built(&served, &["-t", "clone"]).await;
            run(&served, &["create", "--name", "clone", "clone"]).await;
            let clone = served.root.join(format!("clone-{message}"));
            run(&served, &["cp", "clone:/a", &clone.display().to_string()]).await;
            run(&served, &["rm", "clone"]).await;
            assert_eq!(git(&clone, &["status", "--porcelain"]), "", "{source}");
            assert_eq!(git(&clone, &["log", "--format=%s"]), message);
            assert_eq!(git(&clone, &["tag", "--points-at", "HEAD"]), tag);
            assert_eq!(git(&clone, &["remote", "get-url", "origin"]), format!("{address}/app.git"));
            git(&clone, &["fsck", "--strict", "--no-dangling"]);
            let is_first = message == "first";
            assert_eq!(git(&clone, &["rev-parse", "--is-shallow-repository"]), (!is_first).to_string());
            let whole: &[&str] = if is_first { &["fetch"] } else { &["fetch", "--unshallow"] };
            git(&clone, &[whole, &["-q", "origin", "main"]].concat());
            assert_eq!(git(&clone, &["log", "--format=%s", "FETCH_HEAD"]), "second\nfirst");
        }
        let remote = format!("{address}/app.git%23main:build").replace(':', "%3A").replace('/', "%2F");
        let (status, text) =
            served.post_json(&format!("/build?t=remote&remote={remote}"), &serde_json::json!({})).await;
        assert!(status == 200 && text.contains("Successfully tagged"), "{status} {text}");
        assert_eq!(run(&served, &["run", "--rm", "--network=none", "remote"]).await, "from git\n");
    });
}
