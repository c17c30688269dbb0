//! The address on which a member listens for other hosts: the configured `listen`, or the one given to `init` or
//! `join`.

use std::io::{self};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::configuration::Configuration;

/// A file in the state directory that exists only while the listen address differs from the configured one.
const FILE: &str = "listen.json";

#[derive(Serialize, Deserialize)]
struct Stored {
    listen: SocketAddr,
    /// The configured `listen` address when the file was written. A later configuration change takes precedence, so
    /// that a host can move.
    configured: SocketAddr,
}

/// The listen address of the current membership.
pub fn load(configuration: &Configuration) -> Result<SocketAddr, String> {
    let path = configuration.state_directory.join(FILE);
    match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Stored>(&bytes)?)) {
        Ok(stored) if stored.configured == configuration.listen => Ok(stored.listen),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("cannot read {}: {error}", path.display()))
        }
        Ok(_) | Err(_) => Ok(configuration.listen),
    }
}

/// Saves the listen address. Called before a new identity is written.
pub fn store(configuration: &Configuration, listen: SocketAddr) -> io::Result<()> {
    let directory = &configuration.state_directory;
    if listen == configuration.listen {
        return match std::fs::remove_file(directory.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
    }
    let stored = Stored { listen, configured: configuration.listen };
    stack_durable::write(&directory.join(FILE), stack_durable::PRIVATE, &serde_json::to_vec(&stored)?)
}

/// Replaces port 0 with `default`.
pub fn with_default_port(mut address: SocketAddr, default: u16) -> SocketAddr {
    if address.port() == 0 {
        address.set_port(default);
    }
    address
}
