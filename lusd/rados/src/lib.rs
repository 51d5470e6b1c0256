//! Ceph's client protocol, as far as reading objects needs it. The crate has no I/O, clock or randomness: bytes, times
//! and nonces are arguments. `lusd-native` drives it.
#![forbid(unsafe_code)]

pub mod address;
pub mod cephx;
pub mod crush;
pub mod encoding;
pub mod features;
pub mod monitor;
pub mod msgr;
pub mod osd;
pub mod osdmap;
pub mod pg;
