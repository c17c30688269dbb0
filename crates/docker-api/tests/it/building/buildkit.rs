//! Builds over the BuildKit protocol, using the current Docker CLI with buildx and Compose.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, loopback_up, served, until};
use crate::support::TIMEOUT;

/// Runs a program in a directory. Returns whether it succeeded, and all its output.
pub async fn run(served: &Served, directory: &Path, program: &Path, arguments: &[&str]) -> (bool, String) {
    let settings = served.root.join("buildx");
    std::fs::create_dir_all(&settings).unwrap();
    let plugins = serde_json::json!({ "cliPluginsExtraDirs": [stack_testenv::tool("new")] });
    std::fs::write(settings.join("config.json"), plugins.to_string()).unwrap();
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).current_dir(directory).kill_on_drop(true).stdin(Stdio::null());
    command.env("DOCKER_HOST", format!("unix://{}", served.socket.display())).env("DOCKER_CONFIG", &settings);
    command.env("BUILDKIT_PROGRESS", "plain").env_remove("DOCKER_CONTEXT").env_remove("DOCKER_BUILDKIT");
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = tokio::time::timeout(TIMEOUT, command.output()).await.expect("the client ends").unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

/// Runs the Docker CLI, which must succeed.
pub async fn docker(served: &Served, project: &Project, arguments: &[&str]) -> String {
    let (is_fine, output) = run(served, &project.directory, &stack_testenv::tool("new/docker"), arguments).await;
    assert!(is_fine, "docker {}:\n{output}", arguments.join(" "));
    output
}

#[test]
fn only_changes_are_sent_and_built() {
    served("buildkit-changes", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "changes", &[("src/a", "one\n"), ("src/b", "two\n"), ("other", "x\n")]);
        project.write(
            "Dockerfile",
            "FROM box:1 AS build\nCOPY src /src\nRUN cat /src/* >/all\nFROM box:1\nRUN echo beside\n\
             COPY --from=build /all /all\nCMD [\"cat\", \"/all\"]\n",
        );
        let first = docker(&served, &project, &["build", "-t", "changes", "."]).await;
        assert!(first.contains("[build 3/3] RUN cat /src/* >/all") && first.contains("beside"), "{first}");
        assert_eq!(docker(&served, &project, &["run", "--rm", "changes"]).await, "one\ntwo\n");
        // Unused files and timestamps do not affect the cache.
        project.write("other", "y\n");
        project.write("src/a", "one\n");
        let again = docker(&served, &project, &["build", "-t", "changes", "."]).await;
        assert_eq!(again.matches("CACHED").count(), 5, "{again}");
        project.write("src/b", "changed\n");
        let changed = docker(&served, &project, &["build", "-t", "changes", "."]).await;
        assert!(changed.contains("transferring context: 8B"), "only the changed file is sent: {changed}");
        assert_eq!(changed.matches("CACHED").count(), 2, "FROM, and the step beside: {changed}");
        assert_eq!(docker(&served, &project, &["run", "--rm", "changes"]).await, "one\nchanged\n");
        std::fs::remove_file(project.directory.join("src/a")).unwrap();
        docker(&served, &project, &["build", "-t", "changes", "."]).await;
        assert_eq!(docker(&served, &project, &["run", "--rm", "changes"]).await, "changed\n");
        let used = docker(&served, &project, &["buildx", "du"]).await;
        assert!(used.contains("Total:"), "{used}");
        docker(&served, &project, &["builder", "prune", "-af"]).await;
        assert_eq!(served.get("/system/df").await["BuildCache"], Value::Array(Vec::new()));
    });
}

