//! Edits a small crate and checks how each edit is classified.

use std::fs;

use crate::compare::{Changes, compare};
use crate::extract;
use crate::schema::Schema;

const SOURCE: &str = r#"
    mod inner {
        #[derive(Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Phase { NotReady, Failed { code: u8 } }
    }
    use inner::Phase;

    #[derive(Serialize, Deserialize)]
    struct Task { restarts: u32, phases: Vec<Phase>, #[serde(default)] note: String }

    #[derive(Deserialize)]
    struct Leave { force: bool }
    #[derive(Deserialize)]
    struct Remove { force: bool, }

    #[derive(Parser)]
    #[command(name = "stack")]
    struct Arguments { #[command(subcommand)] command: Command }
    #[derive(Subcommand)]
    enum Command { Deploy { #[arg(long)] dry_run: bool } }

    #[derive(Serialize, ToSchema)]
    struct View { id: u64 }
    routes! { ALL { VIEW = "GET" "/v1/views/{name}" Operator none => [View], "Views"; } }

    fn print(directory: &Path) {
        #[derive(Serialize)]
        struct Line { text: String }
        write(directory.join("memory.json"), json!({"service": 1, "spec": 2}));
    }
"#;

fn schema(source: &str) -> Schema {
    let crates = tempfile::tempdir().unwrap();
    fs::create_dir_all(crates.path().join("app/src")).unwrap();
    fs::write(crates.path().join("app/src/lib.rs"), source).unwrap();
    extract::schema(crates.path())
}

fn changes_after(edits: &[(&str, &str)]) -> Changes {
    let edited = edits.iter().fold(SOURCE.to_owned(), |source, (from, to)| {
        assert!(source.contains(from), "{from}");
        source.replace(from, to)
    });
    compare(&Schema::parse(&schema(SOURCE).to_string()), &schema(&edited))
}

#[test]
fn rust_only_renames_are_not_changes() {
    let changes = changes_after(&[
        ("Task", "Replica"),
        ("Phase", "Stage"),
        ("inner", "stages"),
        ("Leave", "Quit"),
        ("View", "Summary"),
        ("{name}", "{id}"),
        ("restarts:", r#"#[serde(rename = "restarts")] restart_count:"#),
        ("NotReady", r#"#[serde(rename = "not_ready")] Pending"#),
        ("#[arg(long)] dry_run", r#"#[arg(long = "dry-run")] preview"#),
    ]);
    assert!(changes.breaking.is_empty() && changes.additions.is_empty(), "{changes:#?}");
}

#[test]
fn incompatible_edits_are_breaking() {
    for (from, to, expected) in [
        ("restarts:", "restart_count:", "app::Task: `restarts` was removed or renamed"),
        ("NotReady", "Pending", "app::inner::Phase: `not_ready` was removed or renamed"),
        ("code: u8", "code: String", "app::inner::Phase::Failed: `code` was u8, is string"),
        ("snake_case", "lowercase", "app::inner::Phase: `not_ready` was removed or renamed"),
        ("rename_all", r#"tag = "type", rename_all"#, "app::inner::Phase: was enum, is enum(tag=type)"),
        ("#[serde(default)] note", "note", "app::Task: `note` gained [required]"),
        ("restarts: u32", "restarts: u32, slot: u32", "app::Task: `slot` is new and has no default"),
        ("struct Task", "#[serde(deny_unknown_fields)] struct Task", "app::Task gained [closed]"),
        ("Leave { force", "Quit { forced", "app::Leave: nothing has its members any more (force)"),
        ("text: String", "line: String", "app::fn1::Line: `text` was removed or renamed"),
        ("dry_run", "preview", "stack/deploy: `--dry-run` was removed or renamed"),
        ("Deploy", "Apply", "stack: `deploy` was removed or renamed"),
        ("/v1/views", "/v1/summaries", "rest-api: `GET /v1/views/{} response` was removed or renamed"),
        ("[View]", "View", "rest-api: `GET /v1/views/{} response` was list<@>, is @"),
        ("\"spec\"", "\"specification\"", "app::json1: `spec` was removed or renamed"),
        ("memory.json", "history.json", "literals: `memory.json` was removed or renamed"),
    ] {
        let changes = changes_after(&[(from, to)]);
        assert!(changes.breaking.contains(expected), "{from} -> {to}: {changes:#?}");
    }
}

#[test]
fn compatible_edits_are_additions() {
    for (from, to) in [
        ("restarts: u32", "restarts: u32, slot: Option<u32>"),
        ("restarts: u32", "#[serde(default)] restarts: u32"),
        ("NotReady", "NotReady, Ready"),
        ("#[arg(long)] dry_run", r#"#[arg(long, alias = "dry-run")] preview"#),
        ("use inner", "#[derive(Serialize)] struct Other { name: String } use inner"),
    ] {
        let changes = changes_after(&[(from, to)]);
        assert!(changes.breaking.is_empty() && changes.additions.len() == 1, "{from} -> {to}: {changes:#?}");
    }
}

#[test]
#[should_panic(expected = "the attribute `untagged`")]
fn an_unknown_attribute_is_an_error() {
    changes_after(&[("rename_all", "untagged, rename_all")]);
}
