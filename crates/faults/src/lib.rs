//! Error formatting, backoff, throttled logging, and crash points for tests.

mod backoff;
mod crash_point;
mod log_throttle;
mod text;

pub use backoff::Backoff;
pub use crash_point::is_switched_off;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub use crash_point::{panic_if_armed, reached};
pub use log_throttle::{LogDecision, LogThrottle};
pub use text::full_text;