/// Before release 23, Docker's CLI speaks the BuildKit protocol itself and sends the request to `/build`.
#[test]
fn older_clients_build_with_a_session() {
    let program = stack_testenv::tool("bin/docker-20");
    served("buildkit-older", async move |served| {
        import_box(&served).await;
        let project = Project::new(&served, "older", &[("a", "old\n")]);
        project.write("Dockerfile", "FROM box:1\nCOPY a /a\nRUN --mount=type=secret,id=s wc -c </run/secrets/s >>/a\n");
        project.write("secret", "12345");
        let arguments = ["build", "-t", "older", "--secret", "id=s,src=secret", "."];
        let (is_fine, output) = run(&served, &project.directory, &program, &arguments).await;
        assert!(is_fine && output.contains("naming to docker.io/library/older"), "{output}");
        assert_eq!(docker(&served, &project, &["run", "--rm", "older", "cat", "/a"]).await, "old\n5\n");
        project.write("Dockerfile", "FROM box:1\nRUN exit 3\n");
        let (is_fine, output) = run(&served, &project.directory, &program, &["build", "."]).await;
        assert!(!is_fine && output.contains("exit code: 3"), "{output}");
    });
}

#[test]
fn failures_show_their_lines() {
    served("buildkit-failures", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "failures", &[]);
        let program = stack_testenv::tool("new/docker");
        for (dockerfile, arguments, parts) in [
            (
                "FROM box:1\nRUN echo last words; exit 3\n",
                &["build", "."][..],
                &["last words", "Dockerfile:2", "2 | >>> RUN echo last words; exit 3", "exit code: 3"][..],
            ),
            ("FROM box:1\nRUNN x\n", &["build", "."], &["did you mean `RUN`?", "Dockerfile:2:1"]),
            ("FROM box:1\nCOPY none /\n", &["build", "."], &["2 | >>> COPY none /", "not found"]),
            (
                "FROM box:1\nRUN --mount=type=secret,id=x,required=true true\n",
                &["build", "."],
                &["the build has no secret `x`", "--secret"],
            ),
            ("from box:1\nRUN true\nCMD true\n", &["build", "--check", "."], &["JSONArgsRecommended", "Dockerfile:3"]),
            ("FROM box:1\nRUNN x\n", &["build", "--call=outline", "."], &["did you mean `RUN`?"]),
        ] {
            project.write("Dockerfile", dockerfile);
            let (is_fine, output) = run(&served, &project.directory, &program, arguments).await;
            assert!(!is_fine, "{dockerfile}{output}");
            for part in parts {
                assert!(output.contains(part), "{dockerfile}: `{part}` is missing in\n{output}");
            }
        }
        std::fs::remove_file(project.directory.join("Dockerfile")).unwrap();
        let (is_fine, output) = run(&served, &project.directory, &program, &["build", "."]).await;
        assert!(!is_fine && output.contains("open Dockerfile: no such file or directory"), "{output}");
    });
}

#[test]
fn subrequests_work_without_a_build() {
    served("buildkit-questions", async |served| {
        let dockerfile = "# build makes it\nFROM none:1 AS build\n# LEVEL the log level\nARG LEVEL=info\n\
            RUN --mount=type=secret,id=token,required=true make\nFROM scratch AS result\nCOPY --from=build /x /\n";
        let project = Project::new(&served, "questions", &[("Dockerfile", dockerfile)]);
        let outline = docker(&served, &project, &["build", "--call=outline", "."]).await;
        for words in [&["TARGET:", "result"][..], &["LEVEL", "info", "the log level"], &["token", "true"]] {
            assert!(outline.lines().any(|line| words.iter().all(|word| line.contains(word))), "{words:?}: {outline}");
        }
        let targets = docker(&served, &project, &["build", "--call=targets", "."]).await;
        assert!(targets.contains("makes it") && targets.contains("result (default)"), "{targets}");
        let questions = docker(&served, &project, &["build", "--call=subrequests.describe", "."]).await;
        assert!(questions.contains("outline"), "{questions}");
    });
}

#[test]
fn privileged_steps_need_permission() {
    served("buildkit-privileged", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "privileged", &[]);
        project.write("Dockerfile", "FROM box:1\nRUN --security=insecure mount -t tmpfs none /tmp && echo mounted\n");
        let program = stack_testenv::tool("new/docker");
        let (is_fine, output) = run(&served, &project.directory, &program, &["build", "."]).await;
        assert!(!is_fine && output.contains("--allow security.insecure"), "{output}");
        let output = docker(&served, &project, &["build", "--allow", "security.insecure", "."]).await;
        assert!(output.contains("mounted"), "{output}");
    });
}

