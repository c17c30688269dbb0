//! Pure. Decides when this host unpins pushed blobs.

/// Minimum pin age in seconds, which gives the cluster time to replicate the blob.
const COPYING: u64 = 60 * 60;
/// How long a blob without a manifest is kept, in seconds.
const WAITING: u64 = 24 * 60 * 60;

/// Whether the cluster references a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    /// A manifest refers to it.
    Yes,
    /// No manifest refers to it.
    No,
    /// The cluster did not respond.
    Unclear,
}

/// Whether a pin is old enough to check with the cluster.
pub(crate) fn is_due(age: u64) -> bool {
    age >= COPYING
}

/// Whether to release a pin of this age, in seconds.
pub(crate) fn is_over(age: u64, known: Known) -> bool {
    match known {
        Known::Yes => is_due(age),
        Known::No => age >= WAITING,
        Known::Unclear => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_expires_when_the_cluster_has_the_blob_or_after_a_day() {
        assert!(!is_over(60, Known::Yes));
        assert!(is_over(COPYING, Known::Yes));
        assert!(!is_over(COPYING, Known::No));
        assert!(is_over(WAITING, Known::No));
        assert!(!is_over(u64::MAX, Known::Unclear));
    }
}
