//! Sends a [`Request`] to all daemons, and finds out which commands are still running.

use std::time::Duration;

use bytes::Bytes;
use lus_map::record::record_object;
use lus_map::request::{self, Request, Response};
use lus_map::{ClientAddr, Lu, MAP_OBJECT};

use crate::error::StoreError;
use crate::objects::Acknowledge;
use crate::record::RecordStore;
use crate::store::MapStore;

/// How long a running command has to answer.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// A request that a daemon has received.
pub struct Incoming {
    /// The request.
    pub request: Request,
    pub(crate) acknowledge: Acknowledge,
}

impl Incoming {
    /// Sends the response.
    pub fn respond(self, response: &Response) {
        (self.acknowledge)(&request::encode(response));
    }
}

impl MapStore {
    /// Sends a request and returns the responses that arrive within `timeout`.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn request(&self, request: &Request, timeout: Duration) -> Result<Vec<Response>, StoreError> {
        let reply =
            self.inner.objects.notify(MAP_OBJECT, Bytes::from(request::encode(request)), timeout).await?;
        Ok(reply.acks.iter().filter_map(|raw| request::decode(raw)).collect())
    }

    /// Starts from the map that `other` has read, so that only the changes since then have to be loaded.
    #[must_use]
    pub fn seeded_from(self, other: &Self) -> Self {
        if let Some(map) = other.known() {
            self.keep(map);
        }
        self
    }
}

impl RecordStore {
    /// Those of `clients` whose commands on `lu` do not answer.
    ///
    /// A running command watches the record of its logical unit, and answers a notify with its address.
    /// `lus lu migrate` of version 0.2 answers with nothing, which counts for the client of the unit's migration.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn silent_commands(
        &self,
        lu: &Lu,
        mut clients: Vec<ClientAddr>,
    ) -> Result<Vec<ClientAddr>, StoreError> {
        if clients.is_empty() {
            return Ok(clients);
        }
        let acks = match self.objects.notify(&record_object(&lu.id), Bytes::new(), COMMAND_TIMEOUT).await {
            Ok(reply) => reply.acks,
            Err(error) if error.is_not_found() => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        let migrates =
            |client: &ClientAddr| lu.migration.as_ref().is_some_and(|migration| migration.by == *client);
        clients.retain(|client| {
            !acks.iter().any(|ack| *ack == client.as_str() || (ack.is_empty() && migrates(client)))
        });
        Ok(clients)
    }

    /// The clients of all operations on record in `lus` that do not answer.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn interrupted<'a>(
        &self,
        lus: impl Iterator<Item = &'a Lu>,
    ) -> Result<Vec<ClientAddr>, StoreError> {
        let mut asked = tokio::task::JoinSet::new();
        for lu in lus.filter(|lu| !lu.operations.is_empty()) {
            let (records, lu) = (self.clone(), lu.clone());
            let clients = lu.operations.iter().map(|running| running.by.clone()).collect();
            asked.spawn(async move { records.silent_commands(&lu, clients).await });
        }
        let silent: Result<Vec<_>, _> = asked.join_all().await.into_iter().collect();
        Ok(silent?.concat())
    }
}
