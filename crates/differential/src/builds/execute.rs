//! Builds a project with both daemons, and runs the images.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde_json::json;

use super::image::Image;
use super::{Project, context};
use crate::client::TIMEOUT;
use crate::compare::{Difference, Facts, compare};
use crate::daemons::{Daemon, Daemons};
use crate::runner::Outcome;

/// Prints the image's contents as seen from a container.
const PROBE: &str = r#"echo "id=$(id)"; echo "directory=$PWD"
env | while read -r line; do echo "env $line"; done
find / \( -path /proc -o -path /sys -o -path /dev -o -path /bin -o -path /.dockerenv \) -prune \
    -o -type f ! -path '/etc/host*' ! -path /etc/resolv.conf -exec stat -c 'file %n=%A %u:%g %s bytes, %h links' {} + \
    -o -exec stat -c 'file %n=%A %u:%g' {} + 2>/dev/null"#;

pub fn run(project: &Project, daemons: &Daemons, name: &str) -> io::Result<Outcome> {
    daemons.both(|daemon| context::create(&context_directory(daemon, name)))?;
    let outcome = compare_rounds(project, daemons, name);
    daemons.both(|daemon| {
        for round in 0..project.rounds.len() {
            daemon.api.call(&format!("DELETE /images/{name}:{round}?force=1"))?;
        }
        fs::remove_dir_all(daemon.directory.join(name))
    })?;
    outcome
}

/// Builders identify a context by the last component of its path, so that must be unique too.
fn context_directory(daemon: &Daemon, name: &str) -> PathBuf {
    daemon.directory.join(name).join(name)
}

fn compare_rounds(project: &Project, daemons: &Daemons, name: &str) -> io::Result<Outcome> {
    let mut outcome = Outcome::default();
    let mut last = None;
    for round in 0..project.rounds.len() {
        let (step, tag) = (format!("build {}", round + 1), format!("{name}:{round}"));
        let (ours, docker) = daemons.both(|daemon| build(project, round, daemon, &daemons.buildx, name))?;
        let failed = |facts: &Facts| facts.get("build.succeeds") != "true";
        outcome.steps += 1;
        outcome.failed_steps += usize::from(failed(&docker));
        let mut differences = compare(&step, &ours, &docker);
        if failed(&ours) || failed(&docker) {
            // After a failure, which steps of other stages ran and were cached depends on timing.
            differences.retain(|difference| difference.key == "build.succeeds");
            outcome.differences.extend(differences);
            break;
        }
        let saved = daemons.both(|daemon| Ok(daemon.api.call(&format!("GET /images/{tag}/get"))?.success()?.body))?;
        let (ours, docker) = (Image::read(&saved.0)?, Image::read(&saved.1)?);
        let of_image = compare(&step, &ours.facts(&docker), &docker.facts(&ours));
        last = Some((tag, saved.1, of_image.iter().all(|difference| difference.aspect() == "image.history")));
        outcome.differences.extend(differences.into_iter().chain(of_image));
    }
    let Some((tag, dockers_image, images_are_equal)) = last else { return Ok(outcome) };

    let (ours, docker) = daemons.both(|daemon| run_image(daemon, &tag, name))?;
    outcome.differences.extend(compare_runs("run", &ours, &docker, images_are_equal));
    daemons.ours.api.call(&format!("DELETE /images/{tag}?force=1"))?.success()?;
    daemons.ours.api.send_tar("POST /images/load", &dockers_image)?.success()?;
    outcome.differences.extend(compare_runs("loaded", &run_image(&daemons.ours, &tag, name)?, &docker, true));
    Ok(outcome)
}

fn build(project: &Project, round: usize, daemon: &Daemon, buildx: &Path, name: &str) -> io::Result<Facts> {
    let context = context_directory(daemon, name);
    project.commands(round).try_for_each(|command| context::edit(&context, command))?;
    fs::write(context.join("Dockerfile"), project.dockerfile(round).replace("@CASE@", name))?;
    let output = Command::new("timeout")
        .arg(TIMEOUT.as_secs().to_string())
        .arg(buildx)
        .args(["build", ".", "--progress=plain", "--tag", &format!("{name}:{round}")])
        // A network triples the cost of a step in Docker. Some cases override this.
        .args(["--network=none", "--build-context=extra=../extra", "--secret=id=token,src=../secret"])
        .args(project.options(round))
        .current_dir(&context)
        .env_clear()
        .env("DOCKER_HOST", format!("unix://{}", daemon.api.socket.display()))
        .env("DOCKER_CONFIG", context.with_file_name("client"))
        .envs([("BUILDX_GIT_INFO", "0"), ("BUILDX_METADATA_PROVENANCE", "disabled"), ("GOGC", "off")])
        .output()?;
    let log = String::from_utf8_lossy(&output.stderr);
    let mut facts = Facts::default();
    facts.add("build.succeeds", output.status.success());
    if !output.status.success() {
        facts.note = log.lines().rfind(|line| line.starts_with("ERROR")).unwrap_or(&log).to_owned();
    }
    // Output of a step looks like `#7 0.215 ran-3`.
    let marks = log.lines().filter_map(|line| line.splitn(3, ' ').nth(2)).filter(|text| text.starts_with("ran-"));
    for mark in marks.collect::<BTreeSet<_>>() {
        facts.add(format!("build.step {mark}"), "ran");
    }
    Ok(facts)
}

/// The output of the probe, or why the container did not start.
type Run = Result<String, String>;

fn run_image(daemon: &Daemon, tag: &str, name: &str) -> io::Result<Run> {
    let config = json!({
        "Image": tag,
        "Hostname": "probe",
        "Entrypoint": ["/bin/sh", "-c", PROBE],
        "HostConfig": {"NetworkMode": "host"},
    });
    let mut response = daemon.api.send_json(&format!("POST /containers/create?name={name}"), &config)?;
    for (method, action) in [("POST", "start"), ("POST", "wait"), ("GET", "logs?stdout=1&stderr=1")] {
        if response.is_success() {
            response = daemon.api.call(&format!("{method} /containers/{name}/{action}"))?;
        }
    }
    daemon.api.call(&format!("DELETE /containers/{name}?force=1&v=1"))?;
    Ok(if response.is_success() { Ok(response.output()) } else { Err(response.text()) })
}

/// Images that differ only have to start, since their output would repeat the known differences.
fn compare_runs(prefix: &str, ours: &Run, docker: &Run, images_are_equal: bool) -> Vec<Difference> {
    let with_output = images_are_equal && ours.is_ok() && docker.is_ok();
    let facts = |run: &Run| {
        let mut facts = Facts::default();
        facts.add(format!("{prefix}.starts"), run.is_ok());
        match run {
            Ok(output) if with_output => facts.add_output(prefix, output),
            Ok(_) => {}
            Err(message) => facts.note.clone_from(message),
        }
        facts
    };
    compare("container of the last image", &facts(ours), &facts(docker))
}
