//! The commands that deploy and manage daemons and their portals.

pub(crate) mod daemon;
pub(crate) mod flag;
pub(crate) mod init;
pub(crate) mod location;
pub(crate) mod orch;
pub(crate) mod portal;
mod thread_option;
pub(crate) mod upgrade;
