//! From an edited source file until the application serves it: `stack deploy` beside `docker compose up --build --wait`.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::daemon::{DOCKER, Daemon};
use crate::process::{Run, wait_until};
use crate::report::{Report, Unit, timed};
use crate::workspace::{IMAGE, Workspace};

const PROJECT: &str = "name: site\nservices: {web: {build: ., ports: ['8080:80']}}\n";
const EDITS_PER_ROUND: u32 = 3;

pub fn run(workspace: &Workspace, report: &mut Report) -> Result<()> {
    let daemons = Daemon::swarms(workspace, report)?;
    daemons.iter().try_for_each(|daemon| edit(workspace, daemon, "first", &mut Report::default()))?;
    for version in workspace.rounds().flat_map(|round| (0..EDITS_PER_ROUND).map(move |edit| format!("v{round}.{edit}")))
    {
        daemons.iter().try_for_each(|daemon| edit(workspace, daemon, &version, report))?;
    }
    Ok(())
}

fn edit(workspace: &Workspace, daemon: &Daemon<'_>, version: &str, report: &mut Report) -> Result<()> {
    let write = |name: &str, text: &str| workspace.write(&format!("projects/{}/{name}", daemon.name), text);
    let server = "trap 'exit 0' TERM; httpd -f -h /www & wait";
    write("Dockerfile", &format!("FROM {IMAGE}\nCOPY index.html /www/\nCMD [\"sh\", \"-c\", \"{server}\"]\n"))?;
    write("index.html", version)?;
    let mut command = if daemon.name == DOCKER {
        let mut command = daemon.docker("compose --file");
        command.arg(write("compose.yaml", PROJECT)?).args(["up", "--build", "--wait"]);
        command
    } else {
        // Compose does not watch the new container for a time either.
        let mut command = daemon.stack("deploy --stable=0s");
        command.arg(write("compose.yaml", PROJECT)?);
        command
    };
    let netns = File::open(format!("/proc/{}/ns/net", daemon.pids[0]))?;
    sleep(Duration::from_millis(500));
    let has_failed = AtomicBool::new(false);
    let (returned, served) = scope(|scope| {
        let deploy = scope.spawn(|| timed(|| command.run()).inspect_err(|_| has_failed.store(true, Ordering::Relaxed)));
        let is_served = || stack_netlink::within(netns.as_fd(), page).is_ok_and(|page| page.ends_with(version));
        let served = timed(|| wait_until("the new version", || Ok(has_failed.load(Ordering::Relaxed) || is_served())));
        (deploy.join().map_err(|_| anyhow!("the deploy has panicked")), served)
    });
    report.record("one file edited -> the command returns", &daemon.name, Unit::Milliseconds, returned??.1);
    report.record("one file edited -> it is served", &daemon.name, Unit::Milliseconds, served?.1);
    Ok(())
}

fn page() -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&([10, 77, 0, 1], 8080).into(), Duration::from_millis(20))?;
    stream.set_read_timeout(Some(Duration::from_millis(100)))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map(|_| response)
}
