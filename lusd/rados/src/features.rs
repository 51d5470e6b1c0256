//! Ceph's feature bits, which both ends of a connection announce.

/// All features of Ceph 20. With fewer, monitors encode maps again for this client, and OSDs refuse it as soon as any
/// pool uses `pg-upmap-primary` or an MSR rule.
pub const SUPPORTED: u64 = 0x3f07_ffff_fffd_ffff;

/// Version 8 of OSD requests, and backoffs.
const SERVER_LUMINOUS: u64 = 1 << 21;
/// Subscriptions last as long as the session, so they need no renewal.
const MON_STATEFUL_SUB: u64 = 1 << 57;
/// Addresses that have a type.
const MSG_ADDR2: u64 = 1 << 59;

/// The features that a daemon must have.
pub const REQUIRED: u64 = SERVER_LUMINOUS | MON_STATEFUL_SUB | MSG_ADDR2;

/// The one feature that Ceph 21 adds. It must stay out of [`SUPPORTED`], which is announced: monitors would then send
/// pools in version 33, which this crate cannot decode.
const SERVER_UMBRELLA: u64 = 1 << 52;
const _: () = assert!(SUPPORTED & SERVER_UMBRELLA == 0);
