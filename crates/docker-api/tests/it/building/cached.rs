//! Which steps run again.

use crate::building::project::{Project, import_box};
use crate::clients::served::{run, served};

/// The commands that ran. Each prints `RAN` and its name.
fn ran(output: &str) -> Vec<&str> {
    let mut all: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("RAN ")).collect();
    all.sort_unstable();
    all
}

#[test]
fn only_steps_with_changed_input_run_again() {
    served("build-cache", async |served| {
        import_box(&served).await;
        let text = "FROM box:1 AS one\nCOPY one /in\nRUN echo RAN one; cat /in | head -c 1 > /out\n\
                    FROM box:1 AS two\nCOPY two /in\nRUN echo RAN two; cp /in /out\n\
                    FROM box:1 AS all\nCOPY --from=one /out /1\nCOPY --from=two /out /2\nRUN echo RAN last\n\
                    FROM box:1 AS unneeded\nRUN echo RAN unneeded\n";

        let project =
            Project::new(&served, "cache", &[("Dockerfile", text), ("one", "1"), ("two", "2"), ("other", "x")]);
        let arguments = ["-t", "cache", "--target", "all"];
        let first = project.built(&served, &arguments).await;
        assert_eq!(ran(&first), ["last", "one", "two"], "{first}");
        let id = run(&served, &["images", "-q", "--no-trunc", "cache"]).await;
        // The same files with new mtimes, plus a file that no step reads.
        for file in ["one", "two"] {
            let text = std::fs::read_to_string(project.directory.join(file)).unwrap();
            project.write(file, &text);
        }
        project.write("other", "y");
        let second = project.built(&served, &arguments).await;
        assert!(ran(&second).is_empty() && second.contains("Using cache"), "{second}");
        assert_eq!(run(&served, &["images", "-q", "--no-trunc", "cache"]).await, id);
        project.write("two", "3");
        assert_eq!(ran(&project.built(&served, &arguments).await), ["last", "two"]);
        // A stage whose result is unchanged does not invalidate later steps.
        project.write("one", "1 and more");
        assert_eq!(ran(&project.built(&served, &arguments).await), ["one"]);
        assert_eq!(ran(&project.built(&served, &["--no-cache", "--target", "all"]).await), ["last", "one", "two"]);

        let usage = served.get("/system/df").await;
        assert!(usage["BuildCache"].as_array().unwrap().len() > 5 && usage["BuilderSize"].as_u64().unwrap() > 0);
        let (status, pruned) = served.json(hyper::Method::POST, "/build/prune").await;
        assert!(status == 200 && pruned["SpaceReclaimed"].as_u64().unwrap() > 0, "{pruned}");
        assert_eq!(served.get("/system/df").await["BuildCache"], serde_json::json!([]));
        assert_eq!(run(&served, &["run", "--rm", "--network=none", "cache", "cat", "/2"]).await, "3");
        assert_eq!(ran(&project.built(&served, &arguments).await), ["last", "one", "two"]);
        assert!(run(&served, &["system", "df"]).await.contains("Build Cache"));
        assert!(run(&served, &["builder", "prune", "-f"]).await.contains("Total reclaimed space"));
        assert_eq!(served.get("/system/df").await["BuildCache"], serde_json::json!([]));
    });
}

#[test]
fn stages_run_concurrently() {
    served("build-parallel", async |served| {
        import_box(&served).await;
        // Each waits for the other through a cache mount.
        let wait = |own: &str, other: &str| {
            format!(
                "RUN --mount=type=cache,target=/c touch /c/{own}; for i in $(seq 600); do [ -e /c/{other} ] && exit 0; \
                 sleep 0.1; done; exit 1\nRUN echo {own} > /{own}\n"
            )
        };
        let text = format!(
            "FROM box:1 AS a\n{}FROM box:1 AS b\n{}FROM scratch\nCOPY --from=a /a /\nCOPY --from=b /b /\n",
            wait("a", "b"),
            wait("b", "a")
        );
        let project = Project::new(&served, "parallel", &[("Dockerfile", &text)]);
        project.built(&served, &["-t", "both"]).await;
    });
}

#[test]
fn steps_run_again_after_one_that_changed_no_file() {
    served("build-unchanged", async |served| {
        import_box(&served).await;
        let text = "FROM box:1 AS files\nCOPY src /src\nCOPY other /\n\
                    FROM box:1 AS compiled\n\
                    RUN --mount=from=files,source=/src,target=/src --mount=type=cache,target=/c echo RAN compile; cp /src/a /c\n\
                    FROM compiled\nWORKDIR /tmp\nRUN --mount=type=cache,target=/c echo RAN install $(cat /c/a)\n";
        let project = Project::new(&served, "unchanged", &[("Dockerfile", text), ("src/a", "1"), ("other", "x")]);
        assert_eq!(ran(&project.built(&served, &[]).await), ["compile", "install 1"]);
        project.write("src/a", "2");
        assert_eq!(ran(&project.built(&served, &[]).await), ["compile", "install 2"]);
        project.write("other", "no part of the mount");
        for _ in 0..2 {
            assert!(ran(&project.built(&served, &[]).await).is_empty());
        }
        assert_eq!(ran(&project.built(&served, &["--no-cache", "--target", "compiled"]).await), ["compile"]);
        assert_eq!(ran(&project.built(&served, &[]).await), ["install 2"]);
    });
}

#[test]
fn cache_mounts_reset_with_new_initial_files_or_no_cache() {
    served("build-cache-mounts", async |served| {
        import_box(&served).await;
        let step = "RUN --mount=type=cache,from=seed,source=/s,target=/c printf x >> /c/f; echo RAN $(cat /c/f)\n";
        let text = format!("FROM scratch AS seed\nCOPY f /s/\nFROM box:1\nARG V\n{step}{step}");
        let project = Project::new(&served, "mounts", &[("Dockerfile", &text), ("f", "a")]);
        assert_eq!(ran(&project.built(&served, &[]).await), ["ax", "axx"]);
        assert_eq!(ran(&project.built(&served, &["--no-cache"]).await), ["ax", "axx"]);
        assert_eq!(ran(&project.built(&served, &["--build-arg", "V=1"]).await), ["axxx", "axxxx"]);
        project.write("f", "b");
        assert_eq!(ran(&project.built(&served, &[]).await), ["bx", "bxx"]);
    });
}

#[test]
fn steps_see_real_file_timestamps() {
    served("build-times", async |served| {
        import_box(&served).await;
        let text = "FROM box:1\nRUN touch /a; stat -c %y /a > /time\nRUN stat -c %y /a | cmp - /time\n";
        let project = Project::new(&served, "times", &[("Dockerfile", text)]);
        project.built(&served, &["--build-arg", "SOURCE_DATE_EPOCH=1600000000"]).await;
    });
}

#[test]
fn a_cache_mount_of_an_older_release_keeps_its_files() {
    served("build-legacy-mount", async |served| {
        import_box(&served).await;
        let legacy = served.root.join("real/build/mounts").join(stack_oci::Digest::of(b"kept").hex());
        std::fs::create_dir_all(legacy.join("old")).unwrap();
        std::fs::set_permissions(&legacy, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let text = "FROM box:1\nRUN --mount=type=cache,id=kept,target=/c,uid=5 test ! -e /c/old\n\
                    RUN --mount=type=cache,id=kept,target=/c test -e /c/old\n";
        Project::new(&served, "legacy", &[("Dockerfile", text)]).built(&served, &[]).await;
    });
}
