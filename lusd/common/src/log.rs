//! Marks the log events that a host can repeat without a limit.

/// The name of such an event, as in `warn!(name: REPEATING, ...)`. The daemon logs the first one, and then counts
/// those with the same text and peer address for a minute.
pub const REPEATING: &str = "repeating";
