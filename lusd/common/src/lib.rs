//! The clock, the health checks, the backoff, the crash context, the awaitable value and the peer socket that all layers of `lusd` use.
#![forbid(unsafe_code)]

pub mod backoff;
pub mod blocking;
pub mod clock;
pub mod crash_context;
pub mod health;
pub mod log;
pub mod observed;
pub mod peer_socket;
