//! Maps every error of this crate to an error code and an HTTP status.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use stack_api::{ErrorBody, ErrorCode};
use stack_model::StackSpec;
use stack_model::node::{REPORTS_VOLUMES, RUNS_JOBS, SWARM_OPTIONS};
use stack_model::spec::VolumeSpec;
use stack_planner::Rejected;

use super::images::ResolveImageError;
use crate::identity::IssueError;
use crate::mesh::MeshError;
use crate::store::{ProposeError, ReadError};

/// A failure that is answered to a caller.
#[derive(Debug, Clone)]
pub struct Failure(pub ErrorBody);

impl Failure {
    /// With a message alone.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self(ErrorBody::new(code, message))
    }

    /// For a request that surely changed nothing: another controller may be asked.
    #[must_use]
    fn without_effect(mut self) -> Self {
        self.0.nothing_done = true;
        self
    }

    /// With advice.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self(self.0.with_hint(hint))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        // The body is written again by the outermost layer, which knows the request's id.
        let mut response = (status, axum::Json(&self.0)).into_response();
        response.extensions_mut().insert(self);
        response
    }
}

/// Refuses a command that a controller of an earlier release could not read. `what`: its purpose, as the end of a sentence.
pub(super) fn known_to_all(state: &stack_planner::State, protocol: u32, what: &str) -> Result<(), Failure> {
    if state.controllers_know(protocol) {
        return Ok(());
    }
    let message = format!("a controller of an earlier release cannot {what}");
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("update `stackd` on all controllers first"))
}

/// Refuses a new controller of an earlier release if it could not read the state.
pub(super) fn readable_by_new_controller(state: &stack_planner::State, protocol: u32) -> Result<(), Failure> {
    if protocol < REPORTS_VOLUMES && (state.reconciliation.is_some() || !state.inventories.is_empty()) {
        let message = "this host has an earlier release than all controllers, and cannot read their log";
        return Err(Failure::new(ErrorCode::Conflict, message).with_hint("update `stackd` on it first"));
    }
    let has_pools = state.identity.as_ref().is_some_and(|identity| identity.address_pools.is_some());
    let has_platforms = state.services.values().any(|service| !service.spec.placement.platforms.is_empty());
    if protocol >= SWARM_OPTIONS || !(has_pools || has_platforms) {
        return Ok(());
    }
    let message = "this host has an earlier release, and cannot read the cluster's address pools or platforms";
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("update `stackd` on it first"))
}

/// Refuses a stack that a host of an earlier release could not read.
pub(super) fn readable_by_all(state: &stack_planner::State, spec: &StackSpec) -> Result<(), Failure> {
    if spec.services.values().any(|service| !service.placement.platforms.is_empty()) {
        known_to_all(state, SWARM_OPTIONS, "place tasks by platform")?;
    }
    if let Some((name, _)) = spec.services.iter().find(|(_, service)| service.mode.is_job()) {
        known_to_all(state, RUNS_JOBS, &format!("run the job `{name}`"))?;
    }
    if spec.relative_mounts().next().is_some() {
        super::shipping::require_protocol(state)?;
    }
    let needed = spec.volumes.values().map(VolumeSpec::protocol).max().unwrap_or(0);
    let Some(old) = state.nodes.values().find(|node| node.description.protocol < needed) else { return Ok(()) };
    let message = format!("{} has an earlier release, and does not know all settings of the volumes", old.name);
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("update `stackd` on all hosts first"))
}

const fn code_of(rejected: &Rejected) -> ErrorCode {
    match rejected {
        Rejected::AlreadyInitialized
        | Rejected::Conflict { .. }
        | Rejected::OtherProject { .. }
        | Rejected::OutOfSequence { .. }
        | Rejected::LastController { .. }
        | Rejected::ImageInUse { .. }
        | Rejected::NodeInUse { .. }
        | Rejected::NewerThanBackup { .. }
        | Rejected::NetworkTaken { .. }
        | Rejected::NetworkInUse { .. }
        | Rejected::NetworkHasGuests { .. }
        | Rejected::VolumeInUse { .. }
        | Rejected::VolumeStays { .. }
        | Rejected::NoPromotion { .. }
        | Rejected::FileExists { .. }
        | Rejected::FileInUse { .. } => ErrorCode::Conflict,
        Rejected::UnknownStack { .. }
        | Rejected::UnknownService { .. }
        | Rejected::UnknownNode { .. }
        | Rejected::UnknownClusterNetwork { .. }
        | Rejected::UnknownClusterVolume { .. }
        | Rejected::UnknownImage { .. }
        | Rejected::UnknownStoredFile { .. } => ErrorCode::NotFound,
        Rejected::RoleMismatch { .. } => ErrorCode::Forbidden,
        Rejected::NotInitialized => ErrorCode::Unavailable,
        Rejected::NoDigest { .. }
        | Rejected::TooManyReplicas { .. }
        | Rejected::OutOfBounds { .. }
        | Rejected::PortTaken { .. }
        | Rejected::NoFreePort { .. }
        | Rejected::UnknownVolume { .. }
        | Rejected::UnknownNetwork { .. }
        | Rejected::NoExternalNetwork { .. }
        | Rejected::NoContent { .. }
        | Rejected::NoExternalFile { .. }
        | Rejected::UnknownFile { .. }
        | Rejected::SubnetTaken { .. }
        | Rejected::SubnetTooSmall { .. }
        | Rejected::SubnetOfNoFamily { .. }
        | Rejected::NoFreeSubnet { .. }
        | Rejected::AddressRefused { .. }
        | Rejected::NotReplicated { .. } => ErrorCode::Unprocessable,
    }
}

impl From<Rejected> for Failure {
    fn from(rejected: Rejected) -> Self {
        let failure = Self::new(code_of(&rejected), rejected.to_string());
        match rejected.hint() {
            Some(hint) => failure.with_hint(hint),
            None => failure,
        }
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let message = error.to_string();
        match error {
            ProposeError::Rejected(rejected) => rejected.into(),
            ProposeError::NoLeader | ProposeError::Stopped { .. } => {
                Self::new(ErrorCode::Unavailable, message).without_effect()
            }
            ProposeError::Unknown => Self::new(ErrorCode::Unavailable, message).with_hint("look before you try again"),
            ProposeError::TooLarge { .. } => Self::new(ErrorCode::TooLarge, message),
            ProposeError::Encoding(_) => Self::new(ErrorCode::Internal, message),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        // Handlers read before they write.
        Self::new(ErrorCode::Unavailable, error.to_string()).without_effect()
    }
}

impl From<IssueError> for Failure {
    fn from(error: IssueError) -> Self {
        let code = match &error {
            IssueError::Request(_) | IssueError::Name { .. } => ErrorCode::BadRequest,
            IssueError::Authority(_) | IssueError::Sign(_) => ErrorCode::Internal,
        };
        Self::new(code, error.to_string())
    }
}

impl From<MeshError> for Failure {
    fn from(error: MeshError) -> Self {
        match error {
            MeshError::Refused { source, .. } => Self(*source),
            other => Self::new(ErrorCode::Upstream, other.to_string()),
        }
    }
}

impl From<ResolveImageError> for Failure {
    fn from(error: ResolveImageError) -> Self {
        Self::new(ErrorCode::Unprocessable, error.to_string())
            .with_hint("check the name and `stack registry`, or load it on a host with `stack image load`")
    }
}
