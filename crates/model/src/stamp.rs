//! Pure. The last change of an object.

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The log entry that last changed the settings of an object. Zero: no change is on record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// Its index. A client names it to guard against lost updates.
    pub revision: u64,
    /// Its time.
    pub time: Timestamp,
}

impl Stamp {
    /// No change is on record.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        self.revision == 0
    }
}
