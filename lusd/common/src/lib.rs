//! The clock, the health checks, the backoff and the awaitable value that all layers of `lusd` use.
#![forbid(unsafe_code)]

pub mod backoff;
pub mod blocking;
pub mod clock;
pub mod health;
pub mod observed;
