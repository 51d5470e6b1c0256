//! Native reads: each shard reads RADOS objects directly from the OSDs, on its own thread. This crate does the I/O;
//! `lusd-rados` implements the protocol. Decision 16 gives the design and its reasons.
//!
//! ```text
//!   monitor task ──ClusterView (OSD map, tickets)──► driver of each shard ──► one connection per data client and OSD
//!                                                       ▲          │
//!                              lusd-rbd ──Service::read─┘          └──Requester::fall_back──► librbd
//! ```
//!
//! Invariants
//! * Only a reply with all the requested bytes completes a read. In every other case the read is handed to librbd, so librbd alone decides
//!   which errors a host sees.
//! * No read waits for a connection, a map or a ticket.
//! * A read is sent with a map that is at least as new as that of every write to its range.
//! * An OSD gets reads only after this daemon has proven that the blocklist of its version covers native connections.
//! * A read that is merely slow stays with its OSD, except for the few that test whether reads are being lost.
//! * Each read is counted once: as native, or under the [`Reason`] for which librbd served it.
#![forbid(unsafe_code)]

mod clocks;
mod counters;
mod health;
mod hooks;
mod lasting;
mod monitor;
mod proof;
mod recent_writes;
mod service;
mod shard;

pub use counters::{Counts, Reason};
pub use monitor::{Settings, SettingsSource};
pub use proof::{Proof, ProofBackend, Target, TrialClient, Verdict};
pub use recent_writes::{ImageRange, RecentWrites};
pub use service::{
    CONNECTIONS_PER_SHARD_MAX, Client, ObjectRead, Paths, Request, Requester, Service, Status,
};
