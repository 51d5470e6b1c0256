//! The daemons that have not confirmed the end of access that a command or an API request has ordered.
//!
//! [`Session`](super::session::Session) asks the daemons after each change of the map that ends access, and after each
//! change of the secrets. The caller of the command makes it fail, so no command handles confirmations itself.

use std::collections::BTreeSet;

use lus_map::{DaemonId, LusMap};

use crate::cli::output::first_few;

/// The environment variable with which a command with several names tells a later line that an earlier one has waited in vain.
pub(crate) const HAS_WAITED: &str = "LUS_HAS_WAITED";

/// The results of a session's requests for confirmation.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    /// The daemons that have missed any change of the map. `None` until they were asked.
    map: Option<BTreeSet<DaemonId>>,
    /// The daemons that have missed the last change of the secrets, which includes the earlier ones.
    secrets: Option<BTreeSet<DaemonId>>,
}

impl Unconfirmed {
    pub(super) fn record_map(&mut self, daemons: BTreeSet<DaemonId>) {
        self.map.get_or_insert_default().extend(daemons);
    }

    pub(super) fn record_secrets(&mut self, daemons: BTreeSet<DaemonId>) {
        self.secrets = Some(daemons);
    }

    pub(super) fn has_asked(&self) -> bool {
        self.map.is_some() || self.secrets.is_some()
    }

    /// The daemons of `map` that are asked, but not waited for.
    pub(super) fn given_up(&self, map: &LusMap) -> BTreeSet<DaemonId> {
        match std::env::var_os(HAS_WAITED) {
            Some(_) => map.daemons().map(|daemon| daemon.id.clone()).collect(),
            None => self.daemons(),
        }
    }

    fn daemons(&self) -> BTreeSet<DaemonId> {
        self.map.iter().chain(&self.secrets).flatten().cloned().collect()
    }

    pub(super) fn warning(&self) -> Option<String> {
        let daemons = self.daemons();
        (!daemons.is_empty()).then(|| {
            let names = first_few(daemons.iter().map(|id| format!("lus.{id}")));
            format!("{names} did not acknowledge it yet, so hosts may still have their previous access")
        })
    }
}
