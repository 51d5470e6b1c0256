//! The `--fail-if-exists` flag of the commands that create a disk, a snapshot or a target.
//!
//! Repeating a creation succeeds, but the object that it finds may have other data or hosts than a new one would.

use clap::Args;
use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;

/// The JSON field that is true if the command has found its object instead of creating it.
pub(crate) const EXISTED: &str = "existed";

/// The `--fail-if-exists` flag.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct FailIfExists {
    /// Fail with EEXIST if it exists already, instead of succeeding without creating anything
    #[arg(long)]
    fail_if_exists: bool,
}

/// The reply of a command that creates something.
pub(crate) fn creation(existed: bool, message: impl Into<String>) -> Reply {
    Reply::data("", json!({EXISTED: existed})).note(message)
}

impl FailIfExists {
    /// Applies the flag to an object that exists, before the command changes anything because of it.
    ///
    /// # Errors
    /// EEXIST with the message `found`, if the flag is given.
    pub(crate) fn refuse(self, found: impl Into<String>) -> Result<()> {
        if self.fail_if_exists { Err(Failure::new(Errno::EEXIST, found)) } else { Ok(()) }
    }

    /// Applies the flag to the reply of a [`creation`] that has changed nothing if its object existed.
    ///
    /// # Errors
    /// EEXIST.
    pub(crate) fn check(self, reply: Reply) -> Result<Reply> {
        if reply.json()[EXISTED] != Value::Bool(true) {
            return Ok(reply);
        }
        self.refuse(reply.joined_notes())?;
        Ok(reply.note("warning: its data is older than this command; a script that needs a new one passes --fail-if-exists"))
    }
}
