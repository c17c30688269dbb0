//! End-to-end tests from stack files to specs.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::collections::BTreeMap;

use stack_stackfile::{
    CanonicalOptions, Dockerfile, Environment, FileError, Files, Found, FoundFile, NamedSource, Parsed, Source,
    SourceFile, parse, render_all,
};

struct Project {
    files: Vec<(&'static str, &'static str)>,
    further: BTreeMap<String, String>,
    environment: Vec<(&'static str, &'static str)>,
}

fn project(text: &'static str) -> Project {
    Project { files: vec![("app.yml", text)], further: BTreeMap::new(), environment: Vec::new() }
}

impl Project {
    fn file(mut self, name: &str, text: &str) -> Self {
        self.further.insert(format!("/srv/shop/{name}"), text.to_owned());
        self
    }

    fn and(mut self, name: &'static str, text: &'static str) -> Self {
        self.files.push((name, text));
        self
    }

    fn variable(mut self, name: &'static str, value: &'static str) -> Self {
        self.environment.push((name, value));
        self
    }

    fn parse(&self) -> Result<(serde_json::Value, String), String> {
        let parsed = self.parsed()?;
        Ok((serde_json::to_value(&parsed.spec).unwrap(), render_all(&parsed.warnings)))
    }

    fn parsed(&self) -> Result<Parsed, String> {
        let files: Vec<SourceFile<'_>> = self.files.iter().map(|(name, text)| SourceFile { name, text }).collect();
        let environment: Environment =
            self.environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let source = Source { files: &files, directory: "/srv/shop", name: None, profiles: &[], reader: &self.further };
        parse(source, &environment).map_err(|diagnostics| render_all(&diagnostics))
    }

    fn spec(&self) -> serde_json::Value {
        match self.parse() {
            Ok((spec, _)) => spec,
            Err(text) => panic!("{text}"),
        }
    }
}

