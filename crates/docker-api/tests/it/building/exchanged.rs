//! Remote caches: `--cache-from` and `--cache-to`.

use serde_json::Value;
use stack_testenv::registry::Registry;

use crate::building::buildkit::docker;
use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, loopback_up, served};

/// Each run of a command produces a different result.
const TEXT: &str = "FROM box:1 AS build\nCOPY src /src\nRUN cat /proc/sys/kernel/random/uuid >/id\n\
                    FROM box:1\nCOPY --from=build /id /id\nRUN cat /proc/sys/kernel/random/uuid >/own\n\
                    CMD [\"cat\", \"/id\", \"/own\"]\n";

/// Removes the image and the cache, to simulate another host.
async fn forget(served: &Served, project: &Project) {
    docker(served, project, &["rmi", "-f", "exchanged"]).await;
    docker(served, project, &["builder", "prune", "-af"]).await;
    assert_eq!(served.get("/system/df").await["BuildCache"], Value::Array(Vec::new()));
}

#[test]
fn another_host_uses_the_cache() {
    served("build-exchanged", async |served| {
        loopback_up();
        import_box(&served).await;
        let registry = Registry::start().expect("a registry");
        let address = registry.address();
        let project = Project::new(&served, "exchanged", &[("Dockerfile", TEXT), ("src", "1\n")]);
        let place = |name: &str, more: &str| format!("type=registry,ref={address}/cache:{name}{more}");
        let show = ["run", "--rm", "exchanged"];
        let pushed = format!("{address}/app:1");
        let exports: [(Vec<String>, String); 4] = [
            (vec!["--cache-to".to_owned(), place("max", ",mode=max")], place("max", "")),
            (vec!["--cache-to".to_owned(), place("min", "")], place("min", "")),
            (
                vec!["--cache-to".to_owned(), "type=local,dest=../kept,mode=max".to_owned()],
                "type=local,src=../kept".to_owned(),
            ),
            (["--cache-to", "type=inline", "-t", &pushed].map(str::to_owned).into(), pushed.clone()),
        ];
        for (export, import) in exports {
            let export: Vec<&str> = export.iter().map(String::as_str).collect();
            docker(&served, &project, &[&["build", "-t", "exchanged"][..], &export, &["."]].concat()).await;
            let first = docker(&served, &project, &show).await;
            if import == pushed {
                docker(&served, &project, &["push", &pushed]).await;
                docker(&served, &project, &["rmi", "-f", &pushed]).await;
            }
            forget(&served, &project).await;
            let again = ["build", "-t", "exchanged", "--cache-from", &import, "."];
            let output = docker(&served, &project, &again).await;
            assert_eq!(output.matches("CACHED").count(), 4, "{import}: {output}");
            assert_eq!(docker(&served, &project, &show).await, first, "{import}");
            // The first stage is not part of the image. If the cache lacks its layers, a new step that needs its files
            // runs it again.
            forget(&served, &project).await;
            project.write(
                "Dockerfile",
                &TEXT.replace("/id /id\n", "/id /src /there/\n").replace("\"/id\"", "\"/there/id\""),
            );
            docker(&served, &project, &again).await;
            let changed = docker(&served, &project, &show).await;
            let is_whole = export.iter().any(|word| word.contains("mode=max"));
            assert_eq!(changed.lines().next() == first.lines().next(), is_whole, "{import}: {first}{changed}");
            project.write("Dockerfile", TEXT);
            forget(&served, &project).await;
        }
        // The image's layers differ from those of its steps, which see the real timestamps.
        let dated = ["build", "-t", "exchanged", "--build-arg", "SOURCE_DATE_EPOCH=1600000000", "."];
        docker(&served, &project, &[&dated[..], &["--cache-to", &place("dated", "")]].concat()).await;
        let first = served.engine.images().get("exchanged").unwrap().digest;
        forget(&served, &project).await;
        docker(&served, &project, &[&dated[..], &["--cache-from", &place("dated", "")]].concat()).await;
        assert_eq!(served.engine.images().get("exchanged").unwrap().digest, first);
        // A missing cache does not fail the build.
        let none = place("none", "");
        let output = docker(&served, &project, &["build", "-t", "exchanged", "--cache-from", &none, "."]).await;
        assert!(output.contains("importing cache manifest from") && output.contains("ERROR"), "{output}");
    });
}
