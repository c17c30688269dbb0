//! Error formatting, and crash points for tests.

mod crash_point;
mod text;

#[cfg(debug_assertions)]
#[doc(hidden)]
pub use crash_point::reached;
pub use text::full_text;
