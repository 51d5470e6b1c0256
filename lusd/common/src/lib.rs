//! The clock, the health checks, the backoff, the crash context and the awaitable value that all layers of `lusd` use.
#![forbid(unsafe_code)]

pub mod backoff;
pub mod blocking;
pub mod clock;
pub mod crash_context;
pub mod health;
pub mod log;
pub mod observed;
