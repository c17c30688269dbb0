//! The clock of this machine.

use std::time::SystemTime;

use stack_model::Timestamp;

/// The current time.
#[must_use]
pub fn now() -> Timestamp {
    SystemTime::now().into()
}
