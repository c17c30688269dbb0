//! Tests what each check reports and what it accepts.

use std::fmt::Write as _;

use stack_dockerfile::{Checks, Dockerfile, Ignore, Images, Options, check};

use crate::{build, host};

/// The warnings, formatted as `LINE NAME`.
fn findings(text: &str, options: &Options) -> String {
    let graph = build(text, options).unwrap();
    let lines: Vec<String> =
        graph.warnings.iter().map(|warning| format!("{} {}", warning.span.line, warning.rule.name())).collect();
    lines.join(", ")
}

#[test]
fn each_check_reports_its_violations() {
    let mut options = Options::new(host());
    options.ignore = Some(Ignore::parse(b"*.log\ntmp").unwrap());
    options.checks = Some(Checks::parse("experimental=all").unwrap());
    let mut wrong = String::new();
    for (text, expected) in [
        ("FROM a AS Build", "1 StageNameCasing"),
        ("FROM a as b", "1 FromAsCasing"),
        ("from a AS b", "1 FromAsCasing"),
        ("from a as b", ""),
        ("From a AS b\nRUN c", "1 ConsistentInstructionCasing"),
        ("FROM a As b", "1 FromAsCasing"),
        ("FROM a AS b\nMAINTAINER c\nFROM a", "2 MaintainerDeprecated"),
        ("ARG D\nFROM scratch${D}", ""),
        ("FROM a\nRUN b \\\n\n  c", "3 NoEmptyContinuation"),
        ("FROM a\nRUN b\nrun c", "3 ConsistentInstructionCasing"),
        ("FROM a\nRun b", "2 ConsistentInstructionCasing"),
        ("from a\nrun b\nRUN c", "3 ConsistentInstructionCasing"),
        ("FROM a AS b\nFROM a AS b", "2 DuplicateStageName"),
        ("FROM a AS scratch", "1 ReservedStageName"),
        ("FROM a AS context", "1 ReservedStageName"),
        ("FROM a\nCMD b", "2 JSONArgsRecommended"),
        ("FROM a\nENTRYPOINT b", "2 JSONArgsRecommended"),
        ("FROM a\nSHELL [\"bash\", \"-c\"]\nCMD b", ""),
        ("FROM a\nMAINTAINER b", "2 MaintainerDeprecated"),
        ("FROM a:${B:-1}", ""),
        ("ARG TAG=1\nFROM a:1$TGA", "2 UndefinedArgInFrom"),
        ("FROM a\nWORKDIR b", "2 WorkdirRelativePath"),
        ("FROM a\nWORKDIR /b\nWORKDIR c", ""),
        ("FROM a\nENV B=$C", "2 UndefinedVar"),
        ("FROM a\nCOPY $C /d", "2 UndefinedVar"),
        ("FROM a\nARG C\nENV B=$C D=${E:-1} F=$BASE", ""),
        ("FROM a\nRUN echo $C", ""),
        ("FROM a\nCMD [\"b\"]\nCMD [\"c\"]", "2 MultipleInstructionsDisallowed"),
        ("FROM a\nHEALTHCHECK NONE\nHEALTHCHECK NONE", "2 MultipleInstructionsDisallowed"),
        ("FROM a AS b\nCMD [\"b\"]\nFROM b\nCMD [\"c\"]", ""),
        ("FROM a\nENV B c", "2 LegacyKeyValueFormat"),
        ("FROM a\nLABEL b c", "2 LegacyKeyValueFormat"),
        ("FROM --platform=$TARGETPLATFORM a", "1 RedundantTargetPlatform"),
        ("FROM --platform=$BUILDPLATFORM a", ""),
        ("FROM a\nARG GITHUB_TOKEN", "2 SecretsUsedInArgOrEnv"),
        ("FROM a\nENV api_key=1", "2 SecretsUsedInArgOrEnv"),
        ("FROM a\nENV PUBLIC_KEY=1 TOKEN_FILE=2 KEYBOARD=us", ""),
        ("ARG A\nFROM ${A:-b}", ""),
        ("ARG A=''\nFROM b$A", ""),
        ("FROM --platform=linux/arm64 a AS b", "1 FromPlatformFlagConstDisallowed"),
        ("FROM --platform=linux/arm64 a AS b-arm64", ""),
        ("FROM a\nCOPY x.log y /b/", "2 CopyIgnoredFile"),
        ("FROM a\nCOPY tmp/y x.txt /b/", "2 CopyIgnoredFile"),
        ("FROM a AS b\nFROM a\nCOPY --from=b /tmp/x /b/", ""),
        ("# about\nFROM a AS b", "2 InvalidDefinitionDescription"),
        ("# b is a stage\nFROM a AS b\n# C is an argument\nARG C", ""),
        ("# about\n\nFROM a AS b\n# about\n#\nARG C", ""),
        ("FROM a\n# about\nARG C", "3 InvalidDefinitionDescription"),
        ("FROM a\nEXPOSE 80/TCP", "2 ExposeProtoCasing"),
        ("FROM a\nEXPOSE 80:80", "2 ExposeInvalidFormat"),
        ("FROM a\n# check=skip=ExposeInvalidFormat\nEXPOSE 80:80", ""),
        ("FROM a\nRUN curl\u{a0}x", "2 NonBreakingSpace"),
        ("FROM a\nRUN\u{a0}curl", ""),
        // Only what the target needs is planned.
        ("FROM a AS b\nWORKDIR c\nFROM a", ""),
    ] {
        let found = findings(text, &options);
        if found != expected {
            let _ = writeln!(wrong, "{text:?}\n  expected {expected:?}\n  found    {found:?}");
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
}

#[test]
fn options_choose_checks_and_stages() {
    let mut options = Options::new(host());
    assert_eq!(findings("# check=skip=FromAsCasing\nFROM a as b", &options), "");
    assert_eq!(findings("# check=skip=all\nFROM a as B", &options), "");
    // Experimental checks are opt-in.
    assert_eq!(findings("# about\nFROM a AS b", &options), "");
    options.all_stages = true;
    assert_eq!(findings("FROM a AS b\nWORKDIR c\nFROM a", &options), "2 WorkdirRelativePath");
    options.arguments.insert("A".to_owned(), "b".to_owned());
    assert_eq!(findings("ARG A\nFROM $A", &options), "2 InvalidDefaultArgInFrom");
}

#[test]
fn messages_show_the_place() {
    let text = "FROM a\nENV SOURCE=1\nCOPY x \\\n  $SOURCES /b\n";
    let graph = build(text, &Options::new(host())).unwrap();
    insta::assert_snapshot!(graph.warnings[0].render("Dockerfile", text));
}

#[test]
fn report_includes_warnings_of_a_failed_build() {
    let report = |text: &str| {
        let dockerfile = Dockerfile::parse(text.as_bytes()).unwrap();
        check(&dockerfile, &Options::new(host()), &Images::new())
    };
    let failed = report("FROM scratch AS B\nENV A=$C\nFROM scratch\nEXPOSE x\n");
    let names: Vec<&str> = failed.warnings.iter().map(|warning| warning.rule.name()).collect();
    assert_eq!(names, ["StageNameCasing", "UndefinedVar"]);
    assert_eq!(failed.error.unwrap().to_string(), "line 4: `x` is not a valid port; use `80`, `80/udp` or `8000-8010`");
    let unknown = report("FROM a as b\n");
    assert_eq!((unknown.warnings.len(), unknown.missing.len(), unknown.error), (1, 1, None));
}
