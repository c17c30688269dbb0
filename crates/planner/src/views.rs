//! Pure. What is derived from states for nodes and clients, and never stored.

pub mod assignment;
