//! How a command that creates something treats an object that exists already.
//!
//! Invariant: a command that is asked for a new disk, clone or snapshot does not succeed with older data, unless it has
//! `--if-not-exists`.

use clap::Args;
use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;

/// The JSON field that is true if the command has found its object instead of creating it.
pub(crate) const EXISTED: &str = "existed";

/// The reply of a command that creates something.
pub(crate) fn creation(existed: bool, message: impl Into<String>) -> Reply {
    Reply::data("", json!({EXISTED: existed})).note(message)
}

fn has_existed(reply: &Reply) -> bool {
    reply.json()[EXISTED] == Value::Bool(true)
}

/// The flag of the commands that create no data, and can be repeated.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct FailIfExists {
    /// Fail with EEXIST whenever it exists already
    #[arg(long)]
    fail_if_exists: bool,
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
        if has_existed(&reply) {
            self.refuse(reply.joined_notes())?;
        }
        Ok(reply)
    }
}

/// The flags of the commands that are asked for new data.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct IfExists {
    #[command(flatten)]
    strict: FailIfExists,
    /// Succeed if it exists already, although its data is older than this command
    #[arg(long, conflicts_with = "fail_if_exists")]
    if_not_exists: bool,
}

impl IfExists {
    /// Decides about an object that exists. `is_like_new` tells whether it has the data that a new one would have.
    ///
    /// # Errors
    /// EEXIST with the message `found`.
    pub(crate) async fn accept(
        self,
        found: &str,
        is_like_new: impl Future<Output = Result<bool>>,
    ) -> Result<()> {
        self.strict.refuse(found)?;
        if self.if_not_exists || is_like_new.await? {
            return Ok(());
        }
        let advice = "its data is older than this command. Choose another name, or accept that data with --if-not-exists";
        Err(Failure::new(Errno::EEXIST, format!("{found}; {advice}")))
    }

    /// Like [`accept`](Self::accept), for the reply of a [`creation`] that has changed nothing if its object existed.
    ///
    /// # Errors
    /// EEXIST.
    pub(crate) async fn check(
        self,
        reply: Reply,
        is_like_new: impl Future<Output = Result<bool>>,
    ) -> Result<Reply> {
        if has_existed(&reply) {
            self.accept(&reply.joined_notes(), is_like_new).await?;
        }
        Ok(reply)
    }
}
