//! Builds that fail or are cancelled, and contexts with escaping symlinks.

use std::os::unix::fs::symlink;
use std::process::Stdio;

use stack_build::Builder;
use stack_engine::container::ContainerConfig;

use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, served, until};
use crate::support::shell;

/// Asserts that a build left nothing but the cache.
async fn clean(served: &Served) {
    until("no container is left", async || served.engine.list().is_empty()).await;
    let contexts = served.root.join("real/build/contexts");
    let is_empty = async || std::fs::read_dir(&contexts).map_or(true, |mut entries| entries.next().is_none());
    until("no context is left", is_empty).await;
}

#[test]
fn failure_reports_its_reason() {
    served("build-failures", async |served| {
        import_box(&served).await;
        let project = Project::new(&served, "failures", &[("file", "x")]);
        for (text, parts) in [
            ("FROM box:1\nRUN echo words; exit 7", &["words", "returned a non-zero code: 7"][..]),
            ("FROM box:1\nRUN nothing-there", &["not found", "returned a non-zero code: 127"]),
            ("FROM box:1\nRUNN x", &["RUNN", "did you mean `RUN`"]),
            ("FROM box:1\nCOPY missing /", &["line 2", "missing", "not found"]),
            ("FROM box:1\nADD http://127.0.0.1:1/x /", &["line 2", "cannot fetch x"]),
            ("FROM box:1\nRUN --mount=type=secret,id=s,required=true true", &["line 2", "secret `s`"]),
            ("FROM box:1\nCOPY file /bin/sh/x", &["line 2"]),
        ] {
            project.write("Dockerfile", &format!("{text}\n"));
            let (fine, output) = project.build(&served, &["-t", "never"]).await;
            assert!(!fine && parts.iter().all(|part| output.contains(part)), "{text}: {output}");
            clean(&served).await;
        }
        assert!(served.engine.images().get("never").is_err());
        let (_, text) =
            served.post_json("/build?version=2&session=none&remote=client-session", &serde_json::json!({})).await;
        assert!(text.contains("the client has no file transfer session"), "{text}");
    });
}

#[test]
fn symlinks_cannot_escape_the_context() {
    served("build-links", async |served| {
        import_box(&served).await;
        let secret = served.root.join("secret");
        std::fs::write(&secret, "of the host").unwrap();
        let project = Project::new(&served, "links", &[("ok", "fine")]);
        symlink(&secret, project.directory.join("absolute")).unwrap();
        symlink("../../secret", project.directory.join("relative")).unwrap();
        symlink(&served.root, project.directory.join("directory")).unwrap();
        for line in [
            "COPY absolute /x",
            "COPY relative /x",
            "COPY directory/secret /x",
            "RUN --mount=type=bind,source=absolute,target=/x cat /x",
            "RUN --mount=type=bind,source=directory,target=/x cat /x/secret",
        ] {
            project.write("Dockerfile", &format!("FROM box:1\n{line}\n"));
            let (fine, output) = project.build(&served, &[]).await;
            assert!(!fine && !output.contains("of the host"), "{line}: {output}");
        }
        project.write("Dockerfile", "FROM box:1\nCOPY . /all/\nRUN readlink /all/relative; cat /all/ok\n");
        let output = project.built(&served, &[]).await;
        assert!(output.contains("../../secret\nfine"), "{output}");
        clean(&served).await;
    });
}

#[test]
fn client_disconnect_cancels_its_build() {
    served("build-cancel", async |served| {
        import_box(&served).await;
        let text = "FROM box:1\nRUN echo first > /first\nRUN sleep 600\n";
        let project = Project::new(&served, "cancel", &[("Dockerfile", text)]);
        let mut command = tokio::process::Command::new(stack_testenv::tool("bin/docker"));
        command.arg("-H").arg(format!("unix://{}", served.socket.display())).args(["build", "-t", "never"]);
        command.arg(&project.directory).env("DOCKER_CONFIG", served.root.join("cli")).env("DOCKER_BUILDKIT", "0");
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        until("the second command runs", async || {
            served.engine.list().iter().any(|container| {
                let command = container.config.command.clone().unwrap_or_default();
                command.iter().any(|word| word.contains("sleep 600")) && container.starts > 0
            })
        })
        .await;
        child.kill().await.unwrap();
        clean(&served).await;
        assert!(served.engine.images().get("never").is_err());
        // The first command is in the cache.
        project.write("Dockerfile", &text.replace("sleep 600", "cat /first"));
        let output = project.built(&served, &[]).await;
        assert!(output.contains("Using cache") && output.contains("first"), "{output}");
    });
}

#[test]
fn new_daemon_cleans_up_after_a_killed_one() {
    served("build-left", async |served| {
        let config = ContainerConfig {
            image: "made:1".to_owned(),
            labels: [("stack.build".to_owned(), "step".to_owned())].into(),
            ..shell("while :; do sleep 1; done")
        };
        let id = served.engine.create(None, config).await.unwrap();
        served.engine.start(&id).await.unwrap();
        let directory = served.root.join("next");
        std::fs::create_dir_all(directory.join("contexts/context-x")).unwrap();
        Builder::new(served.engine.clone(), &directory).clean().await;
        let contexts = std::fs::read_dir(directory.join("contexts")).unwrap().count();
        assert!(served.engine.list().is_empty() && contexts == 0);
    });
}
