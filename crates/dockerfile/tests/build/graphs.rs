//! Graphs of realistic Dockerfiles.

use std::fmt::Write as _;

use stack_dockerfile::{Dockerfile, Graph, Images, NamedContext, NoCache, Options, Plan, Step, plan};

use crate::{build, host, image, platform};

/// The steps with their inputs, and the result.
fn outline(graph: &Graph) -> String {
    let mut text = String::new();
    for (index, node) in graph.nodes.iter().enumerate() {
        let inputs: Vec<String> = node.inputs.iter().map(|input| input.0.to_string()).collect();
        let _ = writeln!(text, "{index} <- [{}] {}", inputs.join(" "), node.description);
    }
    for (name, paths) in &graph.contexts {
        let _ = writeln!(text, "context {name}: {}", paths.iter().cloned().collect::<Vec<_>>().join(" "));
    }
    for result in &graph.results {
        let layers: Vec<String> = result.layers.iter().map(|layer| layer.0.to_string()).collect();
        let _ = writeln!(
            text,
            "{}: {:?} with layers {}",
            result.platform,
            result.root.map(|root| root.0),
            layers.join(" ")
        );
        let _ = writeln!(text, "{}", serde_json::to_string_pretty(&result.configuration).unwrap());
    }
    for warning in &graph.warnings {
        let _ = writeln!(text, "line {} {}: {}", warning.span.line, warning.rule.name(), warning.message);
    }
    text
}

fn snapshot(name: &str, text: &str, options: &Options) {
    let graph = build(text, options).unwrap();
    insta::assert_snapshot!(name, format!("{text}\n---\n{}", outline(&graph)));
}

#[test]
fn rust_in_stages() {
    let text = r#"# syntax=docker/dockerfile:1
ARG RUST_VERSION=1.95
FROM rust:${RUST_VERSION}-slim AS chef
WORKDIR /app
RUN cargo install cargo-chef --locked

FROM chef AS planner
COPY . .
RUN cargo chef prepare --recipe-path recipe.json

FROM chef AS builder
COPY --from=planner /app/recipe.json recipe.json
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/app/target,sharing=locked \
    cargo chef cook --release --recipe-path recipe.json
COPY . .
RUN cargo build --release --bin app

FROM docs AS unused
RUN never

FROM debian:trixie-slim AS runtime
RUN groupadd -r app && useradd -r -g app app
COPY --from=builder --chown=app:app /app/target/release/app /usr/local/bin/
USER app
EXPOSE 8080
ENTRYPOINT ["/usr/local/bin/app"]
"#;
    snapshot("rust", text, &Options::new(host()));
}

#[test]
fn go_for_two_platforms() {
    let text = r#"FROM --platform=$BUILDPLATFORM golang:1.25-alpine AS build
WORKDIR /src
RUN --mount=type=bind,source=go.mod,target=go.mod go mod download -x
ARG TARGETOS TARGETARCH
RUN --mount=target=. --mount=type=cache,target=/root/.cache/go-build \
    GOOS=$TARGETOS GOARCH=$TARGETARCH go build -o /out/app .

FROM scratch
COPY --link --from=build /out/app /app
COPY --link --from=build /etc/ssl/certs /etc/ssl/certs
ENTRYPOINT ["/app"]
"#;
    let mut options = Options::new(host());
    options.platforms = vec![platform("linux", "amd64"), platform("linux", "arm64")];
    snapshot("go", text, &options);
}

#[test]
fn node_with_a_secret() {
    let text = r#"FROM node:24-alpine AS base
ENV NODE_ENV=production
WORKDIR /usr/src/app

FROM base AS dependencies
COPY package.json package-lock.json ./
RUN --mount=type=secret,id=npmrc,target=/root/.npmrc --mount=type=secret,id=token,env=TOKEN \
    npm ci --omit=dev --token=$TOKEN

FROM base
COPY --from=dependencies /usr/src/app/node_modules node_modules
COPY --exclude=*.test.js . .
HEALTHCHECK --interval=10s --retries=3 CMD wget -q -O- http://localhost:3000/health || exit 1
USER node
EXPOSE 3000
CMD ["node", "server.js"]
"#;
    snapshot("node", text, &Options::new(host()));
}

#[test]
fn python_with_a_here_document() {
    let text = r#"FROM python:3.14-slim
LABEL org.opencontainers.image.title="A service" \
      org.opencontainers.image.version=1.2
ENV PYTHONUNBUFFERED=1 \
    PIP_NO_CACHE_DIR=1
WORKDIR /code
COPY requirements.txt .
RUN <<EOF
set -e
pip install -r requirements.txt
EOF
COPY <<-EOT /etc/service.ini
	[service]
	unbuffered = ${PYTHONUNBUFFERED}
EOT
COPY . .
CMD uvicorn app:app --host 0.0.0.0
"#;
    snapshot("python", text, &Options::new(host()));
}

