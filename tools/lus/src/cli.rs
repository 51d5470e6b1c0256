//! The parts that all commands share: options, input files, output and errors.

pub(crate) mod confirm;
pub(crate) mod container;
pub(crate) mod error;
pub(crate) mod existing;
pub(crate) mod if_exists;
pub(crate) mod limits;
pub(crate) mod options;
pub(crate) mod output;
pub(crate) mod redact;
pub(crate) mod replace;
pub(crate) mod several;
pub(crate) mod signal;
pub(crate) mod size;
pub(crate) mod spelling;
pub(crate) mod table;
pub(crate) mod terminal;
pub(crate) mod text;
pub(crate) mod timeout;
pub(crate) mod usage;
