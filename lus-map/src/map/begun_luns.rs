//! The evidence that a LUN has led to a disk, which outlives the map.
//!
//! A backup lacks the newer mappings, and their hosts would write to any disk that gets such a number. So each mapping is
//! noted in the pool of its image before the map gets it, and a restore after a loss [holds](crate::Unmapped::held) each
//! number whose note is newer than the backup. The notes are not in the image, because a deleted disk leaves a device too.
//!
//! A note that is wrong, as after a change that has not committed, only makes a restore hold too much.

use std::fmt;

use uuid::Uuid;

use crate::map::LusMap;
use crate::map::ended_luns::EndNote;
use crate::model::key::LunKey;
use crate::model::lun_quarantine::{QUARANTINE_WRITER, Unmapped};
use crate::model::{LunMapping, TEXT_BYTES_MAX};
use crate::value::id::LuId;

/// The last mapping of one number to a disk of one pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginNote {
    /// The first map with the mapping.
    pub since: EndNote,
    /// The target, the number and the host.
    pub key: LunKey,
    /// The disk.
    pub lu: LuId,
    /// The disk's name at that time.
    pub name: String,
}

impl BeginNote {
    /// The object whose omap has the notes of the map in `map_pool`.
    pub fn object(map_pool: &str) -> String {
        format!("lus_mapped.{map_pool}")
    }

    /// The note for a mapping that `map` is the first to have.
    pub fn of(map: &LusMap, mapping: &LunMapping) -> Self {
        let name = map.lu_name(&mapping.lu).to_string();
        Self { since: EndNote::of(map), key: mapping.key(), lu: mapping.lu, name }
    }

    /// The note's omap key.
    pub fn omap_key(&self) -> String {
        format!("{} {} {}", self.key.target, self.key.lun, self.host())
    }

    fn host(&self) -> &str {
        self.key.host.as_ref().map_or("", |host| host.as_str())
    }

    /// Parses a note.
    pub fn parse(raw: &[u8]) -> Option<Self> {
        let mut lines = str::from_utf8(raw).ok()?.splitn(6, '\n');
        let (since, lu) = (EndNote::parse(lines.next()?.as_bytes())?, LuId(lines.next()?.parse().ok()?));
        let (target, lun) = (lines.next()?.parse().ok()?, lines.next()?.parse().ok()?);
        let host = Some(lines.next()?).filter(|host| !host.is_empty()).map(str::parse).transpose().ok()?;
        Some(Self { since, key: LunKey { target, lun, host }, lu, name: lines.next()?.to_owned() })
    }

    /// The entry that holds the number in `map`. It names no LU, so that no disk may return to the number unchecked.
    pub fn to_held(&self, map: &LusMap) -> LunMapping {
        let LunKey { target, lun, host } = self.key.clone();
        let was = self.name[..self.name.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        LunMapping {
            min_writer: QUARANTINE_WRITER,
            target,
            lun,
            host,
            lu: LuId(Uuid::nil()),
            created: map.modified(),
            read_only: false,
            group: None,
            gone: Some(Unmapped { was, since: map.epoch(), held: true }),
            scanned: None,
        }
    }

    /// The mappings of `map` that give the number to at least one of its hosts.
    pub fn overlapping<'a>(&'a self, map: &'a LusMap) -> impl Iterator<Item = &'a LunMapping> {
        map.luns_under(&self.key.target, self.key.lun, self.key.host.as_ref())
    }

    /// Whether `map` has a disk under the number for all of its hosts.
    pub fn is_covered_by(&self, map: &LusMap) -> bool {
        self.overlapping(map).any(|it| it.host.is_none() || it.host == self.key.host)
    }
}

impl fmt::Display for BeginNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { since, key: LunKey { target, lun, .. }, lu, name } = self;
        write!(f, "{since}\n{}\n{target}\n{lun}\n{}\n{name}", lu.0, self.host())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_note_survives_parsing_and_a_damaged_one_is_none() {
        for host in ["", "iqn.2026-11.com.example:host"] {
            let text = format!("17 4\n{}\niqn.2026-11.io.lus:t\n3\n{host}\nrbd/a\nb", Uuid::from_u128(9));
            assert_eq!(BeginNote::parse(text.as_bytes()).unwrap().to_string(), text);
            assert_eq!(BeginNote::parse(text.replace("\n3\n", "\nx\n").as_bytes()), None);
        }
        assert_eq!(BeginNote::parse(b""), None);
    }
}
