//! Access to the cluster for all commands: the connection, RBD images, and the state of LUs and daemons.

pub(crate) mod begun_luns;
pub(crate) mod caps;
pub(crate) mod commit;
pub(crate) mod daemon_reports;
pub(crate) mod daemons;
pub(crate) mod ended_luns;
pub(crate) mod facts;
pub(crate) mod image;
pub(crate) mod mirror;
pub(crate) mod pool_timeout;
pub(crate) mod protection;
pub(crate) mod revocations;
pub(crate) mod session;
pub(crate) mod state;
pub(crate) mod stored_chap;
pub(crate) mod survey;
pub(crate) mod unconfirmed;
