//! Checks the sources against the golden files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use stack_testenv::repository;

use crate::compare::compare;
use crate::extract;
use crate::schema::Schema;

const BLESS_COMMAND: &str = "STACK_BLESS=1 make check TESTS=formats";
const HEADER: &str = "# Generated from the sources; tests/tests/formats/schema.rs has the notation.\n";
const KEEP_THE_NAME: &str = "Keep the former name with #[serde(rename = \"...\")], #[arg(long = \"...\")] or \
                             #[command(name = \"...\")], and give a new field #[serde(default)].";

static PRESENT: LazyLock<Schema> = LazyLock::new(|| extract::schema(&repository().join("crates")));

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/golden").join(name)
}

fn is_blessing() -> bool {
    std::env::var_os("STACK_BLESS").is_some()
}

fn list<'a>(changes: impl IntoIterator<Item = &'a String>) -> String {
    changes.into_iter().map(|change| format!("  {change}\n")).collect()
}

#[test]
fn formats_are_as_pinned() {
    let file = golden("current.txt");
    let changes = compare(&Schema::parse(&fs::read_to_string(&file).unwrap()), &PRESENT);
    assert!(
        changes.breaking.is_empty(),
        "formats changed incompatibly:\n{}{KEEP_THE_NAME}\nSTACK_BLESS does not accept this. If no release has the former \
         form, edit {} by hand.",
        list(&changes.breaking),
        file.display()
    );
    if is_blessing() {
        fs::write(file, format!("{HEADER}{}", *PRESENT)).unwrap();
    } else {
        assert!(
            changes.additions.is_empty(),
            "formats have additions that are not pinned:\n{}Accept them with `{BLESS_COMMAND}`.",
            list(&changes.additions)
        );
    }
}

/// `released/COMMIT.txt` never changes. For a new release, create it empty and bless.
#[test]
fn formats_of_releases_are_kept() {
    let exceptions_file = golden("exceptions.txt");
    let exceptions = fs::read_to_string(&exceptions_file).unwrap();
    let exceptions: BTreeSet<String> =
        exceptions.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect();
    let mut breaking = BTreeSet::new();
    for file in fs::read_dir(golden("released")).unwrap().map(|entry| entry.unwrap().path()) {
        let commit = file.file_stem().unwrap().to_str().unwrap();
        if is_blessing() && file.metadata().unwrap().len() == 0 {
            fs::write(&file, format!("{HEADER}{}", schema_of_commit(commit))).unwrap();
        }
        let released = Schema::parse(&fs::read_to_string(&file).unwrap());
        assert!(!released.0.is_empty(), "{} is empty: fill it with `{BLESS_COMMAND}`", file.display());
        breaking.extend(compare(&released, &PRESENT).breaking.iter().map(|change| format!("{commit} {change}")));
    }
    assert!(
        breaking.is_subset(&exceptions),
        "formats of releases changed incompatibly:\n{}{KEEP_THE_NAME}\nIf no stored data, peer or program can notice a \
         change, add its line and the reason to {}.",
        list(breaking.difference(&exceptions)),
        exceptions_file.display()
    );
    let unused = list(exceptions.difference(&breaking));
    assert!(unused.is_empty(), "remove these lines from {}:\n{unused}", exceptions_file.display());
}

/// Structural matching must not confuse similar types.
#[test]
fn renaming_every_type_changes_no_result() {
    let rename = |label: &str| format!("{}0", label.chars().rev().collect::<String>());
    let mut renamed = Schema::default();
    for (label, definition) in &PRESENT.0 {
        let mut definition = definition.clone();
        for member in definition.members.values_mut() {
            let mut labels = Vec::from_iter(member.references().map(rename)).into_iter();
            let outline = member.outline();
            let label_after = |part: &str| format!("{part}{}", labels.next().unwrap_or_default());
            member.shape = outline.split_inclusive('@').map(label_after).collect();
        }
        renamed.0.insert(rename(label), definition);
    }
    let changes = compare(&PRESENT, &renamed);
    assert!(changes.breaking.is_empty() && changes.additions.is_empty(), "{changes:#?}");
    for file in fs::read_dir(golden("released")).unwrap() {
        let released = Schema::parse(&fs::read_to_string(file.unwrap().path()).unwrap());
        let (before, after) = (compare(&released, &PRESENT).breaking, compare(&released, &renamed).breaking);
        assert!(before == after, "{}", list(before.symmetric_difference(&after)));
    }
}

fn schema_of_commit(commit: &str) -> Schema {
    let archive = Command::new("git").current_dir(repository()).args(["archive", commit, "crates"]).output().unwrap();
    assert!(archive.status.success(), "git archive {commit}: {}", String::from_utf8_lossy(&archive.stderr));
    let directory = tempfile::tempdir().unwrap();
    tar::Archive::new(&archive.stdout[..]).unpack(directory.path()).unwrap();
    extract::schema(&directory.path().join("crates"))
}
