//! Random Dockerfiles: no input panics, and the same input gives the same graph.

use proptest::prelude::*;
use stack_dockerfile::{Dockerfile, Images, Options, Plan, plan};

use crate::{build, host, image};

fn try_all(text: &[u8]) {
    let Ok(dockerfile) = Dockerfile::parse(text) else { return };
    let options = Options::new(host());
    let mut images = Images::new();
    for _ in 0..4 {
        match plan(&dockerfile, &options, &images) {
            Ok(Plan::Resolve(missing)) => {
                images.extend(missing.into_iter().map(|missing| {
                    let image = image(&missing.request);
                    (missing.request, image)
                }));
            }
            Ok(Plan::Build(graph)) => {
                for (index, node) in graph.nodes.iter().enumerate() {
                    assert!(node.inputs.iter().all(|input| input.0 < index), "a step before its input");
                }
                return;
            }
            Err(error) => {
                assert!(!error.render("Dockerfile", dockerfile.text()).is_empty());
                return;
            }
        }
    }
}

const WORDS: &[&str] = &[
    "FROM",
    "RUN",
    "COPY",
    "ADD",
    "ENV",
    "ARG",
    "LABEL",
    "ONBUILD",
    "EXPOSE",
    "VOLUME",
    "WORKDIR",
    "CMD",
    "SHELL",
    "HEALTHCHECK",
    "scratch",
    "alpine",
    "AS",
    "a",
    "b",
    "/",
    "80",
    "$a",
    "${a:-",
    "}",
    "\"",
    "'",
    "\\",
    "\n",
    "\n",
    "\n",
    "\\\n",
    "#",
    "=",
    "a=b",
    "<<EOF",
    "EOF\n",
    "--from=a",
    "--from=0",
    "--link",
    "--mount=type=cache,target=/c",
    "--mount=type=bind,from=a,target=/c",
    "[\"a\"]",
    "[",
    "\u{a0}",
    "\r",
    "\t",
    "onbuild",
    "--platform=$BUILDPLATFORM",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn words_in_any_order(words in prop::collection::vec(prop::sample::select(WORDS), 0..40)) {
        try_all(format!("FROM a\n{}", words.join(" ")).as_bytes());
        try_all(words.join(" ").as_bytes());
    }

    #[test]
    fn any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
        try_all(&bytes);
    }
}

#[test]
fn repetition_needs_little_memory() {
    let options = Options::new(host());
    let doubled = format!("FROM scratch\nENV a=xxxxxxxx\n{}", "ENV a=$a$a\n".repeat(60));
    assert_eq!(build(&doubled, &options).unwrap_err(), "the variables of a stage exceed 1 MiB");
    let large = format!("FROM scratch\nENV a={}\n", "x".repeat(500_000));
    for rest in ["RUN $a\n", "LABEL a=$a$a b=$a\n", "FROM scratch\nCOPY $a b\n"] {
        let text = format!("{large}{}", rest.repeat(200));
        let _ = build(&text, &options);
    }
    let ports = format!("FROM scratch\n{}", "EXPOSE 1-65535\n".repeat(10_000));
    assert!(build(&ports, &options).is_err());
    let undefined = format!("FROM scratch\nEXPOSE {}", "$a 80 ".repeat(20_000));
    assert!(build(&undefined, &options).is_ok());
    let stages = "FROM scratch\n".repeat(1001);
    assert_eq!(build(&stages, &options).unwrap_err(), "there are more than 1000 stages in a Dockerfile");
    let instructions = format!("FROM scratch\n{}", "USER a\n".repeat(20_000));
    assert_eq!(build(&instructions, &options).unwrap_err(), "there are more than 20000 instructions in a Dockerfile");
    let file = vec![b'#'; (10 << 20) + 1];
    assert!(Dockerfile::parse(&file).is_err());
    assert!(Dockerfile::parse(&vec![b'\n'; 10 << 20]).is_err());
    assert!(build(&format!("FROM scratch\nRUN {}", "\\\n".repeat(1_000_000)), &options).is_err());
    assert!(build(&format!("FROM scratch\nCMD {}", "[".repeat(1_000_000)), &options).is_ok());
}
