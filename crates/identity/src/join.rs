//! Joining a cluster. The host verifies the cluster by the digest in its token, the cluster verifies the host by the secret.

use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use stack_api::bodies::{JoinRequest, JoinResponse};
use stack_api::routes::Route;
use stack_api::{Client, Endpoint, ErrorBody, ErrorCode, routes};
use stack_model::{NodeDescription, NodeRole};

use super::authority::{self, IssueError};
use super::credentials::NodeIdentity;
use super::token::{JoinToken, TokenError, ca_digest};

/// How long a join is retried while the cluster has no leader. With two controllers, a stall of either causes that.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The parameters of a join.
#[derive(Debug)]
pub struct JoinTarget {
    /// The join token from `stack cluster token`.
    pub token: String,
    /// Controllers of the cluster; the first one that responds is used.
    pub controllers: Vec<SocketAddr>,
    /// The address to advertise to other hosts.
    pub address: SocketAddr,
    pub description: NodeDescription,
}

/// Why a host could not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("no controller address was given: specify at least one")]
    NoController,
    /// The responding host does not belong to the token's cluster.
    #[error("{controller} is not a controller of the cluster that issued this token")]
    WrongCluster { controller: SocketAddr },
    /// No controller responded.
    #[error("cannot reach the controller {controller}: {reason}")]
    Unreachable {
        /// The last controller tried.
        controller: SocketAddr,
        reason: String,
    },
    #[error("the controller {controller} rejected the join")]
    Refused {
        controller: SocketAddr,
        #[source]
        source: Box<ErrorBody>,
    },
    /// The response violates the API contract.
    #[error("the response from the controller {controller} is invalid: {reason}")]
    Answer { controller: SocketAddr, reason: String },
    #[error(
        "a controller must accept connections, but this host is behind NAT: it does not respond at {address} or at {public}. \
         Forward or open port {}/tcp, or join it as a worker",
        address.port()
    )]
    BehindNat { address: SocketAddr, public: SocketAddr },
    #[error(
        "the controller at {controller} advertises {advertised}, which this host cannot reach. Behind 1:1 NAT, set `advertise` \
         to the public address in stackd.toml of each controller, and restart stackd there"
    )]
    PrivateControllers { controller: SocketAddr, advertised: SocketAddr },
    #[error("cannot generate a key")]
    Key(#[from] IssueError),
    /// The pending identity cannot be saved.
    #[error("cannot save {}", path.display())]
    Keep {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl JoinError {
    fn is_unavailable(&self) -> bool {
        matches!(self, Self::Refused { source, .. } if source.code == ErrorCode::Unavailable)
    }

    fn is_no_controller(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
            || matches!(self, Self::Refused { source, .. } if source.code == ErrorCode::NotController)
    }
}

fn is_wrong_cluster(error: &reqwest::Error) -> bool {
    let mut source = error.source();
    while let Some(error) = source {
        if error.to_string().contains("UnknownIssuer") {
            return true;
        }
        source = error.source();
    }
    false
}

fn reason(error: &reqwest::Error) -> String {
    let mut innermost: &dyn std::error::Error = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

/// The pending identity of a joining host. It is saved before the request and kept until the join completes, so a retry
/// after a lost response does not create a second member.
#[derive(Serialize, Deserialize)]
pub struct Candidate {
    key: String,
    raft_id: u64,
}

impl Candidate {
    const FILE: &str = "joining.json";

    /// Loads the pending identity from the directory, or creates and saves a new one.
    pub fn take(state_directory: &Path) -> Result<Self, JoinError> {
        Self::take_with(state_directory, None)
    }

    /// Like `take`, for a host that was a member before and keeps its key. If it runs a controller, that controller
    /// starts with no state.
    pub fn again(state_directory: &Path, previous: &NodeIdentity) -> Result<Self, JoinError> {
        Self::take_with(state_directory, Some(&previous.key))
    }

    fn take_with(state_directory: &Path, previous: Option<&str>) -> Result<Self, JoinError> {
        let path = state_directory.join(Self::FILE);
        let fail = |source| JoinError::Keep { path: path.clone(), source };
        match stack_keyring::read(&path) {
            // A truncated file was never used, so it can be replaced.
            Ok(bytes) => match serde_json::from_slice::<Self>(&bytes) {
                Ok(kept)
                    if authority::request_for(&kept.key).is_ok()
                        && previous.is_none_or(|previous| previous == kept.key) =>
                {
                    return Ok(kept);
                }
                Ok(_) | Err(_) => {}
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(fail(error)),
        }
        let key = match previous {
            Some(key) => key.to_owned(),
            None => authority::new_key()?.0.to_string(),
        };
        let candidate = Self { key, raft_id: rand::rng().random_range(1..u64::MAX) };
        let write = || stack_keyring::write(&path, serde_json::to_vec(&candidate)?);
        write().map_err(fail)?;
        Ok(candidate)
    }

    /// Deletes the pending identity once the host is a member.
    pub fn forget(state_directory: &Path) {
        if let Err(error) = std::fs::remove_file(state_directory.join(Self::FILE)) {
            tracing::warn!(
                error = stack_api::error::full_text(&error),
                file = Self::FILE,
                "could not remove the temporary key used for joining"
            );
        }
    }
}

/// Joins a cluster and returns this host's new identity, which the caller saves. `former` is the identity of a previous
/// member of the same cluster.
///
/// # Errors
/// The controllers are tried in turn, and again while they have no leader. The request is idempotent.
pub async fn join(
    target: &JoinTarget,
    candidate: &Candidate,
    previous: Option<&NodeIdentity>,
) -> Result<NodeIdentity, JoinError> {
    let token: JoinToken = target.token.parse()?;
    let (key, raft_id) = (&candidate.key, candidate.raft_id);
    let certificate_request = authority::request_for(key)?;
    let node = match previous {
        Some(previous) => previous.node,
        None => authority::node_of(&certificate_request)?,
    };
    let request = JoinRequest {
        token: token.reveal(),
        node,
        certificate_request,
        address: target.address,
        description: target.description.clone(),
        raft_id: Some(raft_id),
    };
    let (controller, response): (_, JoinResponse) =
        call(&token, &target.controllers, (routes::JOIN, &request), previous).await?;
    let ca = CertificateDer::from_pem_slice(response.ca_certificate.as_bytes())
        .map_err(|error| JoinError::Answer { controller, reason: format!("invalid CA certificate: {error}") })?;
    if ca_digest(&ca) != *token.authority() {
        return Err(JoinError::WrongCluster { controller });
    }
    Ok(NodeIdentity {
        behind_nat: previous.is_some_and(|previous| previous.behind_nat),
        address: Some(target.address),
        cluster_id: response.cluster_id,
        node,
        role: response.role,
        raft_id: (response.role == NodeRole::Controller).then_some(raft_id),
        certificate: response.certificate,
        key: key.to_string(),
        ca_certificate: response.ca_certificate,
        controllers: response.controllers,
    })
}

/// Calls a route that takes a join token. Returns the controller that has responded, too.
pub(crate) async fn call<A: DeserializeOwned>(
    token: &JoinToken,
    controllers: &[SocketAddr],
    request: (Route, &(impl Serialize + Sync)),
    previous: Option<&NodeIdentity>,
) -> Result<(SocketAddr, A), JoinError> {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        match ask_each(token, controllers, request, previous).await {
            Err(error) if error.is_unavailable() && Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            outcome => return outcome,
        }
    }
}

/// Tries the controllers in turn. Of their failures, one that may pass is preferred.
async fn ask_each<A: DeserializeOwned>(
    token: &JoinToken,
    controllers: &[SocketAddr],
    request: (Route, &(impl Serialize + Sync)),
    previous: Option<&NodeIdentity>,
) -> Result<(SocketAddr, A), JoinError> {
    let mut last = JoinError::NoController;
    for &controller in controllers {
        match ask(token, controller, request, previous).await {
            Err(error) if error.is_unavailable() => last = error,
            Err(error) if error.is_no_controller() => last = if last.is_unavailable() { last } else { error },
            outcome => return outcome.map(|response| (controller, response)),
        }
    }
    Err(last)
}

/// Whether a token is for the cluster of a former member. A backup may predate a rotation of the CA, and a host may have missed one.
pub async fn is_same_cluster(previous: &NodeIdentity, token: &JoinToken, controllers: &[SocketAddr]) -> bool {
    let known = format!("{}{}", previous.certificate, previous.ca_certificate);
    if CertificateDer::pem_slice_iter(known.as_bytes()).flatten().any(|ca| ca_digest(&ca) == *token.authority()) {
        return true;
    }
    // A newer CA is cross-signed, so its controllers pass this host's own verification.
    let Ok(client) = Client::new(Endpoint::Controllers(controllers.to_vec()), Some(&previous.client_identity())) else {
        return false;
    };
    client.invoke::<serde::de::IgnoredAny>(routes::OPENAPI, &[], Duration::from_secs(15)).await.is_ok()
}

async fn ask<A: DeserializeOwned>(
    token: &JoinToken,
    controller: SocketAddr,
    (route, request): (Route, &(impl Serialize + Sync)),
    previous: Option<&NodeIdentity>,
) -> Result<A, JoinError> {
    let unreachable = |reason: String| JoinError::Unreachable { controller, reason };
    let unclear = |reason: String| JoinError::Answer { controller, reason };
    let tls = stack_api::pinned::builder(token.ca()).map_err(|error| unreachable(error.to_string()))?;
    let mut tls = match previous {
        Some(previous) => {
            let chain = CertificateDer::pem_slice_iter(previous.certificate.as_bytes()).collect();
            let key = PrivateKeyDer::from_pem_slice(previous.key.as_bytes());
            let (Ok(chain), Ok(key)) = (chain, key) else {
                return Err(unclear("the previous certificate of this host cannot be read".to_owned()));
            };
            tls.with_client_auth_cert(chain, key).map_err(|error| unreachable(error.to_string()))?
        }
        None => tls.with_no_client_auth(),
    };
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .http2_prior_knowledge()
        .resolve(routes::CONTROLLER_SERVER_NAME, controller)
        .connect_timeout(Duration::from_secs(3))
        .timeout(Duration::from_secs(15))
        .build()
        .map_err(|error| unreachable(error.to_string()))?;
    let url = format!("https://{}:{}{}", routes::CONTROLLER_SERVER_NAME, controller.port(), route.path);
    let response = client.post(url).json(request).send().await.map_err(|error| {
        if is_wrong_cluster(&error) { JoinError::WrongCluster { controller } } else { unreachable(reason(&error)) }
    })?;
    let status = response.status();
    let bytes = response.bytes().await.map_err(|error| unreachable(reason(&error)))?;
    if !status.is_success() {
        return Err(match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(source) => JoinError::Refused { controller, source: Box::new(source) },
            Err(_) => unclear(format!("status {status} without an error body")),
        });
    }
    serde_json::from_slice(&bytes).map_err(|error| unclear(error.to_string()))
}
