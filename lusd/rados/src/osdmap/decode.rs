//! The binary form of a full map, and the parts that it shares with an increment.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{MAX_OSDS, MAX_OSDS_PER_PG, Osd, OsdMap, PgTable, Pool, relevant_flags};
use crate::address::{AddressType, EntityAddress};
use crate::crush::{CrushMap, OsdList};
use crate::encoding::{DecodeError, Decoder};
use crate::pg::{OsdId, PgId};

/// The version of the envelope around full maps and increments.
const ENVELOPE_VERSION: u8 = 8;
/// The version of a full map's client part in Ceph 16 and 17.
const OLDEST_VERSION: u8 = 9;
/// Ceph 18 added `pg-upmap-primary`.
const UPMAP_PRIMARY_VERSION: u8 = 10;

pub(super) const TIMESTAMP_LEN: usize = 8;

impl OsdMap {
    /// Decodes a full map and verifies its CRC.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (version, mut input) = client_part(bytes, "OSD map", OLDEST_VERSION..=UPMAP_PRIMARY_VERSION)?;
        let input = &mut input;
        let (fsid, epoch) = (input.array()?, input.u32()?);
        input.take(2 * TIMESTAMP_LEN)?;
        let pools = Arc::new(input.list(Pool::decode_entry)?);
        skip_pool_names(input)?;
        let (_highest_pool_id, flags) = (input.i32()?, relevant_flags(input.u32()?));
        let mut osds = osds(input)?;
        let pg_temp = pg_table(input, osd_list)?;
        let primary_temp = pg_table(input, |input| match input.i32()? {
            osd @ 0.. => Ok(osd),
            _ => Err(DecodeError::Invalid("primary_temp")),
        })?;
        // The list of affinities is empty until one is set.
        if input.clone().u32()? == 0 {
            input.u32()?;
        } else {
            column(input, &mut osds, |input, osd| input.u32().map(|value| osd.primary_affinity = value))?;
        }
        let crush = Arc::new(CrushMap::decode(input.bytes()?)?);
        skip_erasure_code_profiles(input)?;
        let (upmap, upmap_items) = (pg_table(input, osd_list)?, pg_table(input, osd_pairs)?);
        let _crush_version = input.u32()?;
        skip_snapshots_and_timestamps(input)?;
        let upmap_primary = if version >= UPMAP_PRIMARY_VERSION {
            pg_table(input, Decoder::i32)?
        } else {
            PgTable::default()
        };
        expect_end(input)?;
        let osds = Arc::new(osds);
        Ok(Self {
            fsid,
            epoch,
            flags,
            osds,
            pools,
            crush,
            pg_temp,
            primary_temp,
            upmap,
            upmap_items,
            upmap_primary,
        })
    }
}

/// Verifies the envelope of a full map or increment, and returns the version and body of the part for clients.
pub(super) fn client_part<'a>(
    bytes: &'a [u8],
    name: &'static str,
    versions: RangeInclusive<u8>,
) -> Result<(u8, Decoder<'a>), DecodeError> {
    let mut input = Decoder::new(bytes);
    let (version, mut envelope) = input.versioned(name, ENVELOPE_VERSION)?;
    if version != ENVELOPE_VERSION {
        return Err(DecodeError::Version { name, version });
    }
    expect_end(&input)?;
    let (version, client_part) = envelope.versioned(name, *versions.end())?;
    envelope.versioned("part for OSDs", u8::MAX)?;

    // The CRC covers all bytes but its own. Ceph omits the final inversion of CRC-32C.
    let before = &bytes[..bytes.len() - envelope.remaining().len()];
    if envelope.u32()? != !crc32c::crc32c_append(crc32c::crc32c(before), envelope.remaining()) {
        return Err(DecodeError::Invalid("OSD map CRC"));
    }
    // A newer version could be decoded, but its additional fields might change placement, as each kind of upmap did.
    if versions.contains(&version) {
        Ok((version, client_part))
    } else {
        Err(DecodeError::Version { name, version })
    }
}

