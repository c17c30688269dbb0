//! Images that stack files build on one host for the whole cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, get, text};
use stack_testenv::registry::Registry;
use stack_testenv::root::busybox_tar;

use crate::failures::gateway;
use crate::forwarder::Forwarder;
use crate::{cluster, failover_cluster};

/// The files of an application that serves a page.
struct Project<'a> {
    cluster: &'a NamespacedCluster,
    directory: PathBuf,
}

impl Project<'_> {
    fn new(cluster: &NamespacedCluster) -> Project<'_> {
        let project = Project { cluster, directory: cluster.scratch().join("shop") };
        project.write(
            "Dockerfile",
            "FROM busybox:test\nARG GREETING\nCOPY page /www\nRUN echo \"$GREETING\" >> /www/index.html && test -L /www/outside\n",
        );
        project.write("page/index.html", "one\n");
        project.write("page/other.html", "always the same\n");
        let link = project.directory.join("page/outside");
        std::os::unix::fs::symlink("/etc/hostname", link).expect("a link");
        project.write("notes/todo", "nothing that the image has\n");
        project.write(".dockerignore", "notes\n");
        project.write(
            "app.yml",
            r#"services:
  web:
    build: {context: ., args: {GREETING: hello}}
    init: true
    command: ["httpd", "-f", "-p", "8080", "-h", "/www"]
    ports: ["8080:8080"]
    stop_grace_period: 1s
    deploy: {mode: global, update_config: {monitor: 1s}}
"#,
        );
        project
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.directory.join(path);
        std::fs::create_dir_all(path.parent().expect("a directory above")).expect("made");
        std::fs::write(path, content).expect("written");
    }

    /// Runs a command on the stack file and returns all its output.
    fn run(&self, words: &[&str], succeeds: bool) -> String {
        let file = self.directory.join("app.yml").display().to_string();
        let output = self.cluster.stack(&[words, &[&file]].concat());
        assert_eq!(output.status.success(), succeeds, "{words:?}: {}\n{}", text(&output), self.cluster.logs());
        text(&output)
    }

    /// Waits until every host serves a page from its own task.
    fn serves(&self, page: &str) {
        for host in self.cluster.hosts() {
            self.cluster.wait(&format!("page {page:?} on {}", host.name), || {
                match get((host.address, 8080), "/index.html") {
                    Ok(found) if found == page => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
        }
    }
}

/// Extracts the build host from a command's output.
fn builder(printed: &str) -> &str {
    let rest = printed.split_once("building on ").map(|(_, rest)| rest);
    rest.and_then(|rest| rest.split(';').next()).unwrap_or_else(|| panic!("no build in {printed}"))
}

#[test]
fn unchanged_sources_are_not_rebuilt_without_the_build_host() {
    let cluster = failover_cluster(3, 3, &[]);
    let project = Project::new(&cluster);
    let first = project.run(&["deploy"], true);
    let lost = builder(&first);
    project.serves("one\nhello\n");
    let others = || {
        let tasks = cluster.tasks("shop/web").into_iter().filter(|task| task["node"] != lost);
        tasks.map(|task| task["id"].to_string()).collect::<BTreeSet<_>>()
    };
    let before = others();
    assert_eq!(before.len(), 2);

    cluster.dev(&["kill", lost]);
    cluster.wait("the loss of the host", || {
        let nodes = cluster.json(&["node", "ls"]);
        let is_down = |node: &Value| node["name"] == lost && node["readiness"] == "down";
        if nodes.as_array().is_some_and(|nodes| nodes.iter().any(is_down)) { Ok(()) } else { Err(nodes) }
    });
    assert!(project.run(&["plan"], true).contains("no change"));
    let again = project.run(&["deploy"], true);
    assert!(again.contains("is up to date") && !again.contains("RUN"), "{again}");
    assert_eq!(others(), before);

    project.write("page/index.html", "two\n");
    let changed = project.run(&["deploy"], true);
    assert_ne!(builder(&changed), lost, "{changed}");
    assert!(others().is_disjoint(&before));
    cluster.dev(&["restart", lost]);
    project.serves("two\nhello\n");
    cluster.down();
}

#[test]
fn another_host_builds_with_images_of_the_cluster() {
    let cluster = cluster(3, 1, &[]);
    let project = Project::new(&cluster);
    project.write(
        "app.yml",
        r#"services:
  base:
    build: {context: ./notes, dockerfile_inline: "FROM busybox:test\nRUN date +%s%N > /made\n"}
    command: ["sleep", "100000"]
    init: true
    stop_grace_period: 1s
  web:
    build:
      dockerfile_inline: |
        FROM parent
        COPY page /www
        RUN cat /made >> /www/index.html
      additional_contexts: {parent: "service:base"}
      # No registry has the image of the other service.
      pull: true
    init: true
    command: ["httpd", "-f", "-p", "8080", "-h", "/www"]
    ports: ["8080:8080"]
    stop_grace_period: 1s
"#,
    );
    cluster.stack_ok(&["node", "drain", "node1"]);
    let first = project.run(&["deploy"], true);
    let previous = builder(&first);
    let page = || cluster.wait("the page", || get((cluster.host("node1").address, 8080), "/index.html"));
    let made = page();

    cluster.stack_ok(&["node", "drain", previous]);
    cluster.wait_ready("shop/web", 1);
    project.write("page/index.html", "two\n");
    let changed = project.run(&["deploy"], true);
    assert_ne!(builder(&changed), previous);
    assert!(changed.contains("base: nothing has changed"), "{changed}");
    assert_eq!(page(), made.replace("one", "two"), "the same image of `base`");
    cluster.down();
}

#[test]
fn each_host_gets_the_image_of_its_platform() {
    let cluster = cluster(3, 1, &[]);
    let project = Project::new(&cluster);
    std::fs::copy(stack_testenv::busybox(), project.directory.join("notes/busybox")).expect("busybox");
    // The other service's check fails on an image for the wrong platform.
    project.write(
        "app.yml",
        r#"services:
  base:
    build:
      context: ./notes
      platforms: [linux/amd64, linux/386]
      dockerfile_inline: |
        FROM scratch
        COPY busybox /bin/busybox
        SHELL ["/bin/busybox", "sh", "-c"]
        ARG TARGETARCH
        RUN echo "$$TARGETARCH" > /architecture
    command: ["/bin/busybox", "sleep", "100000"]
    init: true
    stop_grace_period: 1s
  web:
    build:
      platforms: [linux/amd64, linux/386]
      dockerfile_inline: |
        FROM parent
        SHELL ["/bin/busybox", "sh", "-c"]
        COPY page /www
        ARG TARGETARCH
        RUN read found < /architecture && test "$$found" = "$$TARGETARCH" && echo "$$found" >> /www/index.html
      additional_contexts: {parent: "service:base"}
    init: true
    command: ["/bin/busybox", "httpd", "-f", "-p", "8080", "-h", "/www"]
    ports: ["8080:8080"]
    stop_grace_period: 1s
    deploy: {mode: global, update_config: {monitor: 1s}}
"#,
    );
    let first = project.run(&["deploy"], true);
    project.serves("one\namd64\n");
    let again = project.run(&["deploy"], true);
    assert!(again.contains("is up to date") && again.contains("web: nothing has changed"), "{again}");

    // The other host gets the base images for both platforms from this one.
    let previous = builder(&first);
    cluster.stack_ok(&["node", "drain", previous]);
    project.write("page/index.html", "two\n");
    let changed = project.run(&["deploy"], true);
    assert!(builder(&changed) != previous && changed.contains("base: nothing has changed"), "{changed}");
    cluster.stack_ok(&["node", "activate", previous]);
    project.serves("two\namd64\n");
    cluster.down();
}

#[test]
fn a_deploy_builds_what_changed_and_every_host_runs_it() {
    let cluster = cluster(3, 3, &[]);
    let project = Project::new(&cluster);

    assert!(project.run(&["plan"], true).contains("build its image"));
    let first = project.run(&["deploy"], true);
    assert!(first.contains("uploading 5 of 5") && first.contains("RUN echo"), "{first}");
    project.serves("one\nhello\n");

    assert!(project.run(&["plan"], true).contains("no change"));
    let again = project.run(&["deploy"], true);
    assert!(again.contains("is up to date") && again.contains("nothing has changed"), "{again}");

    // Neither is part of the image.
    project.write("notes/todo", "changed\n");
    project.write("page/index.html", "two\n");
    assert!(project.run(&["plan"], true).contains("build its image"));
    let changed = project.run(&["deploy"], true);
    assert!(changed.contains("uploading 1 of"), "{changed}");
    project.serves("two\nhello\n");
    let stack: serde_json::Value = serde_json::from_str(&cluster.stack_ok(&["inspect", "shop"])).expect("JSON");
    let digest = &stack["spec"]["services"]["web"]["container"]["image"]["digest"];
    assert!(digest.as_str().is_some_and(|digest| digest.starts_with("sha256:")), "{stack:#}");

    project.write("Dockerfile", "FROM busybox:test\nCOPY page /www\nRUN echo the reason; exit 3\n");
    let failed = project.run(&["deploy"], false);
    assert!(failed.contains("Dockerfile:3: ") && failed.contains("the reason"), "{failed}");
    project.serves("two\nhello\n");
    cluster.down();
}

#[test]
fn a_prune_counts_unpacked_layers_and_names_the_copy_that_stays() {
    let cluster = cluster(1, 1, &[]);
    let project = Project::new(&cluster);
    project.write("app.yml", "services: {web: {build: ., command: [sleep, '9999'], deploy: {replicas: 0}}}");
    project.run(&["deploy"], true);
    cluster.stack_ok(&["builder", "prune"]);
    let pruned = text(&cluster.stack(&["image", "prune", "--all", "--node", "node1"]));
    assert!(pruned.contains("the cluster keeps a copy of") && pruned.contains("MiB freed"), "{pruned}");
    cluster.stack_ok(&["scale", "shop/web=1"]);
    cluster.down();
}

#[test]
fn builds_can_use_secrets_named_contexts_and_other_services_images() {
    let cluster = cluster(2, 1, &[]);
    let project = Project::new(&cluster);
    project.write("token", "s3cret");
    project.write("docs/manual.txt", "the manual\n");
    project.write(
        "app.yml",
        r#"services:
  base:
    image: team/base:1
    build: {dockerfile_inline: "FROM busybox:test\nCOPY page/other.html /base.html\n"}
    command: ["sleep", "100000"]
    init: true
    stop_grace_period: 1s
  web:
    build:
      dockerfile_inline: |
        FROM parent
        COPY --from=docs manual.txt /www/
        RUN --mount=type=secret,id=token md5sum < /run/secrets/token > /www/sum
        RUN --mount=type=secret,id=token,env=TOKEN test "$$TOKEN" = s3cret && cat /base.html /www/manual.txt > /www/index.html
      additional_contexts: {parent: "service:base", docs: ./docs}
      secrets: [token]
      tags: ["team/web:2"]
    init: true
    command: ["httpd", "-f", "-p", "8080", "-h", "/www"]
    ports: ["8080:8080"]
    stop_grace_period: 1s
    deploy: {mode: global}
secrets: {token: {file: ./token}}
"#,
    );
    let file = project.directory.join("app.yml").display().to_string();
    // The other service is built first, because this one needs it.
    let built = cluster.stack_ok(&["build", &file, "web"]);
    assert_eq!(built.lines().collect::<Vec<_>>(), ["team/base:1", "shop-web"]);
    let deployed = project.run(&["deploy"], true);
    assert!(!deployed.contains("web: [") || deployed.contains("(cached)"), "{deployed}");
    project.serves("always the same\nthe manual\n");
    let images = cluster.stack_ok(&["image", "ls"]);
    assert!(images.contains("team/web:2"), "{images}");
    cluster.down();
}

#[test]
fn steps_use_ssh_agents_and_keys_of_the_client() {
    let cluster = cluster(2, 1, &[]);
    let project = Project::new(&cluster);
    let run = |program: &str, words: &[&str]| {
        let status = Command::new(program).args(words).current_dir(&project.directory).status().expect(program);
        assert!(status.success(), "{program} {words:?}");
    };
    project.write("page/agent.c", include_str!("agent.c"));
    run("gcc", &["-static", "-o", "page/agent", "page/agent.c"]);
    run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", "id"]);
    project.write(".dockerignore", "id\n");
    project.write(
        "Dockerfile",
        "FROM busybox:test\nCOPY page /www\nRUN --mount=type=ssh,required /www/agent > /www/index.html\n",
    );
    let stack_file = std::fs::read_to_string(project.directory.join("app.yml")).expect("the stack file");
    project.write("app.yml", &stack_file.replace("context: .,", "context: ., ssh: {default: ./id},"));
    project.run(&["deploy"], true);
    project.serves("keys: 1\n");

    // The user's default agent, which is not running.
    project.write("app.yml", &stack_file.replace("context: .,", "context: ., ssh: default, no_cache: true,"));
    let file = project.directory.join("app.yml").display().to_string();
    let rejected = cluster.command(&["build", &file]).env_remove("SSH_AUTH_SOCK").output().expect("run");
    assert!(!rejected.status.success() && text(&rejected).contains("SSH_AUTH_SOCK is not set"), "{}", text(&rejected));
    cluster.down();
}

#[test]
fn image_available_in_its_registry_is_not_built() {
    let registry = Registry::start().expect("a registry");
    let forwarder = Forwarder::start(registry.address().parse().expect("an address"));
    let cluster = cluster(1, 1, &["--insecure-registry", &format!("gateway:{}", forwarder.port)]);
    let project = Project::new(&cluster);
    let stack_file = std::fs::read_to_string(project.directory.join("app.yml")).expect("the stack file");
    let name = |version: u32| format!("{}:{}/team/web:{version}", gateway(&cluster), forwarder.port);
    let named = |version: u32| stack_file.replace("    build:", &format!("    image: {}\n    build:", name(version)));

    let cache = format!("type=registry,ref={}:{}/team/cache:1", gateway(&cluster), forwarder.port);
    let cached = format!("build: {{cache_from: ['{cache}'], cache_to: ['{cache},mode=max'], ");
    project.write("app.yml", &named(1).replace("build: {", &cached));
    let built = project.run(&["deploy"], true);
    assert!(built.contains("building on"), "the registry has no such image: {built}");
    project.serves("one\nhello\n");
    let tags = format!("http://{}/v2/team/cache/tags/list", registry.address());
    let tags = Command::new("curl").args(["-sf", &tags]).output().expect("curl runs").stdout;
    assert!(String::from_utf8_lossy(&tags).contains(r#""tags":["1"]"#), "the registry has the cache: {built}");
    let results = text(&cluster.stack(&["builder", "du"]));
    assert!(results.contains("COPY") && results.contains(" total"), "{results}");
    let pruned = text(&cluster.stack(&["builder", "prune"]));
    assert!(pruned.contains("freed"), "{pruned}");
    assert!(!text(&cluster.stack(&["builder", "du"])).contains("COPY"), "{pruned}");

    let mut page = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_size(7);
    page.append_data(&mut header, "www/index.html", &b"pushed\n"[..]).expect("added");
    let layers = [busybox_tar(), page.into_inner().expect("finished")];
    let layers = layers.each_ref().map(Vec::as_slice);
    registry.put_layers("team/web", "2", &layers, &serde_json::json!({})).expect("the registry takes it");
    project.write("app.yml", &named(2));
    let pulled = project.run(&["deploy"], true);
    assert!(!pulled.contains("building on"), "{pulled}");
    project.serves("pushed\n");

    let built = project.run(&["deploy", "--build"], true);
    assert!(built.contains("building on"), "{built}");
    project.serves("one\nhello\n");
    cluster.down();
}

#[test]
fn new_base_images_and_downloads_trigger_a_build() {
    let registry = Registry::start().expect("a registry");
    let forwarder = Forwarder::start(registry.address().parse().expect("an address"));
    let cluster = cluster(1, 1, &["--insecure-registry", &format!("gateway:{}", forwarder.port)]);
    let address = format!("{}:{}", gateway(&cluster), forwarder.port);
    let push = |version: &str| {
        let config = serde_json::json!({"Env": [format!("V={version}")]});
        for tag in ["latest", version] {
            registry.put_layers("team/os", tag, &[&busybox_tar()], &config).expect("the registry takes it");
        }
    };
    let project = Project::new(&cluster);
    // The first service needs the last one's image, which only its Dockerfile reveals.
    project.write("app.yml", "services:\n  app: {build: app}\n  added: {build: added}\n  base: {build: base}\n");
    project.write("app/Dockerfile", "FROM shop-base\nCOPY . /c\nRUN echo seen $V $(stat -c %h /c/b) $(cat /c/b)\n");
    project.write("app/a", "old");
    std::fs::hard_link(project.directory.join("app/a"), project.directory.join("app/b")).expect("a link");
    project.write("base/Dockerfile", &format!("FROM {address}/team/os\nLABEL part=base\n"));
    let added = format!("FROM busybox:test\nADD http://{address}/v2/team/os/tags/list /f\nRUN cat /f\n");
    project.write("added/Dockerfile", &added);
    push("one");
    let first = project.run(&["build"], true);
    assert!(first.contains("seen one 2 old"), "{first}");

    push("two");
    let second = project.run(&["build"], true);
    assert!(second.matches("nothing has changed").count() == 2 && second.contains("\"two\""), "{second}");

    cluster.stack_ok(&["image", "pull", &format!("{address}/team/os")]);
    project.write("app/a", "new");
    let third = project.run(&["build"], true);
    assert!(third.contains("seen two 2 new"), "{third}");
    cluster.down();
}
