//! Every YAML example of the docs is a stack file that `stack check` accepts without a warning. A block that needs other files is
//! fenced as `yaml fragment`, and must at least be free of syntax errors and unknown keys.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs;
use std::path::Path;
use std::process::Command;

use stack_stackfile::Code;

const FRAGMENT_ERRORS: [Code; 3] = [Code::Syntax, Code::UnknownKey, Code::WrongType];

#[test]
fn yaml_examples_pass_stack_check() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let docs = fs::read_dir(repository.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let pages = docs.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let (mut checked, mut wrong) = (0, Vec::new());
    for page in pages.chain([repository.join("README.md")]) {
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