#[test]
fn c_without_a_system() {
    let text = "FROM gcc:15 AS build\nADD https://example.org/lib.tar.gz /tmp/\nADD hello.c .\nRUN [\"gcc\", \"-static\", \"-o\", \"/hello\", \"hello.c\"]\n\nFROM scratch\nCOPY --from=0 /hello /\nCMD [\"/hello\"]\n";
    snapshot("c", text, &Options::new(host()));
}

#[test]
fn postgresql_from_packages() {
    let text = r#"FROM ubuntu:24.04
ARG DEBIAN_FRONTEND=noninteractive
ARG PG_MAJOR=17
ENV PG_MAJOR=${PG_MAJOR} PATH=$PATH:/usr/lib/postgresql/$PG_MAJOR/bin
RUN apt-get update \
 # the keys of the repository
 && apt-get install -y --no-install-recommends postgresql-$PG_MAJOR \
 && rm -rf /var/lib/apt/lists/*
USER postgres
RUN /etc/init.d/postgresql start && \
    psql --command "CREATE USER docker WITH SUPERUSER PASSWORD 'docker';"
VOLUME ["/etc/postgresql", "/var/log/postgresql", "/var/lib/postgresql"]
STOPSIGNAL SIGINT
EXPOSE 5432
CMD ["postgres", "-D", "/var/lib/postgresql"]
"#;
    snapshot("postgresql", text, &Options::new(host()));
}

#[test]
fn instructions_of_the_base_image() {
    let text = "FROM onbuild-base AS one\nRUN after\nONBUILD RUN in-two $V\nFROM one AS two\nRUN last\nFROM two\n";
    snapshot("onbuild", text, &Options::new(host()));
}

#[test]
fn named_contexts_replace_stages_and_images() {
    let mut options = Options::new(host());
    options.contexts.insert("alpine".to_owned(), NamedContext::Image("debian:13".to_owned()));
    options.contexts.insert("assets".to_owned(), NamedContext::Files);
    options.contexts.insert("build".to_owned(), NamedContext::Files);
    options.labels.insert("a".to_owned(), "b".to_owned());
    let text = "FROM golang AS build\nRUN never\nFROM docker.io/library/alpine:latest\nCOPY --from=assets a/* /a/\nCOPY --from=build /b /b\n";
    snapshot("contexts", text, &options);
}

#[test]
fn linked_copies_do_not_depend_on_their_base() {
    let options = Options::new(host());
    let copy = |base: &str| {
        let graph = build(&format!("FROM {base}\nRUN x\nCOPY --link a /b\n"), &options).unwrap();
        let copy = graph.nodes.iter().find(|node| matches!(node.step, Step::Copy(_))).unwrap();
        (copy.definition.clone(), copy.digest.clone())
    };
    assert_eq!(copy("alpine"), copy("debian"));
}

#[test]
fn equal_steps_have_equal_definitions() {
    let options = Options::new(host());
    let digests = |text: &str| {
        let graph = build(text, &options).unwrap();
        graph.nodes.iter().map(|node| node.digest.clone()).collect::<Vec<_>>()
    };
    assert_eq!(digests("FROM a\nRUN b\n"), digests("# comment\n\nfrom a\n\nRUN    b\n"));
    assert_ne!(digests("FROM a\nRUN b\n"), digests("FROM a\nRUN c\n"));
    // The same step in two stages is one node.
    assert_eq!(digests("FROM a AS b\nRUN x\nFROM a\nRUN x\nCOPY --from=b c d\n").len(), 3);
}

#[test]
fn secrets_appear_only_in_the_step() {
    let mut options = Options::new(host());
    options.arguments.insert("API_TOKEN".to_owned(), "hunter22".to_owned());
    options.arguments.insert("HTTP_PROXY".to_owned(), "http://me:pass@proxy".to_owned());
    let text = "FROM a\nARG API_TOKEN\nRUN curl -H $API_TOKEN x\nCOPY a-$API_TOKEN b\nWORKDIR /$API_TOKEN\nADD https://me:hunter22x@b/c /\n";
    let graph = build(text, &options).unwrap();
    let steps = serde_json::to_string(&graph.nodes.iter().map(|node| &node.step).collect::<Vec<_>>()).unwrap();
    assert!(steps.contains("hunter22"));
    for node in &graph.nodes {
        assert!(!node.description.contains("hunter22") && !node.definition.contains("hunter22"), "{node:?}");
        assert!(!node.definition.contains("proxy") && !node.definition.contains("me:"), "{node:?}");
    }
    let history = serde_json::to_string(&graph.results[0].configuration.history).unwrap();
    assert!(!history.contains("hunter22") && history.contains("API_TOKEN=****"), "{history}");
    assert_eq!(graph.proxy, ["HTTP_PROXY=http://me:pass@proxy", "http_proxy=http://me:pass@proxy"]);
    // A different secret changes the step's key.
    options.arguments.insert("API_TOKEN".to_owned(), "hunter23".to_owned());
    assert_ne!(build(text, &options).unwrap().nodes[1].digest, graph.nodes[1].digest);
}

#[test]
fn targets_and_the_cache() {
    let text = "FROM a AS one\nRUN x\nFROM b AS two\nRUN y\n";
    let mut options = Options::new(host());
    options.target = Some("ONE".to_owned());
    options.no_cache = NoCache::Stages(["one".to_owned()].into());
    let graph = build(text, &options).unwrap();
    assert_eq!(graph.nodes[1].description, "[one 2/2] RUN x");
    assert!(graph.nodes[1].ignore_cache && graph.nodes.len() == 2);
    options.target = Some("tow".to_owned());
    assert_eq!(build(text, &options).unwrap_err(), "the Dockerfile has no stage `tow`; did you mean `two`?");
}

/// The same file may be saved with different line endings, whitespace and encodings.
#[test]
fn encoding_and_line_endings_do_not_affect_the_graph() {
    let text = "# escape=\\\nARG TAG=1\nFROM alpine:$TAG AS build\nENV A=\"b c\" \\\n    D=e\nRUN <<EOF\nmake\n\n  all\nEOF\n\nCOPY a b /c/\nRUN x && \\\n  # comment\n  y\n";
    let digests = |bytes: &[u8]| {
        let dockerfile = Dockerfile::parse(bytes).unwrap();
        let mut images = Images::new();
        let Plan::Resolve(missing) = plan(&dockerfile, &Options::new(host()), &images).unwrap() else { panic!("none") };
        images.extend(missing.into_iter().map(|missing| (missing.request.clone(), image(&missing.request))));
        let Plan::Build(graph) = plan(&dockerfile, &Options::new(host()), &images).unwrap() else { panic!("none") };
        graph.nodes.into_iter().map(|node| node.digest).collect::<Vec<_>>()
    };
    let expected = digests(text.as_bytes());
    assert_eq!(expected.len(), 5);
    let windows = text.replace('\n', "\r\n");
    let wide: Vec<u8> = format!("\u{FEFF}{windows}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, bytes) in [
        ("Windows line ends", windows.as_bytes()),
        ("old Mac line ends", text.replace('\n', "\r").as_bytes()),
        ("both line ends", text.replacen('\n', "\r\n", 3).as_bytes()),
        ("a byte order mark", format!("\u{FEFF}{text}").as_bytes()),
        ("UTF-16", &wide),
        ("no last line end", text.trim_end().as_bytes()),
        ("empty lines at the end", format!("{text}\n \n\t\n").as_bytes()),
        ("lower case", text.replace("FROM", "from").replace("RUN", "run").replace("COPY", "copy").as_bytes()),
        ("spaces after continuations", text.replace("\\\n ", "\\ \t\n ").as_bytes()),
        ("indented", text.replace("COPY", "  COPY").replace("ENV", "\tENV").as_bytes()),
        ("non-breaking spaces", text.replace("COPY a b", "COPY\u{a0}a\u{a0}b").as_bytes()),
    ] {
        assert_eq!(digests(bytes), expected, "{name}");
    }
}

#[test]
fn only_needed_steps_are_in_the_graph() {
    let mut options = Options::new(host());
    options.all_stages = true;
    let text = "FROM a AS one\nCOPY x y\nFROM b AS two\nCOPY --from=one <<EOF /f\nEOF\nRUN z\n";
    let graph = build(text, &options).unwrap();
    let shown: Vec<&str> = graph.nodes.iter().map(|node| node.description.split(' ').nth(2).unwrap()).collect();
    assert_eq!(shown, ["FROM", "COPY", "RUN"]);
    assert!(graph.contexts.is_empty() && graph.results[0].layers.len() == 2);
    assert_eq!(graph.results[0].root.unwrap().0, 2);
}

#[test]
fn missing_images_have_a_position() {
    let text =
        "# one is a stage\nFROM golang AS builder\n# A is an argument\nARG A\nFROM alpine\nCOPY --from=bulider a b\n";
    let dockerfile = Dockerfile::parse(text.as_bytes()).unwrap();
    let Plan::Resolve(missing) = plan(&dockerfile, &Options::new(host()), &Images::new()).unwrap() else {
        panic!("no images")
    };
    let shown: Vec<_> = missing
        .iter()
        .map(|image| {
            (image.request.reference.as_str(), image.span.line, image.span.column, image.similar_stage.as_deref())
        })
        .collect();
    assert_eq!(
        shown,
        [("docker.io/library/alpine:latest", 5, 6, None), ("docker.io/library/bulider:latest", 6, 13, Some("builder"))]
    );
    assert_eq!(dockerfile.stages[0].description(), None);
    assert_eq!(dockerfile.stages[0].instructions[0].description("A"), Some("is an argument"));
}
