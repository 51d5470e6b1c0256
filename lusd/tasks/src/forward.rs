//! Forwards commands for LUs that another daemon owns, so that every path of a host can serve I/O. Commands travel over
//! internal iSCSI sessions, one per host session and peer daemon.
//!
//! ```text
//!   host ─► Tasks ────────► Forwarder: owner lookup ───► PeerSession ═══════ TCP ══► connection ─► Tasks of the owner ─► gate
//!                              ▲     NOT_HERE or no response: try next peer              │
//!                              └─────────────────────────────────────────────────────────┘
//! ```
//!
//! Invariants:
//! * A command is forwarded at most one hop: the receiver executes it or returns `NOT_HERE`. A forwarded EXTENDED COPY
//!   may still access LUs on other daemons, because its reads and writes are separate commands.
//! * A command is resent only if it was never started or does not modify anything. An NVMe write is also resent
//!   after the loss of its peer session, once the first copy cannot land after the second.
//! * A command identifies its LU by ID, because two daemons may be on different map epochs.
//! * A command carries its [proof](lusd_block::stale) on the owner's clock, so its time in transit counts.
//! * A command carries its [arrival](lusd_block::barrier), so a barrier also ends it while it waits at its forwarder.
//! * The host learns that a command has ended only after the owner has completed or aborted it.

pub(crate) mod announce;
pub(crate) mod copy;
pub(crate) mod forwarder;
mod lease;
pub(crate) mod peer_session;
mod role;
mod router;
pub(crate) mod wire;

pub use self::forwarder::{ForwardedCommand, Forwarder, OWNER_LOOKUP_TIMEOUT, PARTITION_TIMEOUT};
pub use self::lease::Lease;
pub use self::peer_session::{
    CopyRequester, ForwardingPeer, IsNeeded, OpenPeerSession, PeerFuture, PeerLogin, PeerSession, Reply,
};
pub use self::router::{Connecting, PeerRouter, SharedRouter};
pub use self::wire::{ForwardHeader, NOT_HERE, NOT_WRITER};
