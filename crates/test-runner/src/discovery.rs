//! Finds the test binaries that cargo built, and lists their tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde::Deserialize;

/// One test of one binary.
pub struct Test {
    /// `DIRECTORY::NAME` for a unit test, `DIRECTORY/BINARY::NAME` for an integration test. `DIRECTORY` is that of the crate.
    /// The modules of a binary called `it` count as binaries.
    pub id: String,
    /// The name that libtest knows.
    pub name: String,
    pub binary: PathBuf,
    pub package: PathBuf,
}

#[derive(Deserialize)]
struct Artifact {
    manifest_path: PathBuf,
    target: Target,
    profile: Profile,
    executable: PathBuf,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// `artifacts` is a file with cargo's JSON messages, one per line.
pub fn discover(artifacts: &Path) -> io::Result<Vec<Test>> {
    let messages = fs::read_to_string(artifacts)?;
    // Other messages, and artifacts without an executable, do not have this shape.
    let artifacts = messages.lines().filter_map(|line| serde_json::from_str::<Artifact>(line).ok());
    let mut tests = Vec::new();
    for artifact in artifacts.filter(|artifact| artifact.profile.test) {
        let package = artifact.manifest_path.parent().unwrap_or(Path::new("."));
        let directory = package.file_name().unwrap_or_default().to_string_lossy();
        let prefix = match artifact.target.name.as_str() {
            _ if artifact.target.kind != ["test"] => format!("{directory}::"),
            "it" => format!("{directory}/"),
            binary => format!("{directory}/{binary}::"),
        };
        tests.extend(list(&artifact.executable)?.into_iter().map(|name| Test {
            id: format!("{prefix}{name}"),
            name,
            binary: artifact.executable.clone(),
            package: package.to_owned(),
        }));
    }
    tests.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(tests)
}

fn list(binary: &Path) -> io::Result<Vec<String>> {
    let output = Command::new(binary).args(["--list", "--format", "terse"]).output()?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{} --list: {}\n{error}", binary.display(), output.status)));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}
