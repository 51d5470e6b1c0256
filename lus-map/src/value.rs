//! Validated values and their parsers: names, identifiers, networks, sizes and timestamps. `advice` quotes them for
//! the shell.

pub mod advice;
mod default_wwn;
pub(crate) mod designators;
pub(crate) mod id;
pub(crate) mod interval;
pub(crate) mod location;
pub(crate) mod network;
pub mod size;
pub(crate) mod time;
pub(crate) mod version;
pub(crate) mod visible;
