//! An NVMe/TCP host, for the load generator and for the daemon's tests. The host shares no code with the target, so a
//! wrong offset in one is not hidden by the same mistake in the other.

pub mod connection;
pub mod queue;
pub mod request;
pub(crate) mod session;

/// Reads the little-endian field of `len` bytes at `offset`.
///
/// # Panics
/// If the field is longer than eight bytes, or ends after `bytes`.
#[must_use]
pub fn field(bytes: &[u8], offset: usize, len: usize) -> u64 {
    let mut value = [0; 8];
    value[..len].copy_from_slice(&bytes[offset..offset + len]);
    u64::from_le_bytes(value)
}

fn put(bytes: &mut [u8], offset: usize, value: &[u8]) {
    bytes[offset..offset + value.len()].copy_from_slice(value);
}
