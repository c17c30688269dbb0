//! Volumes in ext4 images whose writes are mirrored synchronously to another host. The README has the design.
//!
//! Both ends run in processes of their own, which outlive `stackd`. A later daemon must therefore speak the [`control`] protocol of an
//! earlier process, and read its files: only add fields, with defaults.

mod bitmap;
pub mod control;
mod disk;
mod ext4;
mod fuse;
mod image;
mod link;
mod loop_device;
mod primary;
pub mod process;
pub mod replica;
mod session;
#[cfg(test)]
mod tests;

pub use bitmap::Lineage;
pub use ext4::{MAX_BYTES, SIZE_STEP};
pub use image::{Device, Image, PrivateMount, check_support};
pub use link::Keys;

fn invalid(message: impl Into<String>) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, message.into())
}

fn random<const BYTES: usize>() -> std::io::Result<[u8; BYTES]> {
    let generated = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
    let bytes = generated.map_err(|_| std::io::Error::other("the kernel provides no random numbers"))?.expose();
    Ok(field(&bytes, 0))
}

/// The bytes at an offset. Those beyond the end are 0.
fn field<const BYTES: usize>(bytes: &[u8], offset: usize) -> [u8; BYTES] {
    std::array::from_fn(|index| bytes.get(offset + index).copied().unwrap_or(0))
}
