//! `stack console`.

use std::io::Write as _;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;

use parking_lot::Mutex;
use stack_api::access::CallerView;
use stack_api::routes;
use stack_console::{Assets, Console};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use super::console_publish;
use crate::arguments::{ConsoleArguments, ConsoleCommand};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, Session};

pub(super) fn embedded_assets() -> Result<Assets, Failure> {
    Assets::embedded().ok_or_else(|| {
        Failure::new(ExitCode::Failed, "this `stack` was built without the console, which needs Node.js to be bundled")
            .with_hint(
                "use a release, or `make build` in a checkout; `stack status` shows the first screen in the terminal",
            )
    })
}

pub async fn run(session: &Session, arguments: ConsoleArguments) -> Result<ExitCode, Failure> {
    let assets = match &arguments.assets {
        Some(directory) => Assets::read(directory)
            .map_err(|error| Failure::new(ExitCode::Usage, format!("cannot use {}: {error}", directory.display())))?,
        None => embedded_assets()?,
    };
    match arguments.command {
        Some(ConsoleCommand::Publish { host, tls, allow }) => {
            console_publish::publish(session, &host, &tls, &allow).await
        }
        Some(ConsoleCommand::Serve { listen, public_url, controller }) => {
            serve(Console::published(public_url, controller, assets), bind(listen).await?).await
        }
        None => serve_locally(session, arguments.listen, !arguments.no_open, assets).await,
    }
}

async fn bind(address: SocketAddr) -> Result<TcpListener, Failure> {
    let failure = |error| Failure::new(ExitCode::Failed, format!("cannot listen on {address}: {error}"));
    TcpListener::bind(address).await.map_err(failure)
}

async fn serve(console: Console, listener: TcpListener) -> Result<ExitCode, Failure> {
    let (mut terminate, mut hangup) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    tokio::select! {
        served = console.serve(listener) => served?,
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    Ok(ExitCode::Done)
}

async fn serve_locally(
    session: &Session,
    listen: SocketAddr,
    opens: bool,
    assets: Assets,
) -> Result<ExitCode, Failure> {
    if !listen.ip().is_loopback() {
        let failure = Failure::new(
            ExitCode::Usage,
            format!("{} is not a loopback address, and the console has no TLS of its own", listen.ip()),
        );
        return Err(failure.with_hint("forward its port with `ssh -L`, or use `stack console publish HOST`"));
    }
    let caller: CallerView = session.reader()?.invoke(routes::CALLER, &[], QUICK).await?;
    let listener = bind(listen).await?;
    let address = listener.local_addr()?;
    output::progress(&format!("the console acts as {}, until Ctrl-C. Each URL works once:", caller.name));
    // `None` before the first URL. The file is removed when its token has been used.
    let redirect = Arc::new(Mutex::new(None::<Option<NamedTempFile>>));
    let announced = Arc::clone(&redirect);
    let announce = move |token: &str| {
        let url = format!("http://{address}/#token={token}");
        let mut redirect = announced.lock();
        if redirect.is_some() {
            output::progress("a browser has signed in. The URL for another one:");
        }
        output::data(&url);
        *redirect = Some(if opens && redirect.is_none() { open_browser(&url) } else { None });
    };
    let served = serve(Console::local(&session.client()?, address.port(), assets, announce), listener).await;
    redirect.lock().take();
    served
}

/// The token must not be an argument, which other users can see, so the browser opens a private file that redirects. It is in the
/// home directory, because a browser from a snap has a `/tmp` of its own.
fn open_browser(url: &str) -> Option<NamedTempFile> {
    ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().find_map(std::env::var_os)?;
    let mut file =
        tempfile::Builder::new().prefix("stack-console-").suffix(".html").tempfile_in(std::env::home_dir()?).ok()?;
    write!(file, "<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={url}\">").ok()?;
    let mut command = tokio::process::Command::new("xdg-open");
    command.arg(file.path()).env_remove("STACK_TOKEN").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // In a group of its own, so that Ctrl-C does not end the browser.
    command.process_group(0).spawn().ok().map(|_| file)
}
