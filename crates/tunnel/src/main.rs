//! `stack-tunnel`: one user-space WireGuard interface, started by `stackd`.
//!
//! `stack-tunnel INTERFACE` creates the interface in its network namespace. Stdin is a listening socket on which it
//! receives its key and peers. It exits on request, or when its interface is deleted.

mod device;
mod segments;
mod tun;
mod udp;

use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::ExitCode;

use tokio::sync::watch;
use tracing_subscriber::EnvFilter;

/// The interface's initial MTU.
const MTU: u16 = 1420;
/// The id of the unprivileged user `nobody`.
const NOBODY: u32 = 65534;

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let outcome = match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["--version"] => writeln!(std::io::stdout(), "stack-tunnel {}", env!("CARGO_PKG_VERSION")).map_err(Into::into),
        [interface] if !interface.starts_with('-') => run(interface),
        _ => Err("usage: stack-tunnel INTERFACE (started by stackd, not by hand)".into()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // There is nowhere to report a failure to write to stderr.
            let _ = writeln!(std::io::stderr(), "stack-tunnel: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(interface: &str) -> Outcome {
    let filter = EnvFilter::try_from_env("STACK_LOG").unwrap_or_else(|_| EnvFilter::new("warn"));
    // It logs an error for each packet to a peer behind NAT that has not called yet.
    let filter = filter.add_directive("gotatun::device=off".parse()?);
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
    let listener = UnixListener::from(take_standard_input()?);
    listener.set_nonblocking(true)?;
    // With more threads, waking them costs more than they gain.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (mtu, mtu_heard) = watch::channel(MTU);
        let tun = tun::Tun::make(interface, mtu_heard)?;
        drop_to_nobody()?;
        device::serve(tokio::net::UnixListener::from_std(listener)?, tun, mtu).await?;
        Ok(())
    })
}

/// Moves stdin to another file descriptor.
fn take_standard_input() -> std::io::Result<OwnedFd> {
    let input = std::io::stdin().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdin(std::fs::OpenOptions::new().read(true).open("/dev/null")?)?;
    Ok(input)
}

/// Drops privileges after setup, to contain bugs in packet parsing. The process also becomes non-dumpable, so other
/// processes of `nobody` cannot inspect it.
fn drop_to_nobody() -> nix::Result<()> {
    nix::sys::prctl::set_no_new_privs()?;
    nix::unistd::setgroups(&[])?;
    nix::unistd::setresgid(NOBODY.into(), NOBODY.into(), NOBODY.into())?;
    nix::unistd::setresuid(NOBODY.into(), NOBODY.into(), NOBODY.into())?;
    nix::sys::prctl::set_dumpable(false)
}
