//! Every YAML example of the docs is a stack file that `stack check` accepts without a warning. A block that needs other files is
//! fenced as `yaml fragment`, and must at least be free of syntax errors and unknown keys. Every link has its target.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use stack_stackfile::Code;

const FRAGMENT_ERRORS: [Code; 3] = [Code::Syntax, Code::UnknownKey, Code::WrongType];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The Markdown files below a directory, without those of builds and dependencies.
fn pages(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let (path, name) = (entry.path(), entry.file_name().display().to_string());
        if entry.file_type().unwrap().is_dir()
            && !name.starts_with('.')
            && !["target", "node_modules"].contains(&&*name)
        {
            found.extend(pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

/// A page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// Whether a heading has this anchor, by GitHub's rules.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    prose(page).lines().filter(|line| line.starts_with('#')).any(|heading| {
        let mut slug = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|character| character.is_alphanumeric() || "-_".contains(character));
        slug == anchor
    })
}

#[test]
fn no_link_is_broken() {
    let mut broken = Vec::new();
    for page in pages(&repository()) {
        let text = prose(&page);
        let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains(':')) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn the_index_has_every_page() {
    let docs = repository().join("docs");
    let index = prose(&docs.join("README.md"));
    for page in pages(&docs).iter().map(|page| page.strip_prefix(&docs).unwrap().display().to_string()) {
        assert!(page == "README.md" || index.contains(&format!("]({page})")), "docs/README.md lacks {page}");
    }
}

#[test]
fn yaml_examples_pass_stack_check() {
    let (mut checked, mut wrong) = (0, Vec::new());
    for page in pages(&repository().join("docs")).into_iter().chain([repository().join("README.md")]) {
        for block in fs::read_to_string(&page).unwrap().split("```yaml").skip(1) {
            let (kind, example) = block.split_once("```").unwrap().0.split_once('\n').unwrap();
            let (is_accepted, diagnostics) = check(example);
            let is_right = match kind {
                "" => is_accepted && !diagnostics.contains("warning"),
                _ => kind == " fragment" && !FRAGMENT_ERRORS.iter().any(|code| diagnostics.contains(code.as_str())),
            };
            if !is_right {
                wrong.push(format!("{}:\n{example}{diagnostics}", page.display()));
            }
            checked += 1;
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(checked >= 10, "only {checked} examples were found");
}

fn check(example: &str) -> (bool, String) {
    let home = tempfile::tempdir().unwrap();
    let project = home.path().join("shop");
    fs::create_dir(&project).unwrap();
    fs::write(project.join("app.yml"), example).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_stack"));
    command.args(["check", "app.yml"]).current_dir(project).env_clear().env("HOME", home.path());
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}
