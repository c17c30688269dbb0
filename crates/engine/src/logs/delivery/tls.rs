//! TLS connections to log servers.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use stack_tls::Verifier;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::logs::endpoint::TlsFiles;

/// Performs the TLS handshake on a connection.
pub async fn connect(stream: TcpStream, host: &str, files: &TlsFiles) -> io::Result<TlsStream<TcpStream>> {
    let config = client(files)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

fn in_file<T>(path: &Path, result: Result<T, impl std::error::Error>) -> io::Result<T> {
    result.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
}

fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let all = in_file(path, all)?;
    if all.is_empty() {
        return Err(io::Error::other(format!("{} contains no PEM certificate", path.display())));
    }
    Ok(all)
}

fn client(files: &TlsFiles) -> io::Result<ClientConfig> {
    let verifier = match &files.authorities {
        _ if files.skip_verify => Verifier::insecure(),
        Some(path) => in_file(path, Verifier::with_roots(certificates(path)?))?,
        None => Verifier::system(),
    };
    let builder = verifier.client().map_err(io::Error::other)?;
    match &files.identity {
        None => Ok(builder.with_no_client_auth()),
        Some((certificate, key)) => {
            let chain = certificates(certificate)?;
            let key = in_file(key, PrivateKeyDer::from_pem_file(key))?;
            builder.with_client_auth_cert(chain, key).map_err(io::Error::other)
        }
    }
}
