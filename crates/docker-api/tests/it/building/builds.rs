//! The effects of instructions.

use serde_json::Value;
use stack_testenv::registry::Registry;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::building::project::{Project, import_box};
use crate::clients::served::{docker_with, loopback_up, run, served, served_with_users};

/// Each row has a Dockerfile after `FROM box:1`, a command to run in its image, and the expected output.
const ROWS: &[(&str, &str, &str)] = &[
    ("RUN echo hello > /file", "cat /file", "hello\n"),
    ("RUN [\"sh\", \"-c\", \"echo exec > /file\"]", "cat /file", "exec\n"),
    ("RUN <<EOF\necho one > /file\necho two >> /file\nEOF", "cat /file", "one\ntwo\n"),
    ("RUN <<EOF\n#!/bin/sh\necho \"$0\" > /file\nEOF", "cat /file", "/dev/pipes/EOF\n"),
    ("ARG A=x\nENV B=$A-y\nRUN echo $A $B > /file", "sh -c 'cat /file; echo $A.$B'", "x x-y\n.x-y\n"),
    ("WORKDIR /srv/app\nRUN pwd > file", "sh -c 'pwd; cat file'", "/srv/app\n/srv/app\n"),
    ("RUN mkdir -m 777 /w\nUSER nobody\nRUN id -u > /w/file", "sh -c 'id -u; cat /w/file'", "65534\n65534\n"),
    ("USER 5:6\nWORKDIR /mine", "stat -c %u:%g /mine", "5:6\n"),
    ("COPY a.txt /", "cat /a.txt", "a\n"),
    ("COPY a.txt /b", "cat /b", "a\n"),
    ("COPY a.txt /new/dir/b", "cat /new/dir/b", "a\n"),
    ("COPY a.txt /tmp", "sh -c 'cat /tmp/a.txt; stat -c %a /tmp'", "a\n1777\n"),
    ("COPY deep /d", "sh -c 'cd /d; find . | sort'", ".\n./c.md\n./more\n./more/e.txt\n"),
    ("COPY *.txt dee?/c.md /d/", "ls /d", "a.txt\nb.txt\nc.md\n"),
    ("COPY --exclude=*.md deep /d/", "find /d -type f", "/d/more/e.txt\n"),
    ("COPY --chown=5:6 --chmod=750 a.txt /f", "stat -c '%u:%g %a' /f", "5:6 750\n"),
    ("COPY --chown=nobody a.txt /n/f", "stat -c %U /n /n/f", "nobody\nnobody\n"),
    ("COPY <<EOF /f\n$PATH\nEOF", "cat /f", "/bin\n"),
    ("COPY a.txt /etc/hosts.copy\nCOPY a.txt /data/f", "cat /data/f /etc/hosts.copy", "a\na\n"),
    ("ADD inner.tar /in", "cat /in/x/y", "packed\n"),
    ("COPY inner.tar /in/", "ls /in", "inner.tar\n"),
    ("RUN mkdir /srv; ln -s /srv /link\nCOPY a.txt /link/b", "cat /srv/b", "a\n"),
    ("RUN rm /bin/true", "sh -c 'ls /bin/true || echo gone' 2>/dev/null", "gone\n"),
    (
        "RUN --mount=type=tmpfs,target=/t touch /t/x && ls /t > /f",
        "sh -c 'cat /f; ls -d /t 2>/dev/null || echo none'",
        "x\nnone\n",
    ),
    ("RUN --mount=type=bind,target=/ctx cat /ctx/deep/c.md > /f", "cat /f", "c\n"),
    (
        "RUN --mount=type=cache,target=/c echo kept > /c/x\nRUN --mount=type=cache,target=/c cat /c/x > /f",
        "cat /f",
        "kept\n",
    ),
    ("RUN touch /o; chown 5:6 /o\nFROM box:1\nCOPY --from=0 /o /o", "stat -c %u:%g /o", "5:6\n"),
    ("RUN touch /o; chown 7:8 /o\nFROM box:1\nCOPY --from=0 /o /o", "stat -c %u:%g /o", "7:8\n"),
    ("RUN --network=none ls /sys/class/net > /f", "cat /f", "lo\n"),
    (
        "RUN --mount=type=bind,target=/ctx,rw rm /ctx/a.txt && ls /ctx > /f\nCOPY a.txt /",
        "cat /f /a.txt",
        "Dockerfile\nb.txt\ndeep\ninner.tar\na\n",
    ),
    ("RUN --mount=type=bind,from=box:1,source=/etc,target=/e cat /e/group > /f", "head -n 1 /f", "root:x:0:\n"),
    ("RUN --mount=type=cache,target=/filled,from=box:1,source=/etc ls /filled > /f", "cat /f", "group\npasswd\n"),
    (
        "COPY --parents ./deep/**/*.txt ./a.txt /p/",
        "sh -c 'cd /p; find . -type f | sort'",
        "./a.txt\n./deep/more/e.txt\n",
    ),
    ("COPY --chmod=u+x,go-r a.txt /f", "stat -c %a /f", "700\n"),
    ("COPY --link a.txt /l/a\nRUN cat /l/a > /f", "cat /f", "a\n"),
];

