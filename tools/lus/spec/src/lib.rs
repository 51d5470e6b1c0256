//! The configuration of LUS as a file, the *spec* (doc/spec.md). This crate does no I/O.
//!
//! ```text
//!   text ──yaml──► tree ──parse──► Spec ──plan──► steps ──check──► batches, one map commit each
//!   map ──export──► JSON value ──to_file──► text
//! ```
//!
//! Invariants:
//! - Every step is a request of `lus_map::change`, so a spec is subject to the rules of the ordinary commands.
//! - Between two batches, a target admits no more than it did before the apply, or no more than it will afterwards.
//! - No secret appears in an export or in an error.
#![forbid(unsafe_code)]

mod batch;
mod counts;
mod emit;
mod events;
mod export;
mod fields;
mod frame;
mod in_use;
mod keys;
pub mod model;
mod parse;
pub mod plan;
mod schema;
mod step;
#[cfg(test)]
mod tests;
mod typo;
mod yaml;

use lus_map::{LuId, Refusal, Wwn};

pub use batch::{Batch, check, check_as_reported};
pub use emit::to_yaml;
pub use export::{ImageFacts, exact_size, export};
pub use frame::{END as END_LINE, to_file};
pub use in_use::{lost_at_end, removals_in_use};
pub use parse::parse;
pub use schema::schema;
pub use step::{Action, Audience, Difference, Op, Step};
pub use typo::Spellings;
pub use yaml::FILE_BYTES_MAX;

/// A line of the spec, counted from 1. Removals by `--prune` have line 0.
pub type Line = usize;

/// Why a spec cannot be read or applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The line that caused the error.
    pub line: Line,
    /// The problem.
    pub cause: Cause,
}

/// The problem in an [`Error`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// The spec is malformed, or contradicts itself or the cluster.
    Invalid(String),
    /// The map rejects a change.
    Refused(Box<Refusal>),
}

impl Error {
    /// Creates a [`Cause::Invalid`].
    pub fn invalid(line: Line, message: impl Into<String>) -> Self {
        Self { line, cause: Cause::Invalid(message.into()) }
    }

    pub(crate) fn refused(line: Line, refusal: Refusal) -> Self {
        Self { line, cause: Cause::Refused(Box::new(refusal)) }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.cause {
            Cause::Invalid(message) => write!(f, "line {}: {message}", self.line),
            Cause::Refused(refusal) => write!(f, "line {}: {refusal}", self.line),
        }
    }
}

/// The result of reading or planning a spec.
pub type Result<T> = std::result::Result<T, Error>;

/// The WWN that hosts see: `given`, or the one derived from the LU's id.
pub(crate) fn wwn_of(id: &LuId, given: Option<&Wwn>) -> String {
    given.map_or_else(|| lusd_scsi::Naa::from_id(*id.0.as_bytes()).to_string(), ToString::to_string)
}

/// Whether `subject` is the REST API's placeholder. `lus` manages its secret, which is therefore no part of a spec.
pub(crate) fn is_placeholder(subject: &lus_map::Subject) -> bool {
    matches!(subject, lus_map::Subject::Host(_, host) if host.as_str() == lus_map::PLACEHOLDER_IQN)
}
