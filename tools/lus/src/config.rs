//! The commands that handle the whole configuration: backup and restore, export and apply, and import.

mod executor;
pub(crate) mod import;
mod login_reports;
pub(crate) mod map;
mod progress;
pub(crate) mod spec;
