//! Liveness probe by a notify on the map object. Each daemon replies immediately, without reading the map.
//!
//! Older daemons treat the probe as a map update and reply with an epoch.

use std::collections::BTreeMap;
use std::str;

use bytes::Bytes;
use lus_map::liveness::limits::PROBE_TIMEOUT;
use lus_map::{Epoch, InstanceKey, MAP_OBJECT, NotifyProbe};

use crate::error::StoreError;
use crate::store::MapStore;

/// Notify payload of the probe that asks which daemons are alive. Cannot be mistaken for an epoch number, which is the
/// payload of a map update notify.
const PROBE_PAYLOAD: &[u8] = b"who";

/// Returns true if a notify payload is the liveness probe.
pub(crate) fn is_probe(payload: &[u8]) -> bool {
    payload == PROBE_PAYLOAD
}

/// Builds a watcher's reply to the liveness probe: the daemon's ID and the map epoch at which it registered, or an
/// empty string if the watcher is not a daemon.
pub(crate) fn encode_reply(name: Option<&InstanceKey>) -> String {
    name.map(|key| format!("{} {}", key.id, key.up_from)).unwrap_or_default()
}

pub(crate) fn decode_reply(answer: &[u8]) -> Option<InstanceKey> {
    let (id, up_from) = str::from_utf8(answer).ok()?.split_once(' ')?;
    Some(InstanceKey { id: id.parse().ok()?, up_from: Epoch(up_from.parse().ok()?) })
}

impl MapStore {
    /// Probes the map's watchers and returns the daemon instances that replied. Takes [`PROBE_TIMEOUT`] if any watcher
    /// does not reply.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn probe_daemons(&self) -> Result<NotifyProbe, StoreError> {
        let payload = Bytes::from_static(PROBE_PAYLOAD);
        let reply = self.inner.objects.notify(MAP_OBJECT, payload, PROBE_TIMEOUT).await?;
        let mut roll = NotifyProbe::default();
        for answer in reply.acks.iter().filter(|answer| !answer.is_empty()) {
            match decode_reply(answer) {
                Some(instance) => drop(roll.present.insert(instance)),
                None => roll.unidentified += 1,
            }
        }
        Ok(roll)
    }

    /// Returns the daemons that reply to a probe, by the global ID of their RADOS client.
    pub(crate) async fn daemons_by_client(&self) -> Result<BTreeMap<u64, InstanceKey>, StoreError> {
        let payload = Bytes::from_static(PROBE_PAYLOAD);
        let reply = self.inner.objects.notify(MAP_OBJECT, payload, PROBE_TIMEOUT).await?;
        let answers = reply.clients.into_iter().zip(reply.acks);
        Ok(answers.filter_map(|(client, answer)| Some((client, decode_reply(&answer)?))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_reply_round_trips_the_daemon_id_and_start_epoch_and_rejects_other_text() {
        let key = InstanceKey { id: "a.b".parse().unwrap(), up_from: Epoch(17) };
        assert_eq!(decode_reply(encode_reply(Some(&key)).as_bytes()), Some(key));
        assert_eq!(encode_reply(None), "");
        for other in [&b"17"[..], b"a", b"a x", b" 17", b"\xff 1", b"a 1 2"] {
            assert_eq!(decode_reply(other), None, "{other:?}");
        }
    }
}
