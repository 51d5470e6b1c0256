//! Increments, which turn one epoch of the map into the next.

use std::sync::Arc;

use super::decode::{
    TIMESTAMP_LEN, check_osd_count, client_part, expect_end, msgr2_address, osd_list, osd_pairs,
    skip_erasure_code_profiles, skip_list, skip_pool_names, skip_snapshots_and_timestamps,
};
use super::{Osd, OsdMap, PgTable, Pool, relevant_flags};
use crate::crush::CrushMap;
use crate::encoding::{DecodeError, Decoder};
use crate::pg::{OsdId, PgId};

/// The version of an increment's client part in Ceph 16 and 17.
const OLDEST_VERSION: u8 = 8;
/// Ceph 18 added `pg-upmap-primary`.
const UPMAP_PRIMARY_VERSION: u8 = 9;

impl OsdMap {
    /// Returns the next epoch of the map. Fails if the increment is damaged, or belongs to another cluster or epoch.
    pub fn apply(&self, increment: &[u8]) -> Result<Self, DecodeError> {
        let (version, mut input) =
            client_part(increment, "OSD map increment", OLDEST_VERSION..=UPMAP_PRIMARY_VERSION)?;
        let input = &mut input;
        let (fsid, epoch) = (input.array()?, input.u32()?);
        self.check_successor(fsid, epoch)?;
        input.take(TIMESTAMP_LEN)?;
        let (_highest_pool_id, flags, full_map, crush) =
            (input.i64()?, input.i32()?, input.bytes()?, input.bytes()?);
        if !full_map.is_empty() {
            let next = Self::decode(full_map)?;
            self.check_successor(next.fsid, next.epoch)?;
            return Ok(next);
        }

        let mut next = Self { epoch, ..self.clone() };
        // A negative number stands for "unchanged".
        if let Ok(flags) = u32::try_from(flags) {
            next.flags = relevant_flags(flags);
        }
        if !crush.is_empty() {
            next.crush = Arc::new(CrushMap::decode(crush)?);
        }
        if let Ok(count) = u32::try_from(input.i32()?) {
            Arc::make_mut(&mut next.osds).resize(check_osd_count(count)?, Osd::ABSENT);
        }
        next.change_pools(input)?;

        let booted = osd_changes(input, msgr2_address)?;
        let (toggled, reweighted) = (osd_changes(input, Decoder::u32)?, osd_changes(input, Decoder::u32)?);
        change(&mut next.pg_temp, input, |input| Ok(Some(osd_list(input)?).filter(|osds| !osds.is_empty())))?;
        change(&mut next.primary_temp, input, |input| match input.i32()? {
            -1 => Ok(None),
            osd @ 0.. => Ok(Some(osd)),
            _ => Err(DecodeError::Invalid("primary_temp")),
        })?;
        let affinities = osd_changes(input, Decoder::u32)?;
        // One increment can change an OSD in several ways. They take effect in this order, not in the encoded one.
        next.change_osds(reweighted, |osd, reweight| {
            osd.reweight = reweight;
            osd.exists |= reweight != 0;
        })?;
        next.change_osds(affinities, |osd, affinity| osd.primary_affinity = affinity)?;
        next.change_osds(toggled, Osd::toggle)?;
        next.change_osds(booted, |osd, address| (osd.exists, osd.up, osd.address) = (true, true, address))?;

        skip_erasure_code_profiles(input)?;
        skip_list(input, Decoder::bytes)?; // The names of removed profiles.
        insert_and_remove(&mut next.upmap, input, osd_list)?;
        insert_and_remove(&mut next.upmap_items, input, osd_pairs)?;
        skip_snapshots_and_timestamps(input)?;
        if version >= UPMAP_PRIMARY_VERSION {
            insert_and_remove(&mut next.upmap_primary, input, Decoder::i32)?;
        }
        expect_end(input)?;
        Ok(next)
    }

    fn check_successor(&self, fsid: [u8; 16], epoch: u32) -> Result<(), DecodeError> {
        if fsid != self.fsid {
            Err(DecodeError::Invalid("cluster ID of an OSD map increment"))
        } else if Some(epoch) != self.epoch.checked_add(1) {
            Err(DecodeError::Invalid("epoch of an OSD map increment"))
        } else {
            Ok(())
        }
    }

    fn change_pools(&mut self, input: &mut Decoder<'_>) -> Result<(), DecodeError> {
        for _ in 0..input.count()? {
            let (id, pool) = Pool::decode_entry(input)?;
            Arc::make_mut(&mut self.pools).insert(id, pool);
        }
        skip_pool_names(input)?;
        for _ in 0..input.count()? {
            Arc::make_mut(&mut self.pools).remove(&input.i64()?);
        }
        Ok(())
    }

    fn change_osds<T>(
        &mut self,
        changes: Vec<(OsdId, T)>,
        change: impl Fn(&mut Osd, T),
    ) -> Result<(), DecodeError> {
        for (id, value) in changes {
            let osd = usize::try_from(id).ok().and_then(|index| Arc::make_mut(&mut self.osds).get_mut(index));
            change(osd.ok_or(DecodeError::Invalid("OSD ID in an OSD map increment"))?, value);
        }
        Ok(())
    }
}

impl Osd {
    /// Inverts the given state bits. The value 0 is an old way to name the up bit.
    fn toggle(&mut self, bits: u32) {
        let (exists, up) = (bits & Self::STATE_EXISTS != 0, bits == 0 || bits & Self::STATE_UP != 0);
        if exists && self.exists {
            // Removing an OSD resets everything but its reweight value.
            *self = Self { reweight: self.reweight, ..Self::ABSENT };
        } else {
            self.exists ^= exists;
            self.up ^= up;
        }
    }
}

fn osd_changes<'a, T>(
    input: &mut Decoder<'a>,
    value: impl Fn(&mut Decoder<'a>) -> Result<T, DecodeError>,
) -> Result<Vec<(OsdId, T)>, DecodeError> {
    input.list(|input| Ok((input.i32()?, value(input)?)))
}

/// Applies a list of PGs with their new values, where `None` removes the entry. An unchanged table is not copied.
fn change<'a, T: Clone>(
    table: &mut PgTable<T>,
    input: &mut Decoder<'a>,
    value: impl Fn(&mut Decoder<'a>) -> Result<Option<T>, DecodeError>,
) -> Result<(), DecodeError> {
    for _ in 0..input.count()? {
        let pg = PgId::decode(input)?;
        match value(input)? {
            Some(value) => Arc::make_mut(table).insert(pg, value),
            None => Arc::make_mut(table).remove(&pg),
        };
    }
    Ok(())
}

/// Applies a list of new entries, and then a list of PGs whose entries are removed.
fn insert_and_remove<'a, T: Clone>(
    table: &mut PgTable<T>,
    input: &mut Decoder<'a>,
    value: impl Fn(&mut Decoder<'a>) -> Result<T, DecodeError>,
) -> Result<(), DecodeError> {
    change(table, input, |input| value(input).map(Some))?;
    change(table, input, |_| Ok(None))
}