#[test]
fn builds_have_the_names_paths_and_values_of_compose() {
    let project = project(
        "services:
  web: {build: ./web, pull_policy: build}
  Api:
    platform: linux/amd64
    build:
      context: api
      dockerfile: ../docker/api.Dockerfile
      args: [LEVEL, GONE, A=1]
      additional_contexts: {web: 'service:web', docs: ./docs, alpine: 'docker-image://alpine:3'}
      secrets: [{source: token, target: npm}]
      shm_size: 64m
      extra_hosts: ['db:192.0.2.7']
      ulimits: {nofile: 5}
      tags: ['team/api:2']
  inline: {image: 'registry.example/x:1', build: {dockerfile_inline: FROM scratch, no_cache: true}}
secrets: {token: {file: token.txt}}
",
    );
    let parsed = project.variable("LEVEL", "debug").file("token.txt", "secret").parsed().unwrap();
    let images: Vec<&str> =
        parsed.spec.services.values().map(|service| service.container.image.reference.as_str()).collect();
    assert_eq!(images, ["shop-api", "registry.example/x:1", "shop-web"]);
    let [web, api, inline] = parsed.builds.as_slice() else { panic!("three builds") };
    assert_eq!((web.context.as_str(), web.image.as_str(), web.is_named), ("/srv/shop/web", "shop-web", false));
    assert_eq!(web.dockerfile, Dockerfile::File("/srv/shop/web/Dockerfile".to_owned()));
    assert_eq!(api.dockerfile, Dockerfile::File("/srv/shop/docker/api.Dockerfile".to_owned()));
    let pairs = [("A", "1"), ("LEVEL", "debug")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(api.arguments, pairs.into());
    let sources = [
        ("alpine", NamedSource::Image("alpine:3".to_owned())),
        ("docs", NamedSource::Directory("/srv/shop/docs".to_owned())),
        ("web", NamedSource::Service("web".parse().unwrap())),
    ];
    assert_eq!(api.contexts, sources.map(|(name, source)| (name.to_owned(), source)).into());
    assert_eq!(api.secrets, [("npm".to_owned(), b"secret".to_vec())].into());
    assert_eq!((api.shm_size, api.hosts.len(), api.ulimits["nofile"].hard), (Some(64 << 20), 1, 5));
    assert_eq!(
        (api.tags.as_slice(), api.platforms.as_slice()),
        (&["team/api:2".to_owned()][..], &["linux/amd64".to_owned()][..])
    );
    assert!(inline.is_named && inline.no_cache && inline.context == "/srv/shop");
    assert_eq!(inline.dockerfile, Dockerfile::Inline("FROM scratch".to_owned()));
}

#[test]
fn the_runtime_is_built_in_unless_another_is_named() {
    let spec = project(
        "services: {own: {image: 'a:1'}, usual: {image: 'a:1', runtime: runc}, other: {image: 'a:1', runtime: crun}}\n",
    )
    .spec();
    let runtime = |service: &str| spec["services"][service]["container"]["runtime"].clone();
    assert_eq!((runtime("own"), runtime("usual")), (serde_json::Value::Null, serde_json::Value::Null));
    assert_eq!(runtime("other"), "crun");
}

#[test]
fn ports_that_compose_accepts_work_or_name_the_edit() {
    let both = project("name: a\nservices: {a: {image: 'a:1', ports: ['0.0.0.0:80:80', '[::]:80:80']}}").parse();
    assert_eq!(both, project("name: a\nservices: {a: {image: 'a:1', ports: ['80:80']}}").parse());
    let loopback = project("name: a\nservices: {a: {image: 'a:1', ports: ['[::1]:80:80']}}").parse().unwrap_err();
    assert!(loopback.contains("publish it on `127.0.0.1`"), "{loopback}");
    let (_, warnings) =
        project("name: a\nservices: {a: {image: 'a:1', scale: 3, ports: ['70-72:80']}}").parse().unwrap();
    assert!(warnings.contains("the replicas share one port from 70-72"), "{warnings}");
}

#[test]
fn selinux_labels_reach_the_spec() {
    let spec = project(
        "services: {web: {image: 'nginx:1', security_opt: ['label=type:web_t', 'label:level:s0:c1,c2'], volumes: ['/a:/a:z', {type: bind, source: /b, target: /b, bind: {selinux: Z}}, '/c:/c']}, free: {image: 'nginx:1', security_opt: ['label=disable']}}",
    )
    .spec();
    let container = |service: &str| spec["services"][service]["container"].clone();
    assert_eq!(container("web")["selinux"], serde_json::json!({"kind": "web_t", "level": "s0:c1,c2"}));
    assert_eq!(container("free")["selinux"], serde_json::json!({"disabled": true}));
    let relabel = |index: usize| container("web")["mounts"][index]["source"]["bind"]["relabel"].clone();
    assert_eq!(
        [relabel(0), relabel(1), relabel(2)],
        [Some("shared"), Some("private"), None].map(|word| serde_json::json!(word))
    );
}

#[test]
fn a_file_with_everything_becomes_a_spec() {
    let project = project(include_str!("../files/everything.yml"))
        .file("web.env", "FROM_FILE=file\nBOTH=file\nREFERS=${FROM_FILE}!\n")
        .variable("TAG", "1.27")
        .variable("OUTSIDE", "outside");
    insta::assert_json_snapshot!(project.spec());
}

#[test]
fn what_is_noted_is_said() {
    let project = project(include_str!("../files/everything.yml")).file("web.env", "").variable("TAG", "1.27");
    insta::assert_snapshot!(project.parse().unwrap().1);
}

#[test]
fn later_files_override_earlier_ones() {
    let project = project("services: {web: {image: 'nginx:1', ports: ['80:80', '81:81'], environment: [A=1, B=2], command: a b}}")
        .and("prod.yml", "services: {web: {image: 'nginx:2', ports: !override ['8080:80'], environment: {B: !reset null, C: 3}, command: c}}");
    let spec = project.spec();
    let web = &spec["services"]["web"];
    assert_eq!(web["container"]["image"]["reference"], "nginx:2");
    assert_eq!(web["ports"].as_array().unwrap().len(), 1);
    assert_eq!(web["container"]["environment"], serde_json::json!({"A": "1", "C": "3"}));
    assert_eq!(web["container"]["command"], serde_json::json!(["c"]));
}

#[test]
fn a_later_file_takes_a_published_port_over_and_makes_a_resource_external() {
    let project =
        project("services: {web: {image: 'nginx:1', ports: ['80:80', '81:81']}}\nvolumes: {v: {driver: nfs}}")
            .and("prod.yml", "services: {web: {ports: ['80:8080']}}\nvolumes: {v: {external: true}}");
    let spec = project.spec();
    let ports: Vec<_> = spec["services"]["web"]["ports"]
        .as_array()
        .unwrap()
        .iter()
        .map(|port| (&port["published"], &port["target"]))
        .collect();
    assert_eq!(serde_json::json!(ports), serde_json::json!([[81, 81], [80, 8080]]));
    assert_eq!(spec["volumes"]["v"]["external"], true);
    assert_eq!(spec["volumes"]["v"]["driver"], serde_json::Value::Null);
}

#[test]
fn the_finer_keys_of_a_container_reach_the_spec() {
    let spec = project(include_str!("../files/finer.yml")).spec();
    insta::assert_json_snapshot!(spec);
}

#[test]
fn secrets_and_configs_travel_beside_the_spec() {
    let text = "services:
  a:
    image: a:1
    secrets: [password, {source: key, target: /etc/app/key, uid: '1000', gid: '50', mode: 0440}]
    configs: [app.conf, {source: motd, target: etc/motd}]
secrets:
  password: {file: password.txt, labels: [a=b]}
  key: {environment: APP_KEY, name: the-key}
  elsewhere: {external: true}
  unused: {file: absent.txt}
configs:
  app.conf: {content: 'host = {{.Node.Hostname}}', template_driver: golang}
  motd: {external: true, name: motd-2}
";
    let project = project(text).file("password.txt", "hunter2\n").variable("APP_KEY", "abc");
    let (spec, warnings) = project.parse().unwrap();
    insta::assert_json_snapshot!(serde_json::json!({
        "secrets": spec["secrets"], "configs": spec["configs"],
        "of_a": spec["services"]["a"]["container"]["secrets"],
        "configs_of_a": spec["services"]["a"]["container"]["configs"],
    }));
    assert!(!spec.to_string().contains("hunter2") && !warnings.contains("hunter2"));

    let files: Vec<SourceFile<'_>> = vec![SourceFile { name: "app.yml", text }];
    let environment: Environment = [("APP_KEY".to_owned(), "abc".to_owned())].into_iter().collect();
    let source = Source { files: &files, directory: "/srv/shop", name: None, profiles: &[], reader: &project.further };
    let contents = parse(source, &environment).unwrap().contents;
    assert_eq!(contents.secrets.keys().collect::<Vec<_>>(), ["key", "password"]);
    assert_eq!(contents.secrets["password"].0, b"hunter2\n");
    assert_eq!(contents.secrets["key"].0, b"abc");
    assert_eq!(contents.configs["app.conf"].0, b"host = {{.Node.Hostname}}");
    // The canonical form has their sources, not their contents.
    let canonical = stack_stackfile::canonical(source, &environment, &CanonicalOptions::default()).unwrap().to_yaml();
    assert!(canonical.contains("environment: APP_KEY") && !canonical.contains("abc"), "{canonical}");
    assert!(!canonical.contains("hunter2"), "{canonical}");
}

#[test]
fn what_services_wait_for_and_run_around_their_lives_reaches_the_spec() {
    let text = "services:
  web:
    image: a:1
    depends_on:
      db: {condition: service_healthy, restart: true}
      migrate: {condition: service_completed_successfully}
      cache: {condition: service_started, required: false}
      debug: {condition: service_started, required: false}
    post_start: [{command: [sh, -c, 'echo up'], user: root, privileged: true, working_dir: /, environment: [A=b]}]
    pre_stop: [{command: drain --now}]
    deploy:
      update_config: {failure_action: rollback}
      rollback_config: {parallelism: 0, order: start-first, failure_action: continue, monitor: 1s}
  db: {image: 'db:1'}
  cache: {image: 'c:1'}
  debug: {image: 'd:1', profiles: [debug]}
  migrate: {image: 'm:1', depends_on: [db]}
  again: {image: 'm:1', depends_on: {retried: {condition: service_completed_successfully}}}
  retried: {image: 'm:1', restart: on-failure}
";
    let (spec, warnings) = project(text).parse().unwrap();
    assert_eq!(warnings, "");
    let services = &spec["services"];
    let web = &services["web"];
    insta::assert_json_snapshot!(serde_json::json!({
        "depends_on": web["depends_on"], "rollback": web["rollback"],
        "post_start": web["container"]["post_start"], "pre_stop": web["container"]["pre_stop"],
    }));
    // As in Docker Compose, a service whose completion is awaited is not restarted by default.
    assert_eq!(services["migrate"]["restart"]["condition"], "none");
    assert_eq!(services["retried"]["restart"]["condition"], "on_failure");
    assert_eq!(services["db"]["restart"]["condition"], "any");
}

#[test]
fn templates_that_the_agent_fills_in_pass() {
    let spec = project("services: {web: {image: 'nginx:1', hostname: '{{.Service.Name}}-{{.Task.Slot}}', environment: {NODE: '{{.Node.Hostname}}', F: '{{json .}}'}, volumes: ['/srv/{{ .Node.ID }}:/x', 'v:/v']}}\nvolumes: {v: {name: 'v-{{.Task.Slot}}'}}").spec();
    let container = &spec["services"]["web"]["container"];
    assert_eq!(container["environment"], serde_json::json!({"F": "{{json .}}", "NODE": "{{.Node.Hostname}}"}));
    assert_eq!(container["hostname"], "{{.Service.Name}}-{{.Task.Slot}}");
    assert_eq!(container["mounts"][0]["source"]["bind"]["path"], "/srv/{{ .Node.ID }}");
}

#[test]
fn services_are_extended_and_files_included() {
    let project = project("include: [inc/db.yml]\nservices:\n  web: {extends: {file: lib/base.yml, service: base}, environment: {B: own}}\n")
        .file("lib/base.yml", "services:\n  base: {extends: root, environment: {A: base, B: base}, env_file: x.env}\n  root: {image: 'base:1', user: '5'}\n")
        .file("lib/x.env", "X=1\n")
        .file("inc/db.yml", "services: {db: {image: 'db:${VERSION}', volumes: ['data:/data']}}\nvolumes: {data: }\n")
        .file("inc/.env", "VERSION=7\n");
    let spec = project.spec();
    let web = &spec["services"]["web"]["container"];
    assert_eq!(web["image"]["reference"], "base:1");
    assert_eq!(web["user"], "5");
    assert_eq!(web["environment"], serde_json::json!({"A": "base", "B": "own", "X": "1"}));
    assert_eq!(spec["services"]["db"]["container"]["image"]["reference"], "db:7");
    assert!(spec["volumes"].get("data").is_some());
}

#[test]
fn the_canonical_form_is_printed_as_yaml() {
    let project =
        project(include_str!("../files/everything.yml")).file("web.env", "FROM_FILE=pa$$s\n").variable("TAG", "1.27");
    let files = [SourceFile { name: "app.yml", text: project.files[0].1 }];
    let environment: Environment = [("TAG".to_owned(), "1.27".to_owned())].into_iter().collect();
    let source = Source { files: &files, directory: "/srv/shop", name: None, profiles: &[], reader: &project.further };
    let canonical = stack_stackfile::canonical(source, &environment, &CanonicalOptions::default()).unwrap();
    assert_eq!(canonical.services(), ["web", "db", "agent"]);
    assert_eq!(canonical.images()[..2], ["agent:2", "nginx:1.27"]);
    insta::assert_snapshot!(canonical.to_yaml());
}

#[test]
fn all_problems_come_at_once_with_their_places() {
    let project = project(include_str!("../files/broken.yml"));
    insta::assert_snapshot!(project.parse().unwrap_err());
}

#[test]
fn the_name_comes_from_the_directory_the_file_or_the_environment() {
    let file = "name: ${BASE:-from}-file\nservices: {a: {image: 'a:1', environment: {N: $COMPOSE_PROJECT_NAME}}}";
    assert_eq!(project("services: {a: {image: 'a:1'}}").spec()["name"], "shop");
    let spec = project(file).spec();
    assert_eq!(spec["name"], "from-file");
    assert_eq!(spec["services"]["a"]["container"]["environment"]["N"], "from-file");
    assert_eq!(project(file).variable("COMPOSE_PROJECT_NAME", "env").spec()["name"], "env");
}

#[test]
fn the_stack_name_defaults_to_the_directory_name() {
    let named_by_directory = |text: &str, name: Option<&str>, variable: &str| {
        let files = [SourceFile { name: "app.yml", text }];
        let environment: Environment = [("COMPOSE_PROJECT_NAME".to_owned(), variable.to_owned())].into_iter().collect();
        let source =
            Source { files: &files, directory: "/srv/shop", name, profiles: &[], reader: &stack_stackfile::NoFiles };
        parse(source, &environment).unwrap().named_by_directory
    };
    let services = "services: {a: {image: 'a:1'}}";
    assert!(named_by_directory(services, None, ""));
    assert!(!named_by_directory(services, Some("x"), ""));
    assert!(!named_by_directory(services, None, "x"));
    assert!(!named_by_directory(&format!("name: shop\n{services}"), None, ""));
}

#[test]
fn no_diagnostic_quotes_a_variable_value() {
    let text = "services:\n  a:\n    image: ${S}\n    ports: ['${S}:80']\n    volumes: ['${S}:rel']\n    cap_add: ['${S}']\n    \
                stop_signal: ${S}\n    mem_limit: ${S}\n    stop_grace_period: ${S}\n    restart: ${S}\n    init: ${S}\n    \
                hostname: '${S} x'\n    dns: ['${S}']\n    extra_hosts: ['a=${S}']\n    working_dir: ${S}\n    pid: ${S}\n    ipc: ${S}\n    \
                network_mode: ${S}\n    pull_policy: ${S}\n    oom_score_adj: ${S}\n    cpus: ${S}\n    security_opt: ['${S}', 'seccomp=${S}']\n    \
                deploy: {mode: '${S}', replicas: '${S}', placement: {constraints: ['${S}']}, restart_policy: {condition: '${S}'}}\n    \
                devices: ['${S}:x:y']\n    gpus: [{driver: '${S}'}, {device_ids: ['${S}']}, {count: '${S}'}, {driver: cdi, device_ids: ['${S}']}]\n    ulimits: {nofile: '${S}'}\n    tmpfs: ['${S}']\n    platform: ${S}\n    env_file: ['${S}']\n    \
                networks: ['${S}']\n    depends_on: ['${S}']\n    links: ['${S}']\n    logging: {driver: '${S}', options: {a: '${S}'}}\n    \
                healthcheck: {test: ['${S}'], interval: '${S}'}\n    container_name: ${S}\n    \
                labels: ['a=${S}']\n    sysctls: ['${S}']\n    secrets: ['${S}']\n  \
                b: {image: 'b:1', extends: '${S}', pid: 'service:${S}', network_mode: 'service:${S}', pull_policy: 'every_${S}', container_name: '${S}', scale: '${S}'}\n\
                networks: {n: {driver: '${S}'}}\ninclude: ['${S}']\nname: ${S}\n";
    let error = project(text).variable("S", "Hunter2 !secret").parse().unwrap_err();
    assert!(!error.to_lowercase().contains("hunter2"), "{error}");
}

#[test]
fn a_health_check_reaches_its_own_container_by_the_name_of_the_service() {
    let spec = project("name: x\nservices: {db: {image: 'a:1', healthcheck: {test: 'pg_isready -h db'}}}").spec();
    assert_eq!(spec["services"]["db"]["container"]["hostname"], "db");
    let several = "name: x\nservices: {db: {image: 'a:1', scale: 2, healthcheck: {test: 'pg_isready -h db'}}}";
    let (spec, warnings) = project(several).parse().unwrap();
    assert!(
        spec["services"]["db"]["container"]["hostname"].is_null() && warnings.contains("`127.0.0.1`"),
        "{warnings}"
    );
}

#[test]
fn a_host_path_that_a_variable_puts_into_the_project_is_warned_of() {
    let file = "name: x\nservices: {a: {image: 'a:1', volumes: ['${PWD}/conf:/conf:ro']}}";
    for (directory, is_warned) in [("/srv/shop", true), ("/srv/shopping", false)] {
        let (_, warnings) = project(file).variable("PWD", directory).parse().unwrap();
        assert_eq!(warnings.contains("begin the source with `./`"), is_warned, "{warnings}");
    }
}

#[test]
fn links_order_the_start_unless_they_form_a_cycle() {
    let spec = project("name: x\nservices: {a: {image: 'a:1', links: ['b:store']}, b: {image: 'b:1'}}").spec();
    assert!(spec["services"]["a"]["depends_on"]["b"].is_object(), "{spec}");
    let spec = project(
        "name: x\nservices: {a: {image: 'a:1', links: [b]}, b: {image: 'b:1'}, \
         side: {image: 'b:1', network_mode: 'service:b', depends_on: [a]}}",
    )
    .spec();
    assert!(spec["services"]["a"]["depends_on"]["b"].is_null(), "{spec}");
}

#[test]
fn a_port_can_be_published_within_a_host_range() {
    let spec = project("services: {a: {image: 'a:1', ports: ['8000-8010:80', '81:81']}}\nname: x\n").spec();
    let port = &spec["services"]["a"]["ports"][0];
    assert_eq!(
        (&port["published_within"], &port["published"]),
        (&serde_json::json!([8000, 8010]), &serde_json::Value::Null)
    );
    assert_eq!(spec["services"]["a"]["ports"][1].get("published_within"), None);
}

#[test]
fn a_network_has_the_configured_address_families() {
    let spec = project(
        "services: {a: {image: 'a:1', networks: [six, both, four]}}\nname: x\nnetworks: {six: {enable_ipv4: false, enable_ipv6: true}, both: {enable_ipv4: true, enable_ipv6: true}, four: }\n",
    )
    .spec();
    let families = |name: &str| {
        let network = &spec["networks"][name];
        (network["without_ipv4"] != true, network["ipv6"] == true)
    };
    assert_eq!([families("six"), families("both"), families("four")], [(false, true), (true, true), (true, false)]);
}

#[test]
fn a_network_is_encrypted_by_our_key_or_by_dockers_option() {
    let spec = project(
        "services: {a: {image: 'a:1', networks: [one, two, three, four, five, six]}}\nname: x\nnetworks:\n  one: {x-stack-encrypted: true}\n  two: {x-stack-encrypted: false}\n  three: {driver_opts: {encrypted: ''}}\n  four: {driver_opts: {encrypted: 1}}\n  five: {driver: overlay, driver_opts: {encrypted: 'true'}}\n  six: {}\n",
    )
    .spec();
    let encrypted = |key: &str| spec["networks"][key]["encrypted"].clone();
    let all: Vec<_> = ["one", "two", "three", "four", "five", "six"].map(encrypted).into();
    assert_eq!(serde_json::Value::from(all), serde_json::json!([true, false, true, true, true, null]));
    let rejected = project(
        "services: {a: {image: 'a:1', networks: [one, two]}}\nname: x\nnetworks:\n  one: {x-stack-encrypted: true, driver_opts: {encrypted: 'false'}}\n  two: {driver_opts: {encrypted: maybe}}\n",
    );
    let text = rejected.parse().unwrap_err();
    assert!(text.contains("networks.one.driver_opts.encrypted"), "{text}");
    assert!(text.contains("keep one of the two"), "{text}");
    assert!(text.contains("networks.two.driver_opts.encrypted"), "{text}");
}

#[test]
fn affinities_are_checked_and_anti_affinities_hold_both_ways() {
    let parse = |of_a: &str, b: &str| {
        let text =
            format!("services: {{a: {{image: 'a:1', deploy: {{placement: {{{of_a}}}}}}}, b: {{image: 'b:1', {b}}}}}\n");
        project(text.leak()).parse()
    };
    let (spec, _) = parse("x-stack-anti-affinity: [b]", "").unwrap();
    assert_eq!(spec["services"]["b"]["placement"]["anti_affinity"], serde_json::json!(["a"]));
    for (of_a, b, problem) in [
        ("x-stack-affinity: [c]", "", "`c` is not a service of this stack"),
        ("x-stack-affinity: ['a b']", "", "is not a service name"),
        ("x-stack-anti-affinity: [a]", "", "use `max_replicas_per_node`"),
        ("x-stack-anti-affinity: [b]", "deploy: {mode: global}", "is global"),
        ("x-stack-affinity: [b]", "deploy: {mode: replicated-job}", "is a job"),
        ("x-stack-affinity: [b]", "deploy: {placement: {x-stack-affinity: [a]}}", "neither could be placed first"),
        (
            "x-stack-affinity: [b]",
            "deploy: {placement: {x-stack-anti-affinity: [a]}}",
            "both an affinity and an anti-affinity",
        ),
    ] {
        let error = parse(of_a, b).unwrap_err();
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn generic_resources_are_reserved_for_the_service_but_not_for_its_steps() {
    let parse = |list: &str| {
        let deploy = format!("deploy: {{resources: {{reservations: {{generic_resources: [{list}]}}}}}}");
        project(format!("services: {{a: {{image: 'a:1', pre_start: [{{command: [x]}}], {deploy}}}}}\n").leak()).parse()
    };
    let gpu = "{discrete_resource_spec: {kind: nvidia.com/gpu, value: 2}}";
    let (spec, _) = parse(gpu).unwrap();
    let reserved =
        spec["services"].as_object().unwrap().values().map(|service| &service["container"]["generic_resources"]);
    assert_eq!(serde_json::json!(reserved.collect::<Vec<_>>()), serde_json::json!([{"nvidia.com/gpu": 2}, null]));
    assert!(parse(&format!("{gpu}, {gpu}")).unwrap_err().contains("is reserved twice"));
    assert!(parse("{discrete_resource_spec: {kind: ssd}}").unwrap_err().contains("needs a kind and a value"));
    assert!(parse("{discrete_resource_spec: {kind: ssd, value: 0}}").is_err());
}

#[test]
fn device_requests_resolve_to_cdi_names() {
    let names = |service: &str| {
        let text = format!("services: {{a: {{image: 'a:1', {service}}}}}\n");
        let (spec, _) = project(text.leak()).parse().unwrap();
        spec["services"]["a"]["container"]["cdi_devices"].clone()
    };
    let reserved = |request: &str| names(&format!("deploy: {{resources: {{reservations: {{devices: [{request}]}}}}}}"));
    assert_eq!(names("gpus: all"), serde_json::json!(["nvidia.com/gpu=all"]));
    assert_eq!(names("gpus: [{count: 2}]"), serde_json::json!(["nvidia.com/gpu=0", "nvidia.com/gpu=1"]));
    assert_eq!(reserved("{capabilities: [gpu]}"), serde_json::json!(["nvidia.com/gpu=all"]));
    assert_eq!(reserved("{driver: nvidia, count: all, capabilities: [utility, gpu]}"), names("gpus: all"));
    assert_eq!(
        reserved("{device_ids: ['1', GPU-3faa, 'nvidia.com/gpu=mig1:0'], capabilities: [gpu]}"),
        serde_json::json!(["nvidia.com/gpu=1", "nvidia.com/gpu=GPU-3faa", "nvidia.com/gpu=mig1:0"])
    );
    let cdi = "{driver: cdi, device_ids: ['vendor.com/card=0', 'vendor.com/card=0'], capabilities: [card]}";
    assert_eq!(reserved(cdi), serde_json::json!(["vendor.com/card=0"]));
    assert_eq!(
        names("devices: ['vendor.com/card=0', 'nvidia.com/gpu=all'], gpus: all"),
        serde_json::json!(["vendor.com/card=0", "nvidia.com/gpu=all"])
    );
}

/// A project with files next to its stack file.
struct Beside;

impl Files for Beside {
    fn read(&self, _path: &str) -> Result<String, FileError> {
        Err(FileError::NotFound)
    }

    fn read_bytes(&self, path: &str) -> Result<Vec<u8>, FileError> {
        Ok(path.as_bytes().to_vec())
    }

    fn look(&self, path: &str) -> Found {
        let file = |path: &str, bytes| FoundFile { path: path.to_owned(), bytes, is_executable: path.ends_with(".sh") };
        match path {
            "/srv/shop/site.conf" | "/srv/shop/app.env" => Found::File(file("", 9)),
            "/srv/shop/init" => Found::Directory(vec![file("a.sql", 5), file("more/run.sh", 7)]),
            "/srv/shop/dump.sql" => Found::File(file("", 1 << 30)),
            "/srv/shop/socket" => Found::TooMuch,
            _ => Found::Nothing,
        }
    }
}

fn parse_beside(text: &str, directory: &str) -> Result<stack_stackfile::Parsed, String> {
    let files = [SourceFile { name: "app.yml", text }];
    let source = Source { files: &files, directory, name: None, profiles: &[], reader: &Beside };
    parse(source, &Environment::default()).map_err(|wrong| render_all(&wrong))
}

#[test]
fn relative_mounts_get_volumes_whose_names_do_not_depend_on_the_disk() {
    let text = "services:
  web: {image: 'web:1', volumes: ['./data:/data:ro', './init:/init.d:ro', './site.conf:/site.conf', '~/data:/home']}
  db: {image: 'db:1', volumes: ['./data/:/rows', './dump.sql:/dump.sql:ro', './init-a.sql:/other', 'data:/named']}
volumes: {data: }";
    for directory in ["/srv/shop", "/empty/shop"] {
        let parsed = parse_beside(text, directory).unwrap();
        let paths = parsed.mounted_paths.iter().map(|path| (path.source.as_str(), path.volume.as_str(), path.writable));
        let expected = [
            ("./data", "data-2", true),
            ("./init", "init", false),
            ("./site.conf", "site.conf", true),
            ("~/data", "home-data", true),
            ("./dump.sql", "dump.sql", false),
            ("./init-a.sql", "init-a.sql", true),
        ];
        assert_eq!(paths.collect::<Vec<_>>(), expected);
        assert_eq!(parsed.spec.relative_mounts().count(), 7);
        assert!(parsed.spec.configs.is_empty());
        assert_eq!(render_all(&parsed.warnings), "");
    }
}

#[test]
fn a_small_read_only_file_is_a_config_and_a_socket_is_refused() {
    let with =
        |mount: &str| parse_beside(&format!("services: {{web: {{image: 'web:1', volumes: [{mount}]}}}}"), "/srv/shop");
    let parsed = with("'./site.conf:/etc/site.conf:ro'").unwrap();
    let [config] = parsed.spec.services[&"web".parse().unwrap()].container.configs.as_slice() else { panic!("one") };
    assert_eq!((config.source.as_str(), config.target.as_str(), config.mode), ("site.conf", "/etc/site.conf", 0o444));
    assert_eq!(parsed.contents.configs["site.conf"].0, b"/srv/shop/site.conf");
    assert!(parsed.mounted_paths.is_empty() && parsed.warnings.is_empty());
    for mount in
        ["'./socket:/s'", "'~other/a:/a'", "{type: bind, source: ./a, target: /a, bind: {create_host_path: false}}"]
    {
        assert!(with(mount).unwrap_err().contains("E0603"), "{mount}");
    }
    assert!(render_all(&with("'./a/b:/a', './a-b:/b'").unwrap().warnings).contains("`./a-b` uses `a-b-2`"));
    assert!(render_all(&with("'./app.env:/app/.env:ro'").unwrap().warnings).contains("every viewer"));
}

#[test]
fn replicas_are_warned_of_separate_data_unless_a_storage_group_keeps_them_together() {
    let warnings = |rest: &str| {
        let text =
            format!("services:\n  web: {{image: 'web:1', volumes: ['./data:/data'], deploy: {{replicas: 2}}}}\n{rest}");
        render_all(&parse_beside(&text, "/srv/shop").unwrap().warnings)
    };
    assert!(
        warnings("").contains("DATA WARNING[E0909]") && warnings("").contains("do not share `./data`"),
        "{}",
        warnings("")
    );
    assert_eq!(warnings("  backup: {image: 'backup:1', volumes: ['./data:/data:ro']}"), "");
}

#[test]
fn a_volume_that_is_named_after_its_slot_is_not_meant_to_be_shared() {
    let service = "services: {db: {image: 'db:1', volumes: ['data:/data'], deploy: {replicas: 2}}}";
    for (name, is_warned) in [("data", true), ("data-{{.Task.Slot}}", false)] {
        let text = format!("{service}\nvolumes: {{data: {{name: '{name}'}}}}");
        let output = render_all(&parse_beside(&text, "/srv/shop").unwrap().warnings);
        assert_eq!(output.contains("E0909"), is_warned, "{output}");
    }
}

#[test]
fn a_warning_about_data_differs_from_a_note() {
    let text = "version: '3'\nservices: {db: {image: 'db:1', volumes: ['data:/data'], deploy: {replicas: 2}}}\nvolumes: {data: }";
    let output = render_all(&parse_beside(text, "/srv/shop").unwrap().warnings);
    assert!(output.starts_with("note[E0905]") && output.contains("DATA WARNING[E0909]"), "{output}");
    assert!(output.ends_with("1 warning, 1 note\n"), "{output}");
}

#[test]
fn rare_forms_of_compose_and_swarm_are_read() {
    let text = r#"services:
  a: {image: 'a:1', ports: ['0:80'], env_file: a.env, environment: {B: !!binary aGk=}, configs: [c]}
configs: {c: {content: '{{ env "B" }}', template_driver: golang}}
networks: {default: {driver_opts: {com.docker.network.bridge.name: br-mail}}}"#;
    let (spec, notes) = project(text).file("a.env", "1A=x").parse().unwrap();
    assert_eq!(spec["services"]["a"]["container"]["environment"], serde_json::json!({"1A": "x", "B": "hi"}));
    assert!(spec["services"]["a"]["ports"][0]["published"].is_null());
    assert!(notes.contains("bridge.name` has no effect"), "{notes}");
}

#[test]
fn a_service_gets_the_socket_that_it_chose() {
    let (spec, warnings) = project(
        "services:
  added: {image: 'a:1', x-stack-docker-socket: read-write}
  replaced: {image: 'a:1', x-stack-docker-socket: read-only, volumes: ['/var/run//docker.sock:/tmp/api']}
",
    )
    .parse()
    .unwrap();
    assert_eq!(warnings, "");
    for (name, source, target) in [
        ("added", "/run/stack/docker.sock", "/var/run/docker.sock"),
        ("replaced", "/run/stack/docker-read-only.sock", "/tmp/api"),
    ] {
        let [mount] = spec["services"][name]["container"]["mounts"].as_array().unwrap().as_slice() else {
            panic!("{spec}")
        };
        assert!(mount["source"]["bind"]["path"] == source && mount["target"] == target, "{mount}");
    }
    let wrong = project("services: {a: {image: a, x-stack-docker-socket: readonly}}").parse().unwrap_err();
    assert!(wrong.contains("read-only"), "{wrong}");
    let taken =
        project("services: {a: {image: a, x-stack-docker-socket: read-only, volumes: ['/a:/run/docker.sock']}}");
    assert!(taken.parse().unwrap_err().contains("mounts something else"));
}

#[test]
fn the_partner_takes_the_dependencies_and_the_placement_of_its_sidecars() {
    let (spec, _) = project(
        "name: media
services:
  db: {image: 'db:1'}
  vpn: {image: 'vpn:1', deploy: {replicas: 2}}
  client: {image: 'client:1', network_mode: 'service:vpn', depends_on: {vpn: {condition: service_started}}}
  index:
    image: 'index:1'
    network_mode: service:vpn
    pid: service:vpn
    depends_on: [client, db]
    deploy: {placement: {constraints: [node.labels.disk == large]}, update_config: {parallelism: 2}}
",
    )
    .parse()
    .unwrap();
    let (vpn, index) = (&spec["services"]["vpn"], &spec["services"]["index"]);
    let keys = |value: &serde_json::Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    assert_eq!(keys(&vpn["depends_on"]), ["db"]);
    assert_eq!(vpn["placement"]["constraints"][0]["value"], "large");
    assert_eq!(vpn["update"]["parallelism"], 2);
    assert_eq!(index["mode"], vpn["mode"]);
    let sidecar = &index["container"]["sidecar"];
    assert_eq!([&sidecar["network"], &sidecar["pid"], &sidecar["ipc"]], [true, true, false]);
    assert_eq!(keys(&sidecar["starts_after"]), ["client"]);
}

fn codes_of(service: &str) -> Vec<&'static str> {
    let parsed = parse_beside(&format!("services:\n  web: {{image: 'web:1', {service}}}"), "/srv/shop").unwrap();
    parsed.warnings.iter().filter(|found| !found.code.is_note()).map(|found| found.code.as_str()).collect()
}

#[test]
fn only_what_changes_behaviour_or_data_is_a_warning() {
    const SOCKET: &str = "volumes: ['/var/run/docker.sock:/var/run/docker.sock']";
    let placed = |constraint: &str| format!("deploy: {{placement: {{constraints: ['{constraint}']}}}}");
    for (service, expected) in [
        ("container_name: web, ports: [2222:22], init: yes, attach: false".to_owned(), None),
        ("logging: {driver: awslogs}".to_owned(), Some("E0913")),
        ("volumes: ['./a/b:/a', './a-b:/b']".to_owned(), Some("E0913")),
        ("ports: ['127.0.0.1:80:80']".to_owned(), Some("E0914")),
        (format!("ports: ['127.0.0.1:80:80'], {}", placed("node.hostname == a")), None),
        (SOCKET.to_owned(), Some("E0914")),
        (format!("{SOCKET}, x-stack-docker-socket: read-write"), None),
        (format!("{SOCKET}, deploy: {{mode: global}}"), None),
        (format!("{SOCKET}, {}", placed("node.role == manager")), None),
    ] {
        assert_eq!(codes_of(&service), Vec::from_iter(expected), "{service}");
    }
}

#[test]
fn notes_do_not_crowd_out_a_warning() {
    let mut text = "services:\n".to_owned();
    text.extend((0..300).map(|number| format!("  s{number}: {{image: web}}\n")));
    text.push_str("  z: {image: 'web:1', logging: {driver: awslogs}}");
    let warnings = parse_beside(&text, "/srv/shop").unwrap().warnings;
    let shown: Vec<_> =
        warnings.iter().filter(|found| !found.code.is_note()).map(|found| found.code.as_str()).collect();
    assert_eq!(shown, ["E0913"]);
}

#[test]
fn one_cause_gives_one_diagnostic() {
    let extended =
        project("services: {a: {extends: {file: base.yml, service: x}}, b: {extends: {file: ./base.yml, service: x}}}")
            .file("base.yml", "services: {x: {image: 'web:1', volumes: ['/srv:/srv:roz']}}");
    assert_eq!(extended.parse().unwrap().1.matches("[E0908]").count(), 1);
    let plugin = project(
        "services: {a: {image: 'web:1'}}\nvolumes: {v: {driver: rexray/dobs, driver_opts: {size: 1, repl: 2}}}",
    );
    let errors = plugin.parse().unwrap_err();
    assert!(errors.contains("remove `driver` and `driver_opts`") && errors.ends_with("1 error\n"), "{errors}");
}

#[test]
fn a_writable_relative_mount_endangers_a_failover_without_loss() {
    for (mount, more, is_warned) in
        [("./w:/w", "", true), ("./w:/w:ro", "", false), ("./w:/w", ", max_loss: 1m", false)]
    {
        let text = format!(
            "services: {{db: {{image: 'db:1', volumes: ['d:/d', '{mount}']}}}}\n\
             volumes: {{d: {{x-stack-standby: {{failover: auto, mode: sync, size: 1G{more}}}}}}}"
        );
        let output = render_all(&parse_beside(&text, "/srv/shop").unwrap().warnings);
        assert_eq!(output.contains("nothing has written to `./w`"), is_warned, "{output}");
    }
}
