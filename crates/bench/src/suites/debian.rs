//! A project that installs packages. They are in its context, so that no network is measured.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::daemon::Daemon;
use crate::process::Run;

pub const DOCKERFILE: &str = r"FROM debian
COPY files/0 /round
RUN --mount=source=debs,target=/debs rm -f /etc/apt/sources.list && \
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends /debs/*.deb
RUN --mount=source=wheels,target=/wheels python3 -m venv /venv && /venv/bin/pip install --no-index --find-links /wheels flask requests
RUN --mount=source=npm,target=/npm tar -xf /npm/*.tgz -C /tmp && \
    node /tmp/package/bin/npm-cli.js install --global --offline --no-audit /npm/*.tgz && rm -r /tmp/package
";

fn base_image() -> PathBuf {
    stack_testenv::tools().join("images/base.tar")
}

fn packages() -> PathBuf {
    stack_testenv::tools().join("bench-packages")
}

pub fn download() -> Result<()> {
    ensure!(base_image().exists(), "the Debian image is missing: run `scripts/test-images services`");
    let directory = packages();
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    ["debs/partial", "npm"].iter().try_for_each(|name| fs::create_dir_all(directory.join(name)))?;
    fs::write(
        directory.join("status"),
        Command::new("tar").arg("-xOf").arg(base_image()).arg("./var/lib/dpkg/status").run()?,
    )?;
    Command::new("apt-get")
        .args(["-o", &format!("Dir::State::status={}/status", directory.display())])
        .args(["-o", &format!("Dir::Cache::archives={}/debs", directory.display())])
        .args(["-o", "Dir::Cache::pkgcache=", "-o", "APT::Sandbox::User=root"])
        .args(["install", "-y", "--download-only", "--no-install-recommends", "python3-venv", "nodejs"])
        .run()?;
    Command::new("python3")
        .args(["-m", "pip", "download", "--dest=wheels", "flask==3.0.3", "requests==2.32.3"])
        .current_dir(&directory)
        .run()?;
    // This package contains its dependencies.
    Command::new("npm").args(["pack", "npm@8.19.4"]).current_dir(directory.join("npm")).run().map(drop)
}

pub fn prepare(daemon: &Daemon<'_>, context: &Path) -> Result<()> {
    daemon.docker("import").arg(base_image()).arg("debian").run()?;
    fs::create_dir_all(context)?;
    Command::new("cp").arg("-rT").arg(packages()).arg(context).run().map(drop)
}
