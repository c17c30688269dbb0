//! Pure. Decides when this host unpins pushed blobs.

/// Minimum pin age in seconds, which gives the cluster time to replicate the blob.
const MIN_PIN_AGE: u64 = 60 * 60;
/// How long a blob without a manifest is kept, in seconds.
const UNREFERENCED_TTL: u64 = 24 * 60 * 60;

/// Whether the cluster references a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Referenced {
    /// A manifest references the blob.
    Yes,
    /// No manifest references the blob.
    No,
    /// The cluster did not respond.
    Unclear,
}

/// Whether a pin is old enough to check with the cluster.
pub(crate) fn is_due(age: u64) -> bool {
    age >= MIN_PIN_AGE
}

/// Whether to release a pin of this age, in seconds.
pub(crate) fn is_over(age: u64, known: Referenced) -> bool {
    match known {
        Referenced::Yes => is_due(age),
        Referenced::No => age >= UNREFERENCED_TTL,
        Referenced::Unclear => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_expires_when_the_cluster_has_the_blob_or_after_a_day() {
        assert!(!is_over(60, Referenced::Yes));
        assert!(is_over(MIN_PIN_AGE, Referenced::Yes));
        assert!(!is_over(MIN_PIN_AGE, Referenced::No));
        assert!(is_over(UNREFERENCED_TTL, Referenced::No));
        assert!(!is_over(u64::MAX, Referenced::Unclear));
    }
}
