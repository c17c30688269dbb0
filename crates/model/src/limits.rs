//! Pure. Limits and weights that only the container's host uses, not the planner.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Container limits and weights that do not affect scheduling. `None` means the host's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FineLimits {
    /// Relative CPU weight under contention, from 2 to 262144; the default is 1024.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_shares: Option<u64>,
    /// The allowed CPUs, such as `0-2,5`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpuset: Option<String>,
    /// The combined memory and swap limit in bytes; `u64::MAX` means unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_and_swap_bytes: Option<u64>,
    /// How readily memory is swapped out, from 0 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swappiness: Option<u64>,
    /// Relative block I/O weight, from 10 to 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_weight: Option<u16>,
    /// Block I/O weights for individual devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub block_device_weights: Vec<BlockDeviceWeight>,
    /// Rate limits for individual block devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub block_device_limits: Vec<BlockDeviceLimit>,
}

impl FineLimits {
    /// Whether no limit is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The I/O weight for one block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BlockDeviceWeight {
    /// The device path on the host, such as `/dev/sda`.
    pub path: String,
    /// From 10 to 1000.
    pub weight: u16,
}

/// A rate limit for one block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BlockDeviceLimit {
    /// The device path on the host, such as `/dev/sda`.
    pub path: String,
    /// What is limited.
    pub kind: BlockLimitKind,
    /// The maximum per second.
    pub rate: u64,
}

/// The quantity that a block device limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BlockLimitKind {
    /// Bytes read.
    ReadBytes,
    /// Bytes written.
    WriteBytes,
    /// Read operations.
    ReadOperations,
    /// Write operations.
    WriteOperations,
}
