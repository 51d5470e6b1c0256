//! Reads the login records, which show the hosts that are logged in to each daemon.

use lus_map::sessions::LiveSessions;
use lus_map::{Iqn, Logins};
use lus_map_store::LoginStore;

use super::{Session, waiting};
use crate::cli::error::Result;

impl Session {
    /// Reads the login records of `targets`, which show which hosts are logged in to which daemons. Those hosts may
    /// still have devices for LUNs that were unmapped.
    ///
    /// # Errors
    /// The login records cannot be read.
    pub(crate) async fn logins(&self, targets: &[Iqn]) -> Result<Logins> {
        Ok(waiting("the login records", self.login_store().read(targets)).await?)
    }

    /// Reads the sessions that are open now.
    ///
    /// # Errors
    /// The login records cannot be read.
    pub(crate) async fn live_sessions(&self) -> Result<LiveSessions> {
        Ok(waiting("the login records", self.login_store().read_live()).await?)
    }

    /// Like [`logins`](Self::logins), but includes the open sessions.
    ///
    /// # Errors
    /// The login records cannot be read.
    pub(crate) async fn logins_and_sessions(&self, targets: &[Iqn]) -> Result<Logins> {
        Ok(waiting("the login records", self.login_store().read_with_sessions(targets)).await?)
    }

    /// Like [`logins_and_sessions`](Self::logins_and_sessions), but also includes hosts that have logged out.
    ///
    /// # Errors
    /// The login records cannot be read.
    pub(crate) async fn logins_and_logouts(&self, targets: &[Iqn]) -> Result<Logins> {
        Ok(waiting("the login records", self.login_store().read_with_logouts(targets)).await?)
    }

    /// Access to the stored logins, which show which hosts are logged in to which daemons.
    pub(crate) fn login_store(&self) -> LoginStore {
        LoginStore::new(self.store.objects())
    }
}
