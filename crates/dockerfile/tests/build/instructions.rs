//! Tests the effect of each instruction and flag, and their error messages.

use std::fmt::Write as _;

use stack_dockerfile::{Dockerfile, Options, Step};

use crate::{build, host};

/// The last history entry, or the error message.
fn made(instructions: &str) -> String {
    let text = format!("FROM scratch AS first\nFROM alpine\nWORKDIR /app\nENV V=1 S='a b'\n{instructions}");
    match build(&text, &Options::new(host())) {
        Ok(graph) => graph.results[0].configuration.history.last().unwrap().created_by.clone().unwrap(),
        Err(message) => format!("error: {message}"),
    }
}

fn check(cases: &[(&str, &str)]) {
    let mut wrong = String::new();
    for (instructions, expected) in cases {
        let made = made(instructions);
        if made != *expected {
            let _ = writeln!(wrong, "{instructions:?}\n  expected {expected:?}\n  made     {made:?}");
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
}

#[test]
fn env_and_label() {
    check(&[
        ("ENV A=b", "ENV A=b"),
        ("ENV A=b C=d", "ENV A=b C=d"),
        ("ENV A b c", "ENV A=b c"),
        ("ENV A  b=c", "ENV A=b=c"),
        ("ENV A=\"b c\" D='e f' G=h\\ i", "ENV A=b c D=e f G=h i"),
        ("ENV A=", "ENV A="),
        ("ENV A=$V", "ENV A=1"),
        ("ENV V=2 A=$V", "ENV V=2 A=1"),
        ("ENV A='$V'", "ENV A=$V"),
        ("ENV A=\\$V", "ENV A=$V"),
        ("ENV A=${B:-$S}", "ENV A=a b"),
        ("env A=b", "ENV A=b"),
        ("ENV A=b \\\n  # comment\n  C=d", "ENV A=b C=d"),
        ("ENV A=b C", "error: `C` has no `=`; use `NAME=VALUE`, and quote values that contain spaces"),
        ("ENV =b", "error: `=b` has no name before the `=`"),
        ("ENV", "error: expected `ENV NAME=VALUE...`"),
        ("ENV A", "error: expected `ENV NAME=VALUE...`"),
        ("ENV A='b", "error: unterminated quote '"),
        ("ENV A=\"${B:?set it}\"", "error: B: set it"),
        ("ENV A=${V", "error: `${` has no closing `}`"),
        ("ENV --x A=b", "error: `ENV` has no flag `--x`"),
        ("LABEL a.b=c", "LABEL a.b=c"),
        ("LABEL \"a b\"=c d=\"e f\"", "LABEL a b=c d=e f"),
        ("LABEL a=\"b\\\nc\"", "LABEL a=bc"),
        ("LABEL a=$V", "LABEL a=1"),
        ("LABEL a b", "LABEL a=b"),
        ("LABEL", "error: expected `LABEL NAME=VALUE...`"),
    ]);
}

#[test]
fn arg() {
    check(&[
        ("ARG A", "ARG A"),
        ("ARG A=1", "ARG A=1"),
        ("ARG A=1 B C=$V", "ARG A=1 B C=1"),
        ("ARG A='b c'", "ARG A=b c"),
        ("ARG TARGETARCH", "ARG TARGETARCH=amd64"),
        ("ARG BUILDPLATFORM", "ARG BUILDPLATFORM=linux/amd64"),
        ("ARG TARGETVARIANT", "ARG TARGETVARIANT="),
        ("ARG TARGETSTAGE", "ARG TARGETSTAGE=default"),
        ("ARG A=1\nENV B=$A", "ENV B=1"),
        ("ARG A=1\nENV A=2\nENV B=$A", "ENV B=2"),
        ("ARG", "error: expected `ARG NAME[=DEFAULT]...`"),
        ("ARG =1", "error: `=1` has no name before the `=`"),
        ("ARG A=\"", "error: unterminated quote \""),
    ]);
}

#[test]
fn commands_of_the_image() {
    check(&[
        ("CMD a b", "CMD [\"/bin/sh\" \"-c\" \"a b\"]"),
        ("CMD [\"a\", \"b\"]", "CMD [\"a\" \"b\"]"),
        ("CMD [ \"a\" , \"b\" ] # comment", "CMD [\"a\" \"b\"]"),
        ("CMD ['a', 'b']", "CMD [\"/bin/sh\" \"-c\" \"['a', 'b']\"]"),
        ("CMD [\"a\", \"$V\"]", "CMD [\"a\" \"$V\"]"),
        ("CMD [ -f x ] && y", "CMD [\"/bin/sh\" \"-c\" \"[ -f x ] && y\"]"),
        ("CMD [ \"$V\" ] && y", "CMD [\"/bin/sh\" \"-c\" \"[ \\\"$V\\\" ] && y\"]"),
        ("CMD []", "CMD []"),
        ("CMD", "CMD []"),
        ("CMD [\"a\", 1]", "error: the exec form must be an array of strings: [\"program\", \"argument\"]"),
        ("SHELL [\"/bin/bash\", \"-c\"]\nCMD a", "CMD [\"/bin/bash\" \"-c\" \"a\"]"),
        ("ENTRYPOINT [\"a\"]", "ENTRYPOINT [\"a\"]"),
        ("ENTRYPOINT a b", "ENTRYPOINT [\"/bin/sh\" \"-c\" \"a b\"]"),
        ("ENTRYPOINT []", "ENTRYPOINT []"),
        ("ENTRYPOINT --a", "error: `ENTRYPOINT` has no flag `--a`"),
        ("SHELL [\"powershell\", \"-command\"]", "SHELL [powershell -command]"),
        ("SHELL bash -c", "error: `SHELL` takes an array of strings: SHELL [\"program\", \"argument\"]"),
        ("SHELL []", "error: `SHELL` takes an array of strings: SHELL [\"program\", \"argument\"]"),
    ]);
}

#[test]
fn ports_volumes_and_users() {
    check(&[
        ("EXPOSE 80", "EXPOSE [80/tcp]"),
        ("EXPOSE 80/udp 443", "EXPOSE [443/tcp 80/udp]"),
        ("EXPOSE 80/TCP", "EXPOSE [80/tcp]"),
        ("EXPOSE 80/", "EXPOSE [80/tcp]"),
        ("EXPOSE 8000-8002/sctp", "EXPOSE [8000/sctp 8001/sctp 8002/sctp]"),
        ("EXPOSE 8080:80", "EXPOSE [80/tcp]"),
        ("EXPOSE 127.0.0.1:8080:80", "EXPOSE [80/tcp]"),
        ("EXPOSE [::1]:8080:80", "EXPOSE [80/tcp]"),
        ("ENV P='80 81'\nEXPOSE $P", "EXPOSE [80/tcp 81/tcp]"),
        ("EXPOSE $NONE", "EXPOSE []"),
        ("EXPOSE", "error: expected `EXPOSE PORT[/PROTOCOL]...`"),
        ("EXPOSE web", "error: `web` is not a valid port; use `80`, `80/udp` or `8000-8010`"),
        ("EXPOSE 80/http", "error: `80/http` is not a valid port; use `80`, `80/udp` or `8000-8010`"),
        ("EXPOSE 70000", "error: `70000` is not a valid port; use `80`, `80/udp` or `8000-8010`"),
        ("EXPOSE 81-80", "error: `81-80` is not a valid port; use `80`, `80/udp` or `8000-8010`"),
        ("EXPOSE x:80:80", "error: `x:80:80` is not a valid port; use `80`, `80/udp` or `8000-8010`"),
        ("VOLUME /a", "VOLUME [/a]"),
        ("VOLUME /a /b", "VOLUME [/a /b]"),
        ("VOLUME [\"/a b\", \"/c\"]", "VOLUME [/a b /c]"),
        ("VOLUME /$V", "VOLUME [/1]"),
        ("VOLUME", "error: expected `VOLUME DIRECTORY...`"),
        ("VOLUME [\"\"]", "error: expected `VOLUME DIRECTORY...`"),
        ("VOLUME $NONE", "error: `VOLUME` is empty after its variables are expanded"),
        ("USER a", "USER a"),
        ("USER 1000:1000", "USER 1000:1000"),
        ("USER u$V", "USER u1"),
        ("USER", "error: expected `USER USER[:GROUP]`"),
        ("USER $NONE", "USER "),
        ("MAINTAINER me <me@example.org>", "MAINTAINER me <me@example.org>"),
        ("MAINTAINER", "error: expected `MAINTAINER NAME`"),
        ("STOPSIGNAL SIGTERM", "STOPSIGNAL SIGTERM"),
        ("STOPSIGNAL quit", "STOPSIGNAL quit"),
        ("STOPSIGNAL 9", "STOPSIGNAL 9"),
        ("STOPSIGNAL SIGRTMIN+3", "STOPSIGNAL SIGRTMIN+3"),
        ("STOPSIGNAL 0", "error: unknown signal `0`; use a form like `SIGTERM`, `TERM` or `15`"),
        ("STOPSIGNAL SIGNOTHING", "error: unknown signal `SIGNOTHING`; use a form like `SIGTERM`, `TERM` or `15`"),
        ("STOPSIGNAL", "error: expected `STOPSIGNAL SIGNAL`"),
    ]);
}

#[test]
fn workdir() {
    check(&[
        ("WORKDIR /a", "WORKDIR /a"),
        ("WORKDIR a/b", "WORKDIR /app/a/b"),
        ("WORKDIR ../b", "WORKDIR /b"),
        ("WORKDIR a\nWORKDIR b", "WORKDIR /app/a/b"),
        ("WORKDIR /", "WORKDIR /"),
        ("WORKDIR /a b/", "WORKDIR /a b/"),
        ("WORKDIR /$V/$UNSET/c", "WORKDIR /1//c"),
        ("WORKDIR \"/a b\"", "WORKDIR /a b"),
        ("WORKDIR", "error: expected `WORKDIR DIRECTORY`"),
        ("WORKDIR $NONE", "WORKDIR /app"),
    ]);
}

#[test]
fn healthcheck_and_onbuild() {
    let form = "error: expected `HEALTHCHECK [--interval=30s] [--timeout=30s] [--start-period=0s] [--start-interval=5s] [--retries=3] CMD COMMAND, or HEALTHCHECK NONE`";
    check(&[
        (
            "HEALTHCHECK NONE",
            "HEALTHCHECK {Test:[NONE] Interval:0s Timeout:0s StartPeriod:0s StartInterval:0s Retries:0}",
        ),
        (
            "HEALTHCHECK --interval=1m30s --timeout=3s --start-period=10s --start-interval=1s --retries=5 CMD curl -f x",
            "HEALTHCHECK {Test:[CMD-SHELL curl -f x] Interval:1m30s Timeout:3s StartPeriod:10s StartInterval:1s Retries:5}",
        ),
        (
            "HEALTHCHECK cmd [\"a\", \"b\"]",
            "HEALTHCHECK {Test:[CMD a b] Interval:0s Timeout:0s StartPeriod:0s StartInterval:0s Retries:0}",
        ),
        ("HEALTHCHECK", form),
        ("HEALTHCHECK curl x", form),
        ("HEALTHCHECK CMD", form),
        ("HEALTHCHECK NONE x", form),
        (
            "HEALTHCHECK --interval=1 CMD x",
            "error: invalid `--interval=1`; expected a duration of at least 1ms, such as `1m30s`",
        ),
        (
            "HEALTHCHECK --interval=1us CMD x",
            "error: invalid `--interval=1us`; expected a duration of at least 1ms, such as `1m30s`",
        ),
        ("HEALTHCHECK --retries=-1 CMD x", "error: invalid `--retries=-1`; expected a number"),
        ("HEALTHCHECK --retrys=1 CMD x", "error: `HEALTHCHECK` has no flag `--retrys`; did you mean `--retries`?"),
        ("ONBUILD RUN make", "ENV V=1 S=a b"),
        ("ONBUILD", "error: expected `ONBUILD INSTRUCTION`"),
        ("ONBUILD ONBUILD RUN x", "error: `ONBUILD` cannot follow `ONBUILD`"),
        ("ONBUILD FROM x", "error: `FROM` cannot follow `ONBUILD`"),
        ("ONBUILD maintainer x", "error: `MAINTAINER` cannot follow `ONBUILD`"),
        ("ONBUILD RUNN x", "error: unknown instruction `RUNN`; did you mean `RUN`?"),
        ("ONBUILD COPY x", "error: expected `COPY [FLAGS] SOURCE... DESTINATION`"),
    ]);
}

#[test]
fn run() {
    check(&[
        ("RUN make", "RUN /bin/sh -c make # buildkit"),
        ("RUN [\"make\", \"all\"]", "RUN make all # buildkit"),
        ("RUN echo $V", "RUN /bin/sh -c echo $V # buildkit"),
        ("ARG A=1\nRUN make", "RUN |1 A=1 /bin/sh -c make # buildkit"),
        ("ARG A=1 B\nENV A=2\nRUN make", "RUN |2 A=2 B= /bin/sh -c make # buildkit"),
        ("RUN a && \\\n    b", "RUN /bin/sh -c a &&     b # buildkit"),
        ("RUN a \\\n# comment\n  # comment\n  b", "RUN /bin/sh -c a   b # buildkit"),
        ("RUN <<EOF\na\nb\nEOF", "RUN /bin/sh -c a\nb\n # buildkit"),
        ("RUN <<-EOF\n\ta\n\tEOF", "RUN /bin/sh -c a\n # buildkit"),
        ("RUN <<EOF\n#!/bin/python\nx\nEOF", "RUN /bin/sh -c /dev/pipes/EOF # buildkit"),
        ("RUN cat <<A <<'B'\na\nA\nb\nB", "RUN /bin/sh -c cat <<A <<'B'\na\nA\nb\nB # buildkit"),
        ("RUN cat <<EOF\n# no comment\n\nEOF", "RUN /bin/sh -c cat <<EOF\n# no comment\n\nEOF # buildkit"),
        ("RUN --device=nvidia.com/gpu=all,required make", "RUN /bin/sh -c make # buildkit"),
        (
            "RUN --device=,x make",
            "error: invalid `--device=,x`; expected a device name, optionally followed by `,required`",
        ),
        ("RUN --network=none make", "RUN /bin/sh -c make # buildkit"),
        ("RUN --security=insecure make", "RUN /bin/sh -c make # buildkit"),
        ("RUN -- --make", "RUN /bin/sh -c --make # buildkit"),
        ("RUN", "error: expected `RUN COMMAND`"),
        ("RUN []", "error: expected `RUN COMMAND`"),
        ("RUN --network=nat make", "error: invalid `--network=nat`; expected `default`, `none` or `host`"),
        ("RUN --security=x make", "error: invalid `--security=x`; expected `sandbox` or `insecure`"),
        ("RUN --network=none --network=host make", "error: duplicate flag `--network`"),
        ("RUN --network make", "error: the flag `--network` needs a value: `--network=VALUE`"),
        ("RUN --mounts=x make", "error: `RUN` has no flag `--mounts`; did you mean `--mount`?"),
        ("RUN <<EOF\na", "error: unterminated here-document: expected a line with only `EOF`"),
        (
            "RUN <<EOF\na\nEOF \n",
            "error: unterminated here-document: expected a line with only `EOF`; line 7 has extra whitespace around it",
        ),
        ("RUN a\0b", "error: this line contains a NUL character; remove it"),
        ("RUN --mount=type=cache make", "RUN /bin/sh -c make # buildkit"),
        ("WORKDIR /\nRUN --mount=type=cache make", "error: the target of a mount cannot be `/`"),
        (
            "RUN --mount=type=bind,from=$V,target=/x make",
            "error: `$V` contains a variable, which `from` does not support; name a stage with `FROM $V AS NAME`, and use that name",
        ),
        (
            "RUN --mount=type=bind,from=9,target=/x make",
            "error: there is no stage 9; the Dockerfile has 2, numbered from 0",
        ),
        (
            "RUN --mount=type=bind,from=1,target=/x make",
            "error: the stage `1` is not available here; a stage can only use earlier stages",
        ),
    ]);
}

#[test]
fn copy_and_add() {
    let form = "error: expected `COPY [FLAGS] SOURCE... DESTINATION`";
    let digest = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    check(&[
        ("COPY a b", "COPY a b # buildkit"),
        ("COPY a b c/", "COPY a b c/ # buildkit"),
        ("COPY [\"a b\", \"c\"]", "COPY a b c # buildkit"),
        ("COPY a$V b", "COPY a1 b # buildkit"),
        ("COPY --from=first /a /b", "COPY /a /b # buildkit"),
        ("COPY --from=FIRST /a /b", "COPY /a /b # buildkit"),
        ("COPY --from=0 /a /b", "COPY /a /b # buildkit"),
        ("COPY --from=nginx:1 /a /b", "COPY /a /b # buildkit"),
        ("COPY --chown=$V:2 --chmod=755 a b", "COPY --chown=1:2 --chmod=755 a b # buildkit"),
        ("COPY --chmod=u+x,go= a b", "COPY --chmod=u+x,go= a b # buildkit"),
        ("COPY --link a b", "COPY a b # buildkit"),
        ("COPY --link=false a b", "COPY a b # buildkit"),
        ("COPY --parents a/./b c", "COPY --parents a/./b c # buildkit"),
        ("COPY --exclude=*.md --exclude=x a b", "COPY a b # buildkit"),
        ("COPY <<EOF /a\nx\nEOF", "COPY <<EOF /a # buildkit"),
        ("COPY <<A <<B b /c/\na\nA\nb\nB", "COPY b <<A <<B /c/ # buildkit"),
        ("COPY", form),
        ("COPY a", form),
        ("COPY --link", form),
        ("COPY a <<EOF\nx\nEOF", "error: a here-document cannot be a destination"),
        ("COPY --form=first a b", "error: `COPY` has no flag `--form`; did you mean `--from`?"),
        (
            "COPY --from=$V a b",
            "error: `$V` contains a variable, which `from` does not support; name a stage with `FROM $V AS NAME`, and use that name",
        ),
        ("COPY --from=1 a b", "error: the stage `1` is not available here; a stage can only use earlier stages"),
        ("COPY --from=7 a b", "error: there is no stage 7; the Dockerfile has 2, numbered from 0"),
        ("COPY --link=maybe a b", "error: invalid `--link=maybe`; expected `true` or `false`"),
        (
            "COPY --chmod=999 a b",
            "error: invalid `--chmod=999`; expected an octal number up to 7777, or a symbolic mode such as `u+x`",
        ),
        ("COPY https://example.org/a b", "error: `COPY` does not support URLs; use `ADD https://example.org/a`"),
        ("COPY --checksum=x a b", "error: `COPY` has no flag `--checksum`"),
        ("ADD a b", "ADD a b # buildkit"),
        ("ADD https://example.org/a b", "ADD https://example.org/a b # buildkit"),
        ("ADD https://me:secret@example.org/a b", "ADD https://****@example.org/a b # buildkit"),
        (&format!("ADD --checksum={digest} https://example.org/a b"), "ADD https://example.org/a b # buildkit"),
        ("ADD --keep-git-dir https://example.org/a.git#v1:d b", "ADD https://example.org/a.git#v1:d b # buildkit"),
        ("ADD --unpack=false a.tar b", "ADD a.tar b # buildkit"),
        ("ADD a", "error: expected `ADD [FLAGS] SOURCE... DESTINATION`"),
        ("ADD --from=x a b", "error: `ADD` has no flag `--from`"),
        (
            "ADD --checksum=x https://example.org/a b",
            "error: `x` is not a valid checksum; use `sha256:` with 64 hexadecimal digits, or a commit hash for Git",
        ),
        ("ADD --checksum=x a b", "error: `--checksum` needs exactly one source, a URL or a Git repository"),
        (
            "ADD https://example.org/a.git?x=1 b",
            "error: `https://example.org/a.git?x=1`: unknown option `x`; expected `ref`, `tag`, `branch`, `subdir`, `checksum`, `submodules` or `keep-git-dir`",
        ),
    ]);
}

#[test]
fn from_and_whole_files() {
    let message =
        |text: &str| build(text, &Options::new(host())).map_or_else(|message| message, |_| "valid".to_owned());
    for (text, expected) in [
        ("FROM a", "valid"),
        ("from a as b", "valid"),
        ("\u{FEFF}FROM a\r\nRUN b\r\n", "valid"),
        ("\n\n  FROM\ta  AS\tb  \n", "valid"),
        ("FROM\u{a0}a", "valid"),
        ("FROM --platform=linux/arm64 a", "valid"),
        ("FROM --platform=$BUILDPLATFORM a", "valid"),
        ("ARG A=b\nFROM $A", "valid"),
        ("ARG A\nFROM ${A:-b}", "valid"),
        ("FROM a AS b\nFROM b\nFROM B", "valid"),
        ("FROM localhost:5000/a/b:1", "valid"),
        ("# escape=`\nFROM a\nRUN a `\n b", "valid"),
        ("", "the Dockerfile has no instructions; it must start with `FROM IMAGE`"),
        ("# comment\n", "the Dockerfile has no instructions; it must start with `FROM IMAGE`"),
        ("ARG A", "the Dockerfile has no `FROM`, so there is nothing to build"),
        ("RUN a\nFROM b", "`RUN` comes before the first `FROM`, where only `ARG` is allowed"),
        ("FROM", "expected `FROM [--platform=PLATFORM] IMAGE [AS NAME]`"),
        ("FROM a b", "expected `FROM [--platform=PLATFORM] IMAGE [AS NAME]`"),
        ("FROM a # b", "expected `FROM [--platform=PLATFORM] IMAGE [AS NAME]`; a comment must be on its own line"),
        (
            "FROM a AS 1",
            "`1` is not a valid stage name: it must start with a letter and contain only letters, digits, `-`, `_` and `.`",
        ),
        (
            "FROM a AS b/c",
            "`b/c` is not a valid stage name: it must start with a letter and contain only letters, digits, `-`, `_` and `.`",
        ),
        ("FROM --plattform=x a", "`FROM` has no flag `--plattform`; did you mean `--platform`?"),
        (
            "FROM --platform=a/b/c/d a",
            "`a/b/c/d` is not a valid platform; use a form like `linux/amd64`, `linux/arm64` or `linux/arm/v7`",
        ),
        (
            "FROM --platform=$A a",
            "`--platform=$A` is empty; set the build argument, or declare a default before the first `FROM`",
        ),
        ("ARG IMAGE=a\nFROM $IMGAE", "`$IMGAE` is empty, so there is no base image; did you mean `IMAGE`?"),
        ("FROM --platform=$BULIDPLATFORM a", "`--platform=$BULIDPLATFORM` is empty; did you mean `BUILDPLATFORM`?"),
        (
            "FROM $A",
            "`$A` is empty, so there is no base image; set the build argument, or declare a default before the first `FROM`",
        ),
        (
            "FROM a:$A",
            "`a:` is not a valid image name: the tag `` may only contain up to 128 letters, digits, `_`, `.` and `-`, and must not start with `.` or `-`",
        ),
        ("FROM a\nFORM b", "unknown instruction `FORM`; did you mean `FROM`?"),
        ("FROM a\nINSTALL b", "unknown instruction `INSTALL`"),
        ("FROM a\nRUN b\nc d", "unknown instruction `c`"),
        ("# escape=x\nFROM a", "the escape character must be `\\` or a backquote, not `x`"),
        ("# syntax=a\n# syntax=b\nFROM a", "duplicate directive `syntax`"),
        (
            "# check=foo=1\nFROM a",
            "`foo=1` is not a valid `check` option; use `skip=RULE,RULE` or `skip=all`, `error=true`, `experimental=all`",
        ),
        ("# check=error=true\nFROM a AS B", "checks failed: StageNameCasing"),
    ] {
        assert_eq!(message(text), expected, "{text:?}");
    }
    let latin = Dockerfile::parse(b"# caf\xe9\nFROM a\nENV A=\xe9").unwrap_err();
    assert_eq!(latin.to_string(), "line 3: this line is not UTF-8; save the file as UTF-8");
}

#[test]
fn mounts() {
    let mounts = |text: &str| {
        let text = format!("FROM scratch AS first\nCOPY a /\nFROM alpine\nWORKDIR /app\nENV V=1\nRUN {text} make");
        let graph = build(&text, &Options::new(host())).unwrap();
        let Some(Step::Run(run)) = graph.nodes.last().map(|node| &node.step) else { panic!("no RUN") };
        serde_json::to_string(&run.mounts).unwrap()
    };
    for (text, expected) in [
        ("--mount=target=/x", r#"[{"type":"bind","from":1,"source":"/","target":"/x","read_only":true}]"#),
        (
            "--mount=type=bind,from=first,src=a,dst=x,rw",
            r#"[{"type":"bind","from":1,"source":"/a","target":"/app/x","read_only":false}]"#,
        ),
        (
            "--mount=type=cache,target=/c/$V",
            r#"[{"type":"cache","id":"/c/1","from":null,"source":"/","target":"/c/1","read_only":false,"sharing":"shared","access":{"uid":0,"gid":0,"mode":493}}]"#,
        ),
        (
            "--mount=type=cache,id=a,sharing=locked,uid=1,gid=2,mode=0700,target=/c",
            r#"[{"type":"cache","id":"a","from":null,"source":"/","target":"/c","read_only":false,"sharing":"locked","access":{"uid":1,"gid":2,"mode":448}}]"#,
        ),
        ("--mount=type=tmpfs,target=/t,size=1g", r#"[{"type":"tmpfs","target":"/t","size":1073741824}]"#),
        (
            "--mount=type=secret,id=a",
            r#"[{"type":"secret","id":"a","target":"/run/secrets/a","environment":null,"required":false,"access":{"uid":0,"gid":0,"mode":256}}]"#,
        ),
        (
            "--mount=type=secret,id=a,env=A,required",
            r#"[{"type":"secret","id":"a","target":null,"environment":"A","required":true,"access":{"uid":0,"gid":0,"mode":256}}]"#,
        ),
        (
            "--mount=type=secret,target=/root/.npmrc,mode=0600",
            r#"[{"type":"secret","id":".npmrc","target":"/root/.npmrc","environment":null,"required":false,"access":{"uid":0,"gid":0,"mode":384}}]"#,
        ),
        (
            "--mount=type=ssh --mount=type=ssh,id=b",
            r#"[{"type":"ssh","id":"default","target":"/run/buildkit/ssh_agent.0","required":false,"access":{"uid":0,"gid":0,"mode":384}},{"type":"ssh","id":"b","target":"/run/buildkit/ssh_agent.1","required":false,"access":{"uid":0,"gid":0,"mode":384}}]"#,
        ),
    ] {
        assert_eq!(mounts(text), expected, "{text}");
    }
}
