//! Pure. The last change of an object.

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The log entry that last changed an object's settings. Zero if no change is recorded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The entry's index. Clients send it back to guard against lost updates.
    pub revision: u64,
    /// The entry's time.
    pub time: Timestamp,
}

impl Stamp {
    /// Whether this is the default value, which objects have that were stored before stamps existed.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        self.revision == 0
    }
}
