//! The main thread: it serves the control socket, closes idle connections to backends, and writes the access log.

use std::io::{self, BufRead as _, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_proxy::protocol::{MAX_LINE, Request, Response, Status, Update};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use crate::protocol_probe::{self, Occasion};
use crate::sockets::Sockets;
use crate::table::Table;
use crate::upstream::Upstreams;
use crate::{Error, Shared, connection, metrics};

const TICK: Duration = Duration::from_millis(500);
/// How long a stopped proxy serves its open connections, such as WebSockets.
const MAX_STOP_TIME: Duration = Duration::from_secs(24 * 3600);

struct Control {
    shared: &'static Shared,
    build: String,
    sockets: Sockets,
    upstreams: Upstreams,
    generation: Option<u64>,
    stop: watch::Sender<bool>,
}

/// Answers the first request with the reason why the proxy cannot start.
pub fn reject(control: &std::os::unix::net::UnixListener, reason: String) -> io::Result<()> {
    let (mut stream, _) = control.accept()?;
    io::BufReader::new((&stream).take(MAX_LINE)).skip_until(b'\n')?;
    writeln!(stream, "{}", serde_json::to_string(&Response::Failed(reason))?)
}

/// Returns once the proxy was stopped and has no connections.
pub fn serve(
    shared: &'static Shared,
    listener: std::os::unix::net::UnixListener,
    sockets: Sockets,
    build: &str,
) -> Result<(), Error> {
    let (stop, mut stopped) = watch::channel(false);
    let upstreams = Upstreams::new(shared.workers);
    let control =
        Arc::new(Mutex::new(Control { shared, build: build.to_owned(), sockets, upstreams, generation: None, stop }));
    listener.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listener = UnixListener::from_std(listener)?;
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let maintain = || {
            control.lock().upstreams.sweep();
            shared.log.flush();
        };
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => drop(stack_spawn::spawn(respond(stream, Arc::clone(&control)))),
                    // No file descriptor is free.
                    Err(_) => tokio::time::sleep(TICK).await,
                },
                _ = ticks.tick() => maintain(),
                _ = stopped.changed() => break,
            }
        }
        drop(listener);
        let deadline = Instant::now() + MAX_STOP_TIME;
        loop {
            // A worker may have accepted a connection that it has not counted yet.
            tokio::time::sleep(TICK).await;
            let is_done = shared.connections.load(Ordering::Relaxed) == 0 || Instant::now() > deadline;
            maintain();
            if is_done {
                return Ok(());
            }
        }
    })
}

async fn respond(stream: UnixStream, control: Arc<Mutex<Control>>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut line = Vec::new();
        if (&mut stream).take(MAX_LINE).read_until(b'\n', &mut line).await? == 0 {
            return Ok(());
        }
        let response = match serde_json::from_slice(&line) {
            Ok(Request::ProbeProtocols(upstreams)) => {
                let table = control.lock().shared.table.load_full();
                Ok(Some(Response::Mismatches(protocol_probe::mismatches(&table, &upstreams).await)))
            }
            Ok(Request::ProbeTask(address, probe)) => {
                Ok(Some(Response::Mismatch(protocol_probe::is_mismatch(&probe, address, Occasion::RouteChange).await)))
            }
            Ok(request) => control.lock().handle(request, stream.get_ref()),
            // The error's text could quote a key.
            Err(error) => Err(format!("stack-proxy cannot read column {} of the request", error.column()).into()),
        };
        if let Some(response) = response.unwrap_or_else(|error| Some(Response::Failed(error.to_string()))) {
            stream.write_all((serde_json::to_string(&response)? + "\n").as_bytes()).await?;
        }
    }
}

impl Control {
    fn handle(&mut self, request: Request, stream: &UnixStream) -> Result<Option<Response>, Error> {
        self.shared.health.note_daemon();
        match request {
            Request::Update(update) => self.update(*update)?,
            Request::Status | Request::ProbeProtocols(_) | Request::ProbeTask(..) => {}
            Request::Metrics => return Ok(Some(Response::Metrics(metrics::render(self.shared)))),
            Request::TakeRequestCounts => return Ok(Some(Response::RequestCounts(metrics::take_counts(self.shared)))),
            Request::HandOver => return Ok(self.sockets.send(stream.as_raw_fd()).map(|()| None)?),
            Request::Stop => {
                self.shared.is_stopping.store(true, Ordering::Relaxed);
                self.sockets.listeners.clear();
                self.stop.send_replace(true);
            }
        }
        Ok(Some(Response::Status(Status {
            pid: std::process::id(),
            build: self.build.clone(),
            generation: self.generation,
            draining_since: self.upstreams.draining_since(),
            addresses: self.sockets.listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect(),
            connections: self.shared.connections.load(Ordering::Relaxed) as u64,
            certificate_errors: self.shared.table.load().certificate_errors.clone(),
        })))
    }

    /// Open connections are not affected: each request looks at the current table.
    fn update(&mut self, Update { routes, revision, backends, is_leaderless }: Update) -> Result<(), Error> {
        self.shared.health.is_leaderless.store(is_leaderless, Ordering::Relaxed);
        let table = routes.map(|new| (new.generation, Table::new(new, &self.shared.table.load(), &mut self.upstreams)));
        let updating = self.shared.updating.lock();
        self.upstreams.update(backends, revision);
        let Some((generation, table)) = table else { return Ok(()) };
        self.shared.table.store(Arc::new(table));
        drop(updating);
        if self.generation.is_none() {
            connection::start_workers(self.shared, &self.sockets.listeners, &self.stop)?;
            self.sockets.stop_predecessor();
        }
        self.generation = Some(generation);
        Ok(())
    }
}