#[test]
fn instructions_have_their_documented_effect() {
    served("build-table", async |served| {
        import_box(&served).await;
        let files = [("a.txt", "a\n"), ("b.txt", "b\n"), ("deep/c.md", "c\n"), ("deep/more/e.txt", "e\n")];
        let project = Project::new(&served, "table", &files);
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(7);
        header.set_mode(0o644);
        archive.append_data(&mut header, "x/y", &b"packed\n"[..]).unwrap();
        std::fs::write(project.directory.join("inner.tar"), archive.into_inner().unwrap()).unwrap();
        let mut wrong = Vec::new();
        for (text, command, expected) in ROWS {
            project.write("Dockerfile", &format!("FROM box:1\n{text}\n"));
            let (fine, output) = project.build(&served, &["-t", "row"]).await;
            if !fine {
                wrong.push(format!("{text}\n{output}"));
                continue;
            }
            let (_, found, error) =
                crate::clients::served::docker(&served, &["run", "--rm", "--network=none", "row", "sh", "-c", command])
                    .await;
            if found != *expected {
                wrong.push(format!("{text}\nexpected {expected:?}, found {found:?} {error}"));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n---\n"));
    });
}

#[test]
fn an_image_has_its_configuration_history_and_names() {
    served("build-config", async |served| {
        import_box(&served).await;
        let text = "FROM box:1 AS base\nRUN echo base > /base\nFROM scratch AS other\nCOPY --from=base /base /x\n\
                    FROM base\nCOPY --from=other /x /y\nENV A=1\nEXPOSE 80\nLABEL l=m\nVOLUME /v\nSTOPSIGNAL SIGINT\n\
                    HEALTHCHECK CMD true\nUSER 5\nWORKDIR /w\nENTRYPOINT [\"cat\"]\nCMD [\"/y\"]\n";
        let project = Project::new(&served, "config", &[("Dockerfile", text)]);
        let output = project.built(&served, &["-t", "web:1", "-t", "web:2", "--label", "more=yes"]).await;
        assert!(
            output.contains("Successfully tagged web:1") && output.contains("Successfully tagged web:2"),
            "{output}"
        );
        let inspected: Value = serde_json::from_str(&run(&served, &["image", "inspect", "web:2"]).await).unwrap();
        let config = &inspected[0]["Config"];
        assert_eq!(config["Env"], serde_json::json!(["PATH=/bin", "A=1"]));
        assert_eq!(config["Labels"], serde_json::json!({"l": "m", "more": "yes"}));
        assert_eq!(config["StopSignal"], "SIGINT");
        assert_eq!((&config["User"], &config["WorkingDir"]), (&Value::from("5"), &Value::from("/w")));
        assert_eq!(inspected[0]["RepoTags"], serde_json::json!(["web:1", "web:2"]));
        assert_eq!(run(&served, &["run", "--rm", "--network=none", "web:1"]).await, "base\n");
        let history = run(&served, &["history", "--no-trunc", "--format", "{{.CreatedBy}}", "web:1"]).await;
        assert!(history.starts_with("CMD [\"/y\"]") && history.contains("echo base > /base"), "{history}");
        assert!(!run(&served, &["images", "-a"]).await.contains("<none>"), "steps are no images");
        let quiet = project.built(&served, &["-q", "--target", "other"]).await;
        assert!(
            quiet.lines().next().and_then(|id| id.strip_prefix("sha256:")).is_some_and(|id| id.len() == 64),
            "{quiet}"
        );
    });
}

#[test]
fn dockerfile_and_ignore_file_select_the_files() {
    served("build-files", async |served| {
        import_box(&served).await;
        let files = [
            ("other/Dockerfile.two", "FROM box:1\nCOPY . /all\nRUN find /all -type f | sort\n"),
            (".dockerignore", "secret\n*/drop\n!keep/drop\nwhole\n"),
            ("secret", ""),
            ("a/drop", ""),
            ("keep/drop", ""),
            ("whole/x", ""),
            ("left", ""),
        ];
        let project = Project::new(&served, "files", &files);
        let output = project
            .built(&served, &["-f", &project.directory.join("other/Dockerfile.two").display().to_string()])
            .await;
        let found: Vec<&str> = output.lines().filter(|line| line.starts_with("/all")).collect();
        assert_eq!(found, ["/all/.dockerignore", "/all/keep/drop", "/all/left", "/all/other/Dockerfile.two"]);
        let (fine, output, error) =
            docker_with(&served, &["build", "-t", "piped", "-"], b"FROM box:1\nRUN echo piped\n").await;
        assert!(fine && output.contains("piped"), "{output}{error}");
    });
}

#[test]
fn file_owners_are_the_same_with_user_namespaces() {
    served_with_users("build-users", async |served| {
        import_box(&served).await;
        let text = "FROM box:1\nCOPY --chown=5:6 a /a\nRUN mkdir /w && chown nobody /w && stat -c %u:%g /a\nUSER nobody\n\
                    RUN --mount=type=bind,target=/c cat /c/a && touch /w/x && stat -c %U /w/x\n";
        let project = Project::new(&served, "users", &[("Dockerfile", text), ("a", "words\n")]);
        let output = project.built(&served, &["-t", "users"]).await;
        assert!(output.contains("5:6\n") && output.contains("words\n") && output.contains("nobody\n"), "{output}");
        let listed =
            run(&served, &["run", "--rm", "--network=none", "users", "stat", "-c", "%U", "/w/x", "/bin"]).await;
        assert_eq!(listed, "nobody\nroot\n");
    });
}

#[test]
fn a_file_from_a_url_is_fetched_and_verified() {
    served("build-url", async |served| {
        loopback_up();
        import_box(&served).await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = stack_spawn::spawn(async move {
            loop {
                let (mut client, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 4096];
                let count = client.read(&mut request).await.unwrap();
                let response: &[u8] = if request[..count].starts_with(b"GET /moved") {
                    b"HTTP/1.1 302 Found\r\nlocation: /file.txt\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                } else {
                    b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\nconnection: close\r\n\r\nwords\n"
                };
                client.write_all(response).await.unwrap();
            }
        });
        let project = Project::new(&served, "url", &[]);
        let digest = "sha256:6b7b6f9b3a2f4bc4f3e2c4a3b1fe0d5c9b54f1e2d8d1b8a9f0c1d2e3f4a5b6c7";
        project.write(
            "Dockerfile",
            &format!("FROM box:1\nADD http://{address}/moved/name /f/\nRUN cat /f/name; stat -c %a /f/name\n"),
        );
        let output = project.built(&served, &[]).await;
        assert!(output.contains("words\n600\n"), "{output}");
        assert!(project.built(&served, &[]).await.matches("Using cache").count() == 3);
        project.write("Dockerfile", &format!("FROM box:1\nADD --checksum={digest} http://{address}/file.txt /f/\n"));
        let (fine, output) = project.build(&served, &[]).await;
        assert!(!fine && output.contains(&format!("expected {digest}")), "{output}");
        server.abort();
    });
}

#[test]
fn base_images_of_private_registries_are_pulled() {
    served("build-private", async |served| {
        loopback_up();
        import_box(&served).await;
        let start = || Registry::start_with_password("builder", "secret word");
        let registry = stack_spawn::spawn_blocking(start).await.unwrap().unwrap();
        let name = format!("{}/base:1", registry.address());
        let login = ["login", "-u", "builder", "--password-stdin", &registry.address()];
        assert!(docker_with(&served, &login, b"secret word").await.0);
        run(&served, &["tag", "box:1", &name]).await;
        run(&served, &["push", "-q", &name]).await;
        run(&served, &["rmi", "-f", &name, "box:1"]).await;
        let text = format!("FROM {name}\nRUN echo built > /file\nCMD [\"cat\", \"/file\"]\n");
        let project = Project::new(&served, "private", &[("Dockerfile", &text)]);
        let result = format!("{}/result:1", registry.address());
        project.built(&served, &["-t", &result]).await;
        // The result is a normal image that can be pushed, removed and pulled.
        run(&served, &["push", "-q", &result]).await;
        run(&served, &["rmi", &result]).await;
        assert_eq!(run(&served, &["run", "--rm", "--network=none", "-q", &result]).await, "built\n");
        run(&served, &["logout", &registry.address()]).await;
        let (fine, output) = project.build(&served, &["--pull"]).await;
        assert!(!fine && output.contains("cannot pull the base image"), "{output}");
    });
}
