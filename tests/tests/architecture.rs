//! Checks the rules of ARCHITECTURE.md for crates and modules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

const CRATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates");

/// From the table of ARCHITECTURE.md: each crate, and the workspace crates that its production code may use.
fn allowed() -> BTreeMap<&'static str, BTreeSet<&'static str>> {
    let page = include_str!("../../ARCHITECTURE.md");
    let (_, table) = page
        .split_once(
            "| crate | content | may use |
|---|---|---|
",
        )
        .expect("the table of crates");
    let names = |cell: &'static str| cell.split('`').skip(1).step_by(2);
    let rows = table.lines().take_while(|line| line.starts_with('|')).flat_map(|row| {
        let cells: Vec<&str> = row.split('|').collect();
        let uses: BTreeSet<&str> = names(cells[3]).collect();
        names(cells[1]).map(move |name| (name, uses.clone()))
    });
    rows.collect()
}

/// The name of a package in the table.
fn short(package: &str) -> &str {
    if package == "stack" { "cli" } else { package.trim_start_matches("stack-") }
}

/// Crates that contain only logic and do no I/O.
const PURE: &[&str] = &["oci", "units", "model", "stackfile", "planner", "leader", "impact", "dockerfile"];
/// Crates that all but the pure ones may use.
const FOUNDATIONS: &[&str] = &["faults", "spawn", "tls"];
/// Dependencies that would give a pure crate side effects.
const EFFECTS: &[&str] = &["tokio", "reqwest", "nix", "libc", "rand", "hyper", "axum", "openraft", "redb"];

#[test]
fn crates_depend_only_on_what_the_architecture_allows() {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .expect("cargo metadata runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let allowed = allowed();
    let mut wrong = Vec::new();
    let mut seen = BTreeSet::new();
    for package in metadata["packages"].as_array().expect("packages") {
        let name = short(package["name"].as_str().expect("a name"));
        seen.insert(name.to_owned());
        let Some(allowed_here) = allowed.get(name) else {
            wrong.push(format!("{name} is not in the list: add it to ARCHITECTURE.md, or remove it"));
            continue;
        };
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let used = short(dependency["name"].as_str().expect("a name"));
            let in_production = dependency["kind"].is_null();
            let is_allowed = allowed_here.contains(used) || FOUNDATIONS.contains(&used) && !PURE.contains(&name);
            if in_production && dependency["path"].is_string() && !is_allowed {
                wrong.push(format!("{name} may not depend on {used}"));
            }
            if in_production && PURE.contains(&name) && EFFECTS.contains(&used) {
                wrong.push(format!("{name} is pure and may not depend on {used}"));
            }
        }
    }
    for name in allowed.keys() {
        if !seen.contains(*name) {
            wrong.push(format!("{name} is in the list and not in the workspace"));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// Maximum number of source lines per crate, so that it can still be understood as a whole.
const MAX_LINES: usize = 25_000;

/// The source files of each crate, with their paths under `src`.
fn sources() -> BTreeMap<String, Vec<(PathBuf, String)>> {
    let mut crates = BTreeMap::new();
    for entry in std::fs::read_dir(CRATES).expect("a folder").filter_map(Result::ok) {
        let root = entry.path().join("src");
        let (mut files, mut folders) = (Vec::new(), vec![root.clone()]);
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(&folder).expect("a folder").filter_map(Result::ok) {
                let path = entry.path();
                if path.is_dir() {
                    folders.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") {
                    let text = std::fs::read_to_string(&path).expect("a source file");
                    files.push((path.strip_prefix(&root).expect("below it").to_owned(), text));
                }
            }
        }
        crates.insert(entry.file_name().to_string_lossy().into_owned(), files);
    }
    crates
}

#[test]
fn no_crate_is_too_large() {
    let lines = |files: &[(PathBuf, String)]| files.iter().map(|(_, text)| text.lines().count()).sum::<usize>();
    let sizes: BTreeMap<String, usize> = sources().iter().map(|(name, files)| (name.clone(), lines(files))).collect();
    assert!(sizes["engine"] > 1000, "{sizes:?}");
    let large: Vec<_> = sizes.iter().filter(|(_, lines)| **lines > MAX_LINES).collect();
    assert!(large.is_empty(), "{large:?}");
}

#[test]
fn the_architecture_page_stays_a_map() {
    let bytes = include_str!("../../ARCHITECTURE.md").len();
    assert!(bytes <= 15_000, "{bytes} bytes: move details to the README of their crate");
}

/// Requests reach the log through the service layer, which authorises, validates and admits them. The leader's own tasks and the
/// start of a controller have no actor.
#[test]
fn requests_are_proposed_only_by_the_service_layer() {
    let sources = sources();
    let (controller, swarm) = (&sources["controller"], &sources["swarm"]);
    let of_requests = controller.iter().filter(|(path, _)| path.starts_with("http") || path.starts_with("service"));
    let callers =
        of_requests.chain(swarm).filter(|(_, text)| text.contains("store.propose") || text.contains("store().propose"));
    // The first receives the proposals that a follower has already checked.
    let expected = ["http/internal.rs", "service/mod.rs"].map(PathBuf::from);
    assert_eq!(BTreeSet::from_iter(callers.map(|(path, _)| path)), BTreeSet::from_iter(&expected));
}

/// The modules that a source file references through `crate::`, excluding tests.
fn named(text: &str) -> BTreeSet<&str> {
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let after = lines.flat_map(|line| line.split("crate::").skip(1));
    after
        .map(|rest| {
            rest.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').next().unwrap_or_default()
        })
        .collect()
}

/// Directories of a crate that depend on each other cannot be understood in isolation.
#[test]
fn no_cyclic_dependencies_between_directories() {
    let mut wrong = Vec::new();
    for (name, files) in sources() {
        let folder = |path: &Path| {
            (path.components().count() > 1)
                .then(|| path.iter().next().unwrap_or_default().to_string_lossy().into_owned())
        };
        let folders: BTreeSet<String> = files.iter().filter_map(|(path, _)| folder(path)).collect();
        let mut uses: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (path, text) in files.iter().filter(|(path, _)| !path.to_string_lossy().contains("tests")) {
            let Some(from) = folder(path).and_then(|folder| folders.get(&folder)) else { continue };
            let to = named(text).into_iter().filter_map(|module| folders.get(module)).filter(|module| *module != from);
            uses.entry(from).or_default().extend(to.map(String::as_str));
        }
        for start in uses.keys() {
            let (mut seen, mut next) = (BTreeSet::new(), vec![*start]);
            while let Some(module) = next.pop() {
                next.extend(uses.get(module).into_iter().flatten().filter(|module| seen.insert(**module)));
            }
            if seen.contains(start) {
                wrong.push(format!("{name}: `{start}` needs what needs it; it uses {:?}", uses[start]));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn folders_of_the_planner_import_in_one_direction() {
    let readme = std::fs::read_to_string(Path::new(CRATES).join("planner/README.md")).expect("the README");
    let table = readme.lines().skip_while(|line| !line.starts_with("| folder |")).take_while(|line| !line.is_empty());
    let order: Vec<&str> = table.filter_map(|row| row.split('`').nth(1)).collect();
    let (_, files) = sources().into_iter().find(|(name, _)| name == "planner").expect("the planner");
    for (path, text) in files {
        let module = path.iter().next().expect("a name").to_string_lossy();
        let Some(level) = order.iter().position(|folder| *folder == module.trim_end_matches(".rs")) else {
            assert!(module.ends_with(".rs"), "the README does not list {module}");
            continue;
        };
        let groups = text.split("\nuse crate::{").skip(1).filter_map(|rest| rest.split('}').next());
        let imported = named(&text).into_iter().chain(groups.flat_map(|group| group.split(',').map(str::trim)));
        let upward: Vec<&str> = imported.filter(|module| order[level + 1..].contains(module)).collect();
        assert!(upward.is_empty(), "{} imports {upward:?}", path.display());
    }
}

#[test]
fn no_crate_or_module_has_a_meaningless_name() {
    let mut wrong = Vec::new();
    let mut folders = vec![PathBuf::from(CRATES)];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder").filter_map(Result::ok) {
            let path = entry.path();
            let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default().to_owned();
            if ["utils", "util", "common", "helpers", "helper", "misc"].contains(&stem.as_str()) {
                wrong.push(path.clone());
            }
            // Installed npm packages are not ours.
            if path.is_dir() && stem != "node_modules" {
                folders.push(path);
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}
