//! The commands that handle the whole configuration: backup and restore, export and apply, and import.

pub(crate) mod import;
pub(crate) mod map;
pub(crate) mod spec;