/// Lists the keys of the agent at `SSH_AUTH_SOCK` and prints their count.
const AGENT: &str = include_str!("../../../../../tests/tests/e2e/agent.c");

/// Whether any file under a directory contains a string.
fn contains(directory: &Path, text: &str) -> bool {
    let is_in = |path: &Path| {
        let bytes = std::fs::read(path).unwrap_or_default();
        bytes.windows(text.len()).any(|part| part == text.as_bytes())
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().any(|entry| {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() { contains(&entry.path(), text) } else { kind.is_file() && is_in(&entry.path()) }
    })
}

#[test]
fn secrets_and_agents_reach_steps_and_are_not_persisted() {
    served("buildkit-secrets", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "secrets", &[("agent.c", AGENT)]);
        let arguments = ["-static", "-o", "agent", "agent.c"];
        let (is_fine, output) = run(&served, &project.directory, Path::new("gcc"), &arguments).await;
        assert!(is_fine, "{output}");
        let keys = served.root.join("keys");
        std::fs::create_dir_all(&keys).unwrap();
        let secret = format!("secret-{:032x}", rand::random::<u128>());
        std::fs::write(keys.join("token"), &secret).unwrap();
        project.write(
            "Dockerfile",
            "FROM box:1\nCOPY agent /agent\n\
             RUN --mount=type=secret,id=token wc -c </run/secrets/token >/length; stat -c %a /run/secrets/token >>/length\n\
             RUN --mount=type=secret,id=token,env=TOKEN echo ${#TOKEN} >>/length\n\
             RUN --mount=type=ssh /agent >>/length\n\
             CMD [\"cat\", \"/length\"]\n",
        );
        let script = "ssh-keygen -q -t ed25519 -N '' -f ../keys/id; ssh-add -q ../keys/id; \
            \"$0\" build -t secrets --ssh default --secret id=token,src=../keys/token .";
        std::fs::rename(&keys, served.root.join("projects/keys")).unwrap();
        let program = stack_testenv::tool("new/docker");
        let arguments = ["bash", "-c", script, program.to_str().unwrap()];
        let (is_fine, output) = run(&served, &project.directory, Path::new("ssh-agent"), &arguments).await;
        assert!(is_fine, "{output}");
        assert_eq!(docker(&served, &project, &["run", "--rm", "secrets"]).await, "39\n400\n39\nkeys: 1\n");
        assert!(!output.contains(&secret));
        assert!(!contains(&served.root.join("real"), &secret), "the host keeps the secret");
        let left = std::fs::read_dir(served.engine.run_directory().join("build")).unwrap().count();
        assert_eq!(left, 0, "directories of secrets");
    });
}

#[test]
fn results_are_exported_to_the_requested_outputs() {
    served("buildkit-outputs", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "outputs", &[("a", "content\n")]);
        project.write("Dockerfile", "FROM scratch\nCOPY a /deep/a\nCOPY --chmod=4755 a /b\n");
        let images = served.get("/images/json").await.as_array().unwrap().len();
        docker(&served, &project, &["build", "-o", "out", "."]).await;
        assert_eq!(std::fs::read_to_string(project.directory.join("out/deep/a")).unwrap(), "content\n");
        docker(&served, &project, &["build", "-o", "type=tar,dest=out.tar", "."]).await;
        let mut archive = tar::Archive::new(std::fs::File::open(project.directory.join("out.tar")).unwrap());
        let modes: Vec<(String, u32)> = archive
            .entries()
            .unwrap()
            .map(Result::unwrap)
            .map(|entry| (entry.path().unwrap().display().to_string(), entry.header().mode().unwrap()))
            .collect();
        assert!(
            modes.contains(&("b".to_owned(), 0o4755)) && modes.contains(&("deep/a".to_owned(), 0o644)),
            "{modes:?}"
        );
        for kind in ["oci", "docker"] {
            let output = format!("type={kind},dest={kind}.tar");
            docker(&served, &project, &["build", "-t", "archived:1", "-o", &output, "."]).await;
        }
        assert_eq!(served.get("/images/json").await.as_array().unwrap().len(), images, "only the client has them");
        docker(&served, &project, &["load", "-i", "docker.tar"]).await;
        let arguments = ["build", "-t", "named:1", "--iidfile", "id", "--metadata-file", "metadata", "."];
        docker(&served, &project, &arguments).await;
        let id = std::fs::read_to_string(project.directory.join("id")).unwrap();
        assert_eq!(served.get("/images/archived:1/json").await["Id"], id.as_str(), "the same input, the same image");
        let metadata: Value =
            serde_json::from_slice(&std::fs::read(project.directory.join("metadata")).unwrap()).unwrap();
        assert_eq!(metadata["image.name"], "docker.io/library/named:1");
        let (is_fine, output) =
            run(&served, &project.directory, &stack_testenv::tool("bin/skopeo"), &["inspect", "oci-archive:oci.tar"])
                .await;
        assert!(is_fine && output.contains("\"Architecture\""), "{output}");
    });
}

