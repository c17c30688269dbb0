//! Properties of any input, for the mutation test and the fuzz target.

use std::collections::BTreeMap;

use stack_stackfile::{
    Canonical, CanonicalOptions, Environment, Source, SourceFile, canonical, dotenv, parse, render_all, sarif,
};

/// Separates the parts of an input: the stack file, an override file and an environment file.
pub const DIVIDER: char = '\0';

/// Runs an input through every entry point. Panics on a failure without a diagnostic, a diagnostic outside its file, or
/// a canonical form that does not round-trip.
pub fn survive(input: &str) {
    let parts: Vec<&str> = input.splitn(3, DIVIDER).collect();
    let environment: Environment = [("TAG".to_owned(), "1.27".to_owned())].into_iter().collect();
    let reader: BTreeMap<String, String> = [
        ("/srv/shop/app.yml", parts.first().copied().unwrap_or_default()),
        ("/srv/shop/more.yml", parts.get(1).copied().unwrap_or_default()),
        ("/srv/shop/web.env", parts.get(2).copied().unwrap_or_default()),
    ]
    .into_iter()
    .map(|(name, text)| (name.to_owned(), text.to_owned()))
    .collect();
    let files: Vec<SourceFile<'_>> =
        parts.iter().take(2).zip(["app.yml", "more.yml"]).map(|(text, name)| SourceFile { name, text }).collect();
    let profiles = ["*".to_owned()];
    let source =
        Source { files: &files, directory: "/srv/shop", name: Some("shop"), profiles: &profiles, reader: &reader };
    match parse(source, &environment) {
        Ok(parsed) => {
            assert!(!parsed.spec.services.is_empty(), "a stack without services is accepted");
            drop(render_all(&parsed.warnings));
        }
        Err(diagnostics) => {
            assert!(!diagnostics.is_empty(), "refused without a reason");
            for diagnostic in &diagnostics {
                let Some(location) = &diagnostic.location else { continue };
                assert!(location.line >= 1 && location.column >= 1 && location.length >= 1, "{diagnostic:?}");
            }
            drop(render_all(&diagnostics));
            drop(sarif(&diagnostics, "0"));
        }
    }
    let bare = CanonicalOptions {
        normalize: false,
        check_consistency: false,
        resolve_environment: false,
        resolve_paths: false,
        ..CanonicalOptions::default()
    };
    for options in [CanonicalOptions::default(), bare.clone(), CanonicalOptions { interpolate: false, ..bare }] {
        if let Ok(first) = canonical(source, &environment, &options) {
            parses_to_itself(&first, source, &environment, &options);
        }
    }
    if let Some(text) = parts.get(2) {
        let _ = dotenv::parse(text, &|_| None, &|_| None);
    }
}

fn parses_to_itself(first: &Canonical, source: Source<'_>, environment: &Environment, options: &CanonicalOptions) {
    let json = first.to_json_file().to_string();
    let files = [SourceFile { name: "app.json", text: &json }];
    match canonical(Source { files: &files, ..source }, environment, options) {
        Ok(again) => assert_eq!(again.to_json(), first.to_json(), "the JSON reads back differently:\n{json}"),
        Err(diagnostics) => panic!("the JSON is refused:\n{}\n{json}", render_all(&diagnostics)),
    }
    let printed = first.to_yaml();
    let files = [SourceFile { name: "app.yml", text: &printed }];
    match canonical(Source { files: &files, ..source }, environment, options) {
        Ok(again) => {
            assert_eq!(again.to_json(), first.to_json(), "the canonical form reads back differently:\n{printed}");
            assert_eq!(again.to_yaml(), printed, "the canonical form prints differently");
            assert_eq!(again.hashes(), first.hashes());
        }
        Err(diagnostics) => panic!("the canonical form is refused:\n{}\n{printed}", render_all(&diagnostics)),
    }
}
