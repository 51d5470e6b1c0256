//! Pools (Ceph's `pg_pool_t`), and the step from an object's name to its PG.

use std::ops::RangeInclusive;

use super::{Unsupported, skip_list};
use crate::crush::hash::{hash_bytes, hash2};
use crate::encoding::{DecodeError, Decoder};
use crate::pg::PgId;

/// The encodings of Ceph 16 to 20. They differ only in their last fields.
const VERSIONS: RangeInclusive<u8> = 29..=32;
/// Ceph 20 added `nonprimary_shards`.
const NONPRIMARY_SHARDS_VERSION: u8 = 32;

const TYPE_REPLICATED: u8 = 1;
const TYPE_ERASURE: u8 = 3;
const HASH_RJENKINS: u8 = 2;

const FLAG_HASHPSPOOL: u64 = 1 << 0;
const FLAG_BULK: u64 = 1 << 17;
/// `allow_ec_optimizations`: some shards cannot be the primary, and `pg_temp` lists them last.
const FLAG_EC_OPTIMIZATIONS: u64 = 1 << 19;
/// Ceph 21: a client may spread a read over several OSDs. The primary still serves whole reads.
const FLAG_CLIENT_SPLIT_READS: u64 = 1 << 20;
/// Ceph 21: the pool's objects can have an omap.
const FLAG_OMAP: u64 = 1 << 21;
/// Bits 0 to 15 concern fullness, scrubbing, overwrites, snapshots and protection from changes. Bit 16 (`eio`) tells clients to
/// fail all I/O, and a pool with bit 18 (`crimson`) has OSDs that fence differently.
const SUPPORTED_FLAGS: u64 = 0xffff | FLAG_BULK | FLAG_CLIENT_SPLIT_READS | FLAG_OMAP;

/// Separates the namespace from the name in the hash's input.
const NAMESPACE_SEPARATOR: u8 = 0x1f;

/// A pool whose objects can be placed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    id: i64,
    is_erasure: bool,
    /// With `ec_optimizations`, how many shards cannot be the primary. They are the data shards that follow shard 0.
    pub(super) nonprimary_shards: Option<u8>,
    pub(super) replicas: u8,
    pub(super) rule: u8,
    pg_count: u32,
    /// `pgp_num`: PGs from this number up are placed with the PG that they were split from.
    placement_count: u32,
    hashes_pool_id: bool,
    min_replicas: u8,
    /// `pg_num_pending`: below `pg_count` while a merge is prepared.
    pending_count: u32,
    /// `last_force_op_resend`: the OSDs drop requests of older epochs.
    resend_epoch: u32,
}

/// An object's place in its pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Location {
    /// The hash of the namespace and name, which a request carries beside the PG.
    pub hash: u32,
    /// The PG that holds the object.
    pub pg: PgId,
}

impl Pool {
    /// Returns the number of PGs (`pg_num`).
    pub fn pg_count(&self) -> u32 {
        self.pg_count
    }

    /// Whether the pool is erasure-coded.
    pub fn is_erasure(&self) -> bool {
        self.is_erasure
    }

    /// Whether the pool is erasure-coded and has `allow_ec_optimizations`.
    pub fn is_optimized(&self) -> bool {
        self.nonprimary_shards.is_some()
    }

    /// Finds the PG of an object that has no locator key. The default namespace is empty.
    pub fn locate(&self, namespace: &[u8], name: &[u8]) -> Location {
        let hash = match namespace {
            [] => hash_bytes(&[name]),
            _ => hash_bytes(&[namespace, &[NAMESPACE_SEPARATOR], name]),
        };
        Location { hash, pg: PgId { pool: self.id, seed: stable_modulo(hash, self.pg_count) } }
    }

    /// Whether the change from this pool to `newer` makes librados resend its requests for a PG that stays in place.
    pub(super) fn drops_requests(&self, newer: &Self, seed: u32) -> bool {
        let state = |pool: &Self| {
            let shares = [pool.pg_count, pool.pending_count].map(|count| hash_modulus(seed, count));
            (shares, pool.replicas, pool.min_replicas, pool.resend_epoch, pool.nonprimary_shards)
        };
        state(self) != state(newer)
    }

    /// Returns the input to CRUSH for one of the pool's PGs.
    pub(super) fn crush_input(&self, seed: u32) -> u32 {
        let (seed, id) = (stable_modulo(seed, self.placement_count), self.id as u32);
        if self.hashes_pool_id { hash2(seed, id) } else { seed.wrapping_add(id) }
    }

