//! The parts that the TCP front ends share: listeners, streams, TLS, and the handling of failed logins.
#![forbid(unsafe_code)]

pub mod failure_limiter;
pub mod listener;
pub mod login_failures;
pub mod round;
pub mod sealed;
pub mod send_limit;
pub mod silence;
pub mod stream;
pub mod tcp_info;
pub mod tls;