pub(super) fn expect_end(input: &Decoder<'_>) -> Result<(), DecodeError> {
    if input.remaining().is_empty() { Ok(()) } else { Err(DecodeError::Invalid("data after the OSD map")) }
}

pub(super) fn check_osd_count(count: u32) -> Result<usize, DecodeError> {
    Some(count as usize).filter(|&count| count <= MAX_OSDS).ok_or(DecodeError::Invalid("number of OSDs"))
}

fn osds(input: &mut Decoder<'_>) -> Result<Vec<Osd>, DecodeError> {
    let mut osds = vec![Osd::ABSENT; check_osd_count(input.u32()?)?];
    column(input, &mut osds, |input, osd| {
        let state = input.u32()?;
        (osd.exists, osd.up) = (state & Osd::STATE_EXISTS != 0, state & Osd::STATE_UP != 0);
        Ok(())
    })?;
    column(input, &mut osds, |input, osd| input.u32().map(|value| osd.reweight = value))?;
    column(input, &mut osds, |input, osd| msgr2_address(input).map(|value| osd.address = value))?;
    Ok(osds)
}

/// Reads a list that has one entry for each OSD.
fn column(
    input: &mut Decoder<'_>,
    osds: &mut [Osd],
    mut entry: impl FnMut(&mut Decoder<'_>, &mut Osd) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    if input.count()? != osds.len() {
        return Err(DecodeError::Invalid("length of a list of OSDs"));
    }
    osds.iter_mut().try_for_each(|osd| entry(input, osd))
}

pub(super) fn msgr2_address(input: &mut Decoder<'_>) -> Result<Option<EntityAddress>, DecodeError> {
    let mut addresses = EntityAddress::decode_vector(input)?.into_iter();
    Ok(addresses.find(|address| address.kind == AddressType::MSGR2 && address.socket.is_some()))
}

fn pg_table<'a, T>(
    input: &mut Decoder<'a>,
    value: impl Fn(&mut Decoder<'a>) -> Result<T, DecodeError>,
) -> Result<PgTable<T>, DecodeError> {
    input.list(|input| Ok((PgId::decode(input)?, value(input)?))).map(Arc::new)
}

fn check_pg_list_len(input: &Decoder<'_>) -> Result<(), DecodeError> {
    if input.clone().count()? <= MAX_OSDS_PER_PG {
        Ok(())
    } else {
        Err(DecodeError::Invalid("number of OSDs of a PG"))
    }
}

pub(super) fn osd_list(input: &mut Decoder<'_>) -> Result<OsdList, DecodeError> {
    check_pg_list_len(input)?;
    input.list(Decoder::i32)
}

pub(super) fn osd_pairs(input: &mut Decoder<'_>) -> Result<Vec<(OsdId, OsdId)>, DecodeError> {
    check_pg_list_len(input)?;
    input.list(|input| Ok((input.i32()?, input.i32()?)))
}

/// Calls `item` for each entry of a list, and discards the results.
pub(crate) fn skip_list<'a, T>(
    input: &mut Decoder<'a>,
    mut item: impl FnMut(&mut Decoder<'a>) -> Result<T, DecodeError>,
) -> Result<(), DecodeError> {
    input.list(|input| item(input).map(drop))
}

pub(super) fn skip_pool_names(input: &mut Decoder<'_>) -> Result<(), DecodeError> {
    skip_list(input, |input| input.i64().and_then(|_| input.bytes()))
}

pub(super) fn skip_erasure_code_profiles(input: &mut Decoder<'_>) -> Result<(), DecodeError> {
    skip_list(input, |profile| {
        profile.bytes()?;
        skip_list(profile, |setting| setting.bytes().and_then(|_| setting.bytes()))
    })
}

/// Skips the newly removed and newly purged snapshots of each pool, and the times of the last up and in changes.
pub(super) fn skip_snapshots_and_timestamps(input: &mut Decoder<'_>) -> Result<(), DecodeError> {
    for _snapshots in ["removed", "purged"] {
        skip_list(input, |pool| pool.i64().and_then(|_| skip_list(pool, Decoder::array::<16>)))?;
    }
    input.take(2 * TIMESTAMP_LEN).map(drop)
}
