//! The base image `base:1` for all cases: busybox, with the links, owners and modes of a real distribution.

use std::{fs, io};

use crate::archive::Entry::{Directory, File, Symlink};
use crate::archive::write;
use crate::client::escape;
use crate::daemons::Daemon;

const APPLETS: &str = "sh cat chmod chown cp echo env find grep id ln ls mkdir mkfifo mv rm sleep sort stat touch true";
const PASSWD: &[u8] =
    b"root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\nnobody:x:65534:65534::/none:/bin/sh\n";
const GROUP: &[u8] = b"root:x:0:\nwheel:x:10:root\nstaff:x:50:app\napp:x:1000:\nnogroup:x:65534:\n";

pub fn import(daemon: &Daemon) -> io::Result<()> {
    let path = stack_testenv::tools().join("bin/busybox");
    let busybox = fs::read(&path)
        .map_err(|error| io::Error::other(format!("{}: {error}; run scripts/test-clients", path.display())))?;
    let plain = ["bin", "dev", "etc", "home", "proc", "run", "sys", "usr", "usr/lib", "var"];
    let mut entries = Vec::from(plain.map(|path| (path, 0o755, 0, Directory)));
    entries.extend([
        ("bin/busybox", 0o755, 0, File(&busybox)),
        ("data", 0o750, 1000, Directory),
        ("data/seed", 0o640, 1000, File(b"seed\n")),
        ("data/sub", 0o770, 1000, Directory),
        ("etc/group", 0o644, 0, File(GROUP)),
        ("etc/passwd", 0o644, 0, File(PASSWD)),
        ("home/app", 0o755, 1000, Directory),
        ("lib", 0o777, 0, Symlink("usr/lib")),
        ("root", 0o700, 0, Directory),
        ("root/app", 0o755, 0, Directory),
        ("srv", 0o2775, 50, Directory),
        ("tmp", 0o1777, 0, Directory),
        ("usr/lib/old", 0o644, 0, File(b"old\n")),
        ("var/run", 0o777, 0, Symlink("/run")),
    ]);
    let applets: Vec<String> = APPLETS.split(' ').map(|name| format!("bin/{name}")).collect();
    entries.extend(applets.iter().map(|path| (path.as_str(), 0o777, 0, Symlink("busybox"))));
    let changes = ["ENV BASE=image PATH=/usr/bin:/bin", "CMD [\"sh\"]"].map(escape).join("&changes=");
    let request = format!("POST /images/create?fromSrc=-&repo=base&tag=1&changes={changes}");
    daemon.api.send_tar(&request, &write(&entries)?)?.success()?;
    daemon.api.call("GET /images/base:1/json")?.success().map(drop)
}
