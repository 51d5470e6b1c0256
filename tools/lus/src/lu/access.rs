//! `lus lu access`: sets an LU read-only or read-write.

use clap::ValueEnum;
use lus_map::{LuName, change};

use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cluster::session::Session;

/// The access mode of an LU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Access {
    /// Allow reads only
    ReadOnly,
    /// Allow reads and writes
    ReadWrite,
}

/// Sets an LU read-only or read-write.
///
/// # Errors
/// ENOENT.
pub(super) async fn set(session: &Session, name: &LuName, access: Access) -> Result<Reply> {
    let read_only = access == Access::ReadOnly;
    let changed =
        session.change(|map, origin| change::lu::set_read_only(map, origin, name, read_only)).await?;
    Ok(changed.into_reply())
}
