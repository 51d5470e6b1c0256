//! The stored form of the remembered rules.

use prost::Message;

use super::{REMEMBERED_BYTES_MAX, REMEMBERED_MAX, REMEMBERED_OBJECT, Remembered, Removal};
use crate::access::{Disk, Entry, Rules};
use crate::map::wire::{Corrupt, bounded, encode_limits, limits, message, name, networks, pb, texts, uuid};
use crate::model::{ALLOWED_MAX, BASE_WRITER, NETWORKS_MAX, WRITER};
use crate::value::id::{Iqn, LuId};
use crate::value::time::Timestamp;

/// Bytes for an entry's tag and length, and for its share of the object's other fields.
const FRAME_BYTES: usize = 8;

impl Remembered {
    /// Serializes the entries. The store keeps the version.
    pub fn encode(&self) -> Vec<u8> {
        let removals = self.iter().map(|(entry, removal)| encode(entry, removal)).collect();
        pb::Remembered { min_writer: BASE_WRITER, removals }.encode_to_vec()
    }

    /// Decodes stored entries.
    ///
    /// # Errors
    /// [`Corrupt`], also if only a newer version of LUS understands all of them.
    pub fn decode(version: u64, raw: &[u8]) -> Result<Self, Corrupt> {
        let decoded = || {
            bounded("bytes", raw.len(), REMEMBERED_BYTES_MAX)?;
            let stored: pb::Remembered = message(raw)?;
            bounded("entries", stored.removals.len(), REMEMBERED_MAX)?;
            if stored.min_writer > WRITER {
                return Err("it needs a newer version of LUS".to_owned());
            }
            let entries = stored.removals.into_iter().map(decode).collect::<Result<_, _>>()?;
            let mut all = Self { version, entries };
            // Versions up to 1.0.0-rc.1 also stored entries without restrictions.
            all.entries.retain(|_, removal| !removal.rules.is_empty());
            Ok(all)
        };
        decoded().map_err(|why| Corrupt::Undecodable { key: REMEMBERED_OBJECT.to_owned(), why })
    }
}

pub(super) fn bytes_of(entry: &Entry, removal: &Removal) -> usize {
    encode(entry, removal).encoded_len() + FRAME_BYTES
}

fn encode(entry: &Entry, removal: &Removal) -> pb::Removal {
    let Rules { host_list: _, sources, portals, tls, key, limits, read_only, register_by_name } =
        &removal.rules;
    let text = |name: Option<&Iqn>| name.map(Iqn::to_string).unwrap_or_default();
    pb::Removal {
        target: text(entry.target()),
        initiator: text(entry.host()),
        disk: entry.disk().map(|it| pb::removal::Disk {
            id: it.id.0.as_bytes().to_vec(),
            storage: it.storage.clone(),
            name: it.name.clone(),
        }),
        when_us: removal.when.0,
        version: removal.version,
        allow: texts(sources),
        portals: texts(portals),
        tls: *tls,
        key: *key,
        limits: encode_limits(*limits),
        read_only: *read_only,
        register_by_name: *register_by_name,
    }
}

fn decode(stored: pb::Removal) -> Result<(Entry, Removal), String> {
    let iqn = |text: &str| (!text.is_empty()).then(|| name::<Iqn>(text)).transpose();
    let disk = stored
        .disk
        .map(|it| uuid(&it.id).map(|id| Disk { id: LuId(id), storage: it.storage, name: it.name }));
    let entry = match (iqn(&stored.target)?, iqn(&stored.initiator)?, disk.transpose()?) {
        (Some(target), None, None) => Entry::Target(target),
        (Some(target), Some(host), None) => Entry::Host(target, host),
        (Some(target), host, Some(disk)) => Entry::Mapping(target, host, disk),
        (None, None, Some(disk)) => Entry::Disk(disk),
        (None, ..) => return Err("an entry lacks its target".to_owned()),
    };
    let rules = Rules {
        host_list: false,
        sources: networks(&stored.allow, ALLOWED_MAX)?,
        portals: networks(&stored.portals, NETWORKS_MAX)?,
        tls: stored.tls,
        key: stored.key,
        limits: limits(stored.limits),
        read_only: stored.read_only,
        register_by_name: stored.register_by_name,
    };
    Ok((entry, Removal { rules, when: Timestamp(stored.when_us), version: stored.version }))
}
