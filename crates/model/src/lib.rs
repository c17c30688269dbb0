//! Pure. The cluster's data types: specifications (from users), tasks and assignments (from the leader), reports (from
//! hosts). They have no behaviour besides parsing and printing.

pub mod access;
pub mod address_pools;
pub mod alert;
pub mod assignment;
pub mod audit;
pub mod capacity;
pub mod constraint;
pub mod conversion;
pub mod event;
pub mod failover;
pub mod files;
pub mod format;
pub mod id;
pub mod ingress;
pub mod inventory;
pub mod job;
pub mod lifecycle;
pub mod limits;
pub mod name;
pub mod network;
pub mod node;
pub mod origin;
pub mod placeholders;
pub mod release;
pub mod report;
pub mod schedule;
pub mod shipping;
pub mod sidecar;
pub mod spec;
mod stamp;
pub mod swarm;
pub mod task;
pub mod time;
pub mod upgrade;
pub mod validation;

pub use assignment::{AssignedTask, Assignment, DesiredState, RegistryCredential};
pub use files::{Content, ContentId, Contents, FileContents, FileKind, FileReference, SharedFile, TaskFile};
pub use format::FORMAT;
pub use id::{NodeId, ParseIdError, ProposalId, TaskId};
pub use name::{NameError, RequestId, ServiceKey, ServiceName, StackName};
pub use network::{
    AssignedNetwork, AttachmentRequests, AttachmentResponse, Draining, EndpointState, NetworkDocument, NetworkEndpoint,
    NetworkGuest, NetworkHost, NetworkService, Wish,
};
#[expect(deprecated, reason = "released names")]
pub use network::{GuestAnswer, GuestWishes};
pub use node::{Availability, Node, NodeDescription, NodeEncryption, NodeRole, Readiness, TunnelKey};
pub use origin::Origin;
pub use placeholders::Placeholders;
pub use report::{Exit, HostState, Report, TaskStatus};
pub use spec::{ContainerSpec, ServiceSpec, StackSpec};
pub use stack_oci::{
    Digest, Hasher, Health, ManifestSummary, Platform, Reference, linux, registry_name, registry_of, signature,
};
pub use stamp::Stamp;
pub use task::{Phase, Slot, Task, TaskSpec};
pub use time::{Milliseconds, Timestamp};