    /// Reads a pool's ID and description.
    pub(super) fn decode_entry(
        input: &mut Decoder<'_>,
    ) -> Result<(i64, Result<Self, Unsupported>), DecodeError> {
        let id = input.i64()?;
        // Any version can be skipped by its length, so an unknown one affects this pool only.
        let (version, mut body) = input.versioned("pool", u8::MAX)?;
        if !VERSIONS.contains(&version) {
            return Ok((id, Err(Unsupported::Version)));
        }
        let [kind, replicas, rule, name_hash] = body.array()?;
        let (pg_count, placement_count) = (body.u32()?, body.u32()?);
        // Two obsolete PG counts, the epoch of the last change, and the sequence number and epoch of pool snapshots.
        body.take(4 + 4 + 4 + 8 + 4)?;
        skip_list(&mut body, |snapshot| {
            snapshot.u64().and_then(|_| snapshot.versioned("snapshot", u8::MAX))
        })?;
        skip_list(&mut body, Decoder::array::<16>)?; // Intervals of removed snapshots.
        let (_owner, flags) = (body.u64()?, body.u64()?);
        let (_obsolete, min_replicas, _quotas) = (body.u32()?, body.u8()?, body.take(8 + 8)?);
        let tiers: Vec<_> = body.list(Decoder::i64)?;
        let (tier_of, cache_mode, read_tier, write_tier) =
            (body.i64()?, body.u8()?, body.i64()?, body.i64()?);
        let (pending_count, resend_epoch) = decode_resend_fields(&mut body)?;
        let is_optimized = flags & FLAG_EC_OPTIMIZATIONS != 0
            && kind == TYPE_ERASURE
            && version >= NONPRIMARY_SHARDS_VERSION;
        let nonprimary = if is_optimized { decode_nonprimary_shards(&mut body)? } else { 0 };
        let nonprimary_count = nonprimary.count_ones() as u8;

        let pool = if ![TYPE_REPLICATED, TYPE_ERASURE].contains(&kind) {
            Err(Unsupported::NotReplicated)
        } else if name_hash != HASH_RJENKINS {
            Err(Unsupported::NameHash)
        } else if !tiers.is_empty() || cache_mode != 0 || [tier_of, read_tier, write_tier] != [-1; 3] {
            Err(Unsupported::Tier)
        } else if flags & !SUPPORTED_FLAGS != if is_optimized { FLAG_EC_OPTIMIZATIONS } else { 0 } {
            Err(Unsupported::PoolFlag)
        } else if replicas == 0
            || !(1..=pg_count).contains(&placement_count)
            || !(1..=pg_count).contains(&pending_count)
            || i32::try_from(pg_count).is_err()
        {
            Err(Unsupported::PoolGeometry)
        } else if (nonprimary >> 1).trailing_ones() != nonprimary_count.into() || nonprimary_count >= replicas
        {
            // Ceph's own computation of the primary's shard assumes this layout.
            Err(Unsupported::ShardLayout)
        } else {
            Ok(Self {
                id,
                is_erasure: kind == TYPE_ERASURE,
                nonprimary_shards: is_optimized.then_some(nonprimary_count),
                replicas,
                rule,
                pg_count,
                placement_count,
                hashes_pool_id: flags & FLAG_HASHPSPOOL != 0,
                min_replicas,
                pending_count,
                resend_epoch,
            })
        };
        Ok((id, pool))
    }
}

/// Returns `pg_num_pending` and `last_force_op_resend` from the fields that follow a pool's tiers.
fn decode_resend_fields(body: &mut Decoder<'_>) -> Result<(u32, u32), DecodeError> {
    fn skip_settings(input: &mut Decoder<'_>) -> Result<(), DecodeError> {
        skip_list(input, |entry| entry.bytes().and_then(|_| entry.bytes()))
    }
    skip_settings(body)?;
    body.versioned("hit set", u8::MAX)?;
    // The stripe width and the settings of a cache tier, then the erasure code profile, then more such settings.
    body.take(3 * 4 + 2 * 8 + 4 * 4)?;
    body.bytes()?;
    body.take(2 * 4 + 8 + 2 * 4 + 2 + 2 * 4)?;
    let (_options, _resend_epoch_of_old_clients) = (body.versioned("pool options", u8::MAX)?, body.u32()?);
    skip_list(body, |application| application.bytes().and_then(|_| skip_settings(application)))?;
    let (_created, _target_counts, pending_count) = (body.u64()?, body.take(4 + 4)?, body.u32()?);
    let (_obsolete, resend_epoch) = (body.take(4 + 4)?, body.u32()?);
    Ok((pending_count, resend_epoch))
}

/// Returns the bit set `nonprimary_shards` from the fields that follow `last_force_op_resend`.
fn decode_nonprimary_shards(body: &mut Decoder<'_>) -> Result<u128, DecodeError> {
    let (_autoscale_mode, _last_merge) = (body.u8()?, body.versioned("PG merge", u8::MAX)?);
    let is_stretched = body.bool()?;
    if is_stretched {
        body.take(4 * 4)?;
    }
    let (low, high) = (decode_varint(body)?, decode_varint(body)?);
    Ok(u128::from(high) << 64 | u128::from(low))
}

