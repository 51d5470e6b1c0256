//! The commands that decide which hosts may log in, and which LUs they see.

pub(crate) mod allow;
pub(crate) mod auth;
pub(crate) mod host;
pub(crate) mod impact;
pub(crate) mod lun;
pub(crate) mod restriction;
pub(crate) mod target;
pub(crate) mod tls;
pub(crate) mod withdrawn;
