//! A web service that shows its host name and a visit count, which it stores in a volume. It is a single static binary
//! that uses only the standard library.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

struct Service {
    host: String,
    greeting: String,
    file: PathBuf,
    visits: Mutex<u64>,
}

fn main() -> std::io::Result<()> {
    // The image has no shell or curl, so the program is its own health probe.
    if std::env::args().nth(1).as_deref() == Some("healthy") {
        return probe();
    }
    let directory = std::env::var("DATA").unwrap_or_else(|_| "/data".to_owned());
    let file = Path::new(&directory).join("visits");
    let visits = std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    let host = std::fs::read_to_string("/etc/hostname").map(|name| name.trim().to_owned()).unwrap_or_default();
    let node = std::env::var("NODE").unwrap_or_else(|_| host.clone());
    let greeting = std::env::var("GREETING").unwrap_or_else(|_| "hello".to_owned());
    let service = Arc::new(Service { host: node, greeting, file, visits: Mutex::new(visits) });
    let listener = TcpListener::bind(("0.0.0.0", 8080))?;
    log(&format!("listening on port 8080, {visits} visits so far"));
    for connection in listener.incoming() {
        let Ok(connection) = connection else { continue };
        let service = Arc::clone(&service);
        std::thread::spawn(move || {
            if let Err(error) = respond(&service, connection) {
                log(&format!("a visitor disconnected: {error}"));
            }
        });
    }
    Ok(())
}

fn log(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// The count only grows, so its digits can be overwritten in place. After the fsync, a synchronous standby copy has them too.
fn store(path: &Path, visits: u64) -> std::io::Result<()> {
    let mut file = std::fs::File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(visits.to_string().as_bytes())?;
    file.sync_all()
}

fn probe() -> std::io::Result<()> {
    let mut connection = TcpStream::connect(("127.0.0.1", 8080))?;
    connection.set_read_timeout(Some(Duration::from_secs(2)))?;
    connection.write_all(b"GET /healthy HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    if response.contains(" 200 ") { Ok(()) } else { Err(std::io::Error::other(response)) }
}

fn respond(service: &Service, mut connection: TcpStream) -> std::io::Result<()> {
    connection.set_read_timeout(Some(Duration::from_secs(5)))?;
    let peer = connection.peer_addr()?;
    let mut reader = BufReader::new(connection.try_clone()?);
    let mut request = String::new();
    reader.read_line(&mut request)?;
    loop {
        let mut header = String::new();
        if reader.read_line(&mut header)? == 0 || header == "\r\n" {
            break;
        }
    }
    let body = if request.starts_with("GET /healthy ") {
        "healthy\n".to_owned()
    } else {
        let mut visits = service.visits.lock().unwrap_or_else(PoisonError::into_inner);
        *visits += 1;
        // The response matters more than the count, so a full or missing volume does not fail the visit.
        let _ = store(&service.file, *visits);
        log(&format!("visit {visits} from {}", peer.ip()));
        format!("{} from {}, visit {visits}\n", service.greeting, service.host)
    };
    write!(
        connection,
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}