/// Reads a number in groups of seven bits, the lowest first (`denc_varint`).
fn decode_varint(input: &mut Decoder<'_>) -> Result<u64, DecodeError> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = input.u8()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(DecodeError::Invalid("length of a varint"))
}

/// Returns the modulus by which the hashes of a PG's objects equal its seed. It changes when the PG splits or merges.
fn hash_modulus(seed: u32, count: u32) -> Option<u32> {
    let span = count.next_power_of_two();
    (seed < count).then_some(if (seed | (span / 2)) < count { span } else { span / 2 })
}

/// Reduces `value` to `0..count` as linear hashing does, so that raising `count` by one splits exactly one PG.
fn stable_modulo(value: u32, count: u32) -> u32 {
    let span = count.next_power_of_two();
    let low = value & (span - 1);
    if low < count { low } else { low - span / 2 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(pg_count: u32) -> Pool {
        Pool {
            id: 1,
            is_erasure: false,
            nonprimary_shards: None,
            replicas: 3,
            rule: 0,
            pg_count,
            placement_count: 1,
            hashes_pool_id: true,
            min_replicas: 2,
            pending_count: pg_count,
            resend_epoch: 0,
        }
    }

    #[test]
    fn pg_split_or_merge_invalidates_in_flight_requests_only_for_pgs_that_gain_or_lose_objects() {
        for (old, new) in (1..20).flat_map(|old| (1..20).map(move |new| (old, new))) {
            for seed in 0..old {
                let changes = (0..32)
                    .any(|hash| (stable_modulo(hash, old) == seed) != (stable_modulo(hash, new) == seed));
                assert_eq!(pool(old).drops_requests(&pool(new), seed), changes, "{old} {new} {seed}");
            }
        }
    }

    #[test]
    fn pool_change_of_resend_epoch_min_size_pending_pg_count_or_optimizations_invalidates_in_flight_requests()
    {
        for newer in [
            Pool { resend_epoch: 5, ..pool(8) },
            Pool { min_replicas: 1, ..pool(8) },
            Pool { pending_count: 7, ..pool(8) },
            Pool { nonprimary_shards: Some(1), ..pool(8) },
        ] {
            assert!(pool(8).drops_requests(&newer, 3));
        }
    }

    /// Decodes a pool of this type and size. `tail` follows the record of the last merge.
    fn decode(version: u8, kind: u8, size: u8, flags: u64, tail: &[u8]) -> Result<Pool, Unsupported> {
        let (mut entry, one) = (1i64.to_le_bytes().to_vec(), 1u32.to_le_bytes());
        let head = [&[kind, size, 0, HASH_RJENKINS][..], &one, &one, &[0; 40]].concat();
        let no_tiers = [&[0; 25][..], &[0xff; 8], &[0], &[0xff; 16]].concat();
        let body = [&head[..], &flags.to_le_bytes(), &no_tiers, &[0; 122], &one, &[0; 19], tail].concat();
        crate::encoding::put_versioned(&mut entry, version, 5, |out| out.extend(body));
        Pool::decode_entry(&mut Decoder::new(&entry)).unwrap().1
    }

    #[test]
    fn pool_flags_of_ceph_21_are_accepted_and_their_neighbours_are_not() {
        let verdicts = [19, 20, 21, 22].map(|bit| decode(32, TYPE_REPLICATED, 3, 1 << bit, &[]).err());
        let refused = Some(Unsupported::PoolFlag);
        assert_eq!(verdicts, [refused, None, None, refused]);
    }

    #[test]
    fn optimized_pool_is_supported_only_if_its_nonprimary_shards_directly_follow_shard_0() {
        let count = |size, tail: &[u8]| {
            let flags = FLAG_EC_OPTIMIZATIONS | FLAG_CLIENT_SPLIT_READS;
            decode(32, TYPE_ERASURE, size, flags, tail).map(|pool| pool.nonprimary_shards)
        };
        assert_eq!(count(6, &[0, 0b1110, 0]), Ok(Some(3)));
        assert_eq!(count(2, &[0, 0, 0]), Ok(Some(0)));
        let stretched = [&[1][..], &[0xff; 16], &[0b10, 0]].concat();
        assert_eq!(count(4, &stretched), Ok(Some(1)));
        let both_words = [&[0, 0xfe][..], &[0xff; 8], &[1, 0b11]].concat();
        assert_eq!(count(70, &both_words), Ok(Some(65)));
        for (size, shards) in [(6, 0b1), (6, 0b111), (6, 0b100), (6, 0b1010), (3, 0b1110)] {
            assert_eq!(count(size, &[0, shards, 0]), Err(Unsupported::ShardLayout), "{shards:b}");
        }
    }

    #[test]
    fn optimized_pool_is_refused_in_an_encoding_without_its_nonprimary_shards() {
        assert_eq!(decode(31, TYPE_ERASURE, 3, FLAG_EC_OPTIMIZATIONS, &[0]), Err(Unsupported::PoolFlag));
    }
}
