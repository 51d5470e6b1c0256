//! I/O statistics: counters for each connection and LUN, their totals, and the slowest commands.

pub mod errors;
pub mod io;
pub mod op_tracker;
pub mod registry;
pub mod scratch;
pub mod unfinished;