/// Serves the files of a directory over HTTP.
async fn serve_files(listener: TcpListener, directory: PathBuf) {
    loop {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut request = vec![0; 4096];
        let count = client.read(&mut request).await.unwrap();
        let request = String::from_utf8_lossy(&request[..count]).into_owned();
        let path = request.split(' ').nth(1).unwrap_or_default().trim_start_matches('/');
        let (status, body) = match std::fs::read(directory.join(path)) {
            Ok(body) => ("200 OK", body),
            Err(_) => ("404 Not Found", Vec::new()),
        };
        let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
        client.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
    }
}

/// A `dockerd` without networks.
struct Dockerd {
    child: tokio::process::Child,
    socket: PathBuf,
}

impl Dockerd {
    async fn start(served: &Served) -> Self {
        let place = served.root.join("dockerd");
        std::fs::create_dir_all(&place).unwrap();
        let (programs, socket) = (stack_testenv::tool("new"), place.join("docker.sock"));
        let path = std::env::var("PATH").unwrap();
        let mut command = tokio::process::Command::new("unshare");
        // Hide this machine's containerd and Docker settings, and keep dockerd from leaving directories behind.
        let hide = "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /opt && exec \"$@\"";
        command.args(["--mount", "sh", "-c", hide, "sh"]).arg(programs.join("dockerd"));
        std::fs::write(place.join("settings"), "{}").unwrap();
        command.args(["--exec-opt", "native.cgroupdriver=cgroupfs", "--cgroup-parent", &format!("/{}", served.cgroup)]);
        command.env("PATH", format!("{}:{path}:/usr/sbin:/sbin", programs.canonicalize().unwrap().display()));
        command.args([
            "--bridge=none",
            "--iptables=false",
            "--ip6tables=false",
            "--ip-forward=false",
            "--userland-proxy=false",
        ]);
        for (option, name) in
            [("--data-root", "data"), ("--exec-root", "run"), ("--pidfile", "pid"), ("--config-file", "settings")]
        {
            command.arg(option).arg(place.join(name));
        }
        command.arg("--host").arg(format!("unix://{}", socket.display()));
        let log = std::fs::File::create(place.join("log")).unwrap();
        let mut child = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        tokio::select! {
            _ = child.wait() => panic!("dockerd has ended:\n{}", std::fs::read_to_string(place.join("log")).unwrap()),
            () = until("dockerd answers", async || tokio::net::UnixStream::connect(&socket).await.is_ok()) => {}
        }
        Self { child, socket }
    }

    /// Stops dockerd and its containerd.
    async fn stop(mut self) {
        let pid = i32::try_from(self.child.id().unwrap()).unwrap();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM).unwrap();
        tokio::time::timeout(TIMEOUT, self.child.wait()).await.expect("dockerd ends").unwrap();
    }
}

