//! Identities: the certificate authority, certificates of nodes and operators, join tokens, and the mutual TLS
//! between hosts. Peers are identified by certificate, never by address.

pub mod authority;
pub mod credentials;
mod dialer;
pub mod empty_chunks;
pub mod incarnation;
pub mod join;
pub mod link;
pub mod mesh;
pub mod nat;
pub mod peer;
pub mod relay;
pub mod renewal;
mod server_names;
pub mod tcp;
pub mod token;
mod trust;

pub use authority::{CertificateAuthority, IssueError, Subject};
pub use credentials::{Credentials, CredentialsError, NodeIdentity};
pub use dialer::Hairpin;
pub use join::{JoinError, JoinTarget};
pub use peer::{Peer, PeerCertificate, PeerError};
pub use server_names::server_names;
pub use token::{JoinToken, TokenError};
pub use trust::Trust;
