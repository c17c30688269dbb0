//! Pure. The on-disk format version.

/// The format that this release writes for a host's state directory and for cluster backups. A release reads its own
/// format and all earlier ones. Format 1 has no version marker.
pub const FORMAT: u32 = 2;
