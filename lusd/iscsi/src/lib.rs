//! A sans-I/O implementation of the iSCSI target protocol (RFC 7143, RFC 7144). It turns received bytes into events,
//! and responses into bytes to send.
//!
//! ```text
//! socket --bytes--> framer --header, data--> conn --Event--> the daemon
//!                                             |  login | session { window, tasks }
//! socket <--slices-- output <---PDUs--------- conn <--accept, respond, ...-- the daemon
//! ```
//!
//! There is one [`Connection`] per TCP connection. The caller owns the socket and the clock, and drives it like this:
//!
//! ```text
//! loop {
//!     let target = conn.read_target();              // where the next bytes go
//!     n = socket.read(target.buf, at most target.limit);
//!     conn.received(n);
//!     while let Some(event) = conn.poll(now) { ... } // None: waiting for input or for the daemon
//!     n = conn.fill_io_slices(&mut slices);
//!     conn.sent(socket.write_vectored(&slices[..n]));
//!     conn.next_timeout(), conn.handle_timeout(now)
//! }
//! ```
//!
//! A session may have several connections ([`Connection::login_join`]). They share its command window, so they must all
//! run on one thread. When [`Connection::wakes_others`] returns true, poll the session's other connections.
//!
//! Invariants:
//! - No clock, randomness, I/O or locks: the same calls produce the same bytes.
//! - CDBs, LUNs and sense data are opaque to this crate.
//! - Each task is ended exactly once, by `respond` or `abandon`; ending it twice panics.
//! - All state that a peer can grow is bounded by [`Config`] or a constant.
//! - Received data is copied only if it arrived in the same read as other bytes. Sent data is copied only if it is
//!   small.

#![forbid(unsafe_code)]

pub mod bhs;
pub mod chap;
mod config;
mod conn;
pub mod digest;
pub mod error;
mod event;
mod framer;
pub mod initiator;
mod login;
mod params;
pub mod pdu;
mod session;
pub mod text;

pub use config::{
    COMMAND_WINDOW_MAX, Config, ConfigError, DigestOffer, IMMEDIATE_WINDOW_MAX, LENGTH_MIN, MAX_CONNECTIONS,
    STAGING_BYTES_MIN,
};
pub use conn::incidents::{CommandEnd, Incident};
pub use conn::{Connection, ConnectionSeed, ReadTarget, SENSE_LEN_MAX};
pub use error::{CloseReason, LoginStatus};
pub use event::{
    AsyncEvent, Authentication, Event, LoginGrant, LoginRequest, SendTargetsRequest, SessionInfo,
    TargetRecord,
};
pub use login::keys::{KeyFacts, keys};
pub use lusd_sam::{
    Cdb, DataOut, DataOutFailure, Referenced, Response, ScsiCommand, Serial, TaskAttribute, TaskInfo,
    TaskTag, TmfFunction, TmfRequest, TmfResponse,
};
pub use params::{Params, SessionType, TaskReporting};
pub use pdu::{Isid, LogoutReason};
pub use session::SessionHandle;