#[test]
fn images_run_in_dockerd() {
    stack_testenv::require(&["runc"]);
    served("buildkit-dockerd", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "dockerd", &[("a", "ours\n")]);
        let dockerfile = "FROM box:1\nCOPY --chown=5:6 a /srv/a\nRUN rm /bin/true; mkdir /empty\nUSER 5\nENV A=b\n\
            CMD [\"sh\", \"-c\", \"id -u; echo $A; cat /srv/a; ls -d /empty /bin/true\"]\n";
        project.write("Dockerfile", dockerfile);
        docker(&served, &project, &["build", "-t", "ours:1", "."]).await;
        docker(&served, &project, &["save", "-o", "ours.tar", "ours:1"]).await;
        let theirs = Dockerd::start(&served).await;
        let host = format!("unix://{}", theirs.socket.display());
        let loaded = docker(&served, &project, &["-H", &host, "load", "-i", "ours.tar"]).await;
        let program = stack_testenv::tool("new/docker");
        let arguments = ["-H", &host, "run", "--rm", "--network", "none", "ours:1"];
        let (_, output) = run(&served, &project.directory, &program, &arguments).await;
        theirs.stop().await;
        assert!(loaded.contains("Loaded image: ours:1"), "{loaded}");
        assert!(output.starts_with("5\nb\nours\n") && output.contains("/empty\n"), "{output}");
        assert!(output.contains("/bin/true: No such file"), "a removed file: {output}");
    });
}

#[test]
fn contexts_are_directories_images_and_other_builds() {
    served("buildkit-contexts", async |served| {
        import_box(&served).await;
        let files = [
            ("more/a", "more\n"),
            ("more/excluded", ""),
            ("more/.dockerignore", "excluded\n"),
            ("first/Dockerfile", "FROM box:1\nRUN echo first >/first\n"),
            (
                "second/Dockerfile",
                "FROM base\nCOPY --from=files . /files\nCOPY --from=files a /a\nRUN test ! -e /files/excluded && cat /first /a >/all\nCMD [\"cat\", \"/all\"]\n",
            ),
            (
                "docker-bake.hcl",
                "group \"default\" { targets = [\"first\", \"second\"] }\n\
                 target \"first\" { context = \"first\" }\n\
                 target \"second\" {\n context = \"second\"\n tags = [\"baked\"]\n\
                 contexts = { base = \"target:first\", files = \"more\" }\n}\n",
            ),
            (
                "compose.yml",
                "services:\n  first: {build: first, command: cat /first}\n  second:\n    build:\n      context: second\n      \
                 additional_contexts: {base: \"service:first\", files: more}\n",
            ),
        ];
        let project = Project::new(&served, "contexts", &files);
        docker(&served, &project, &["buildx", "bake", "-f", "docker-bake.hcl"]).await;
        assert_eq!(docker(&served, &project, &["run", "--rm", "baked"]).await, "first\nmore\n");
        docker(&served, &project, &["compose", "build"]).await;
        assert_eq!(docker(&served, &project, &["run", "--rm", "contexts-second"]).await, "first\nmore\n");
        let arguments = ["build", "-t", "named", "--build-context", "base=docker-image://contexts-first"];
        docker(&served, &project, &[&arguments[..], &["--build-context", "files=more", "second"]].concat()).await;
        assert_eq!(docker(&served, &project, &["run", "--rm", "named"]).await, "first\nmore\n");
        // The URL of an archive, and of a bare Dockerfile.
        loopback_up();
        let archive = ["-czf", "first.tar.gz", "-C", "first", "."];
        assert!(run(&served, &project.directory, Path::new("tar"), &archive).await.0);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = stack_spawn::spawn(serve_files(listener, project.directory.clone()));
        for (path, name) in [("first.tar.gz", "fetched-archive"), ("first/Dockerfile", "fetched-file")] {
            let url = format!("http://{address}/{path}");
            docker(&served, &project, &["build", "-t", name, &url]).await;
            assert_eq!(docker(&served, &project, &["run", "--rm", name, "cat", "/first"]).await, "first\n");
        }
        let (is_fine, output) = {
            let url = format!("http://{address}/none.tar");
            run(&served, &project.directory, &stack_testenv::tool("new/docker"), &["build", &url]).await
        };
        server.abort();
        assert!(!is_fine && output.contains("cannot fetch the build context"), "{output}");
        // An archive on stdin.
        let script = "tar c -C first . | \"$0\" build -t piped - 2>&1";
        let program = stack_testenv::tool("new/docker");
        let arguments = ["-c", script, program.to_str().unwrap()];
        let (is_fine, output) = run(&served, &project.directory, Path::new("bash"), &arguments).await;
        assert!(is_fine, "{output}");
    });
}
