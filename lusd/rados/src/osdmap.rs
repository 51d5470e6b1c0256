//! The OSD map, as far as a client needs it to find the OSD that serves an object.
//!
//! ```text
//! name --Pool::locate--> PG --OsdMap::mapping--> acting primary --OsdMap::osd_address--> address
//! ```
//!
//! The decoders accept the full maps and increments of Ceph 16 to 20. They never guess: a newer encoding of the map is
//! a [`DecodeError`], and a pool that needs anything unknown is [`Unsupported`] while the other pools stay usable.
//! Memory is bounded by a fixed multiple of the encoded size, plus the table of at most [`MAX_OSDS`] OSDs.

mod decode;
mod increment;
mod mapping;
mod pool;

use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) use self::decode::skip_list;
pub use self::mapping::Mapping;
pub use self::pool::{Location, Pool};
use crate::address::EntityAddress;
use crate::crush::{CrushMap, OsdList, WEIGHT_ONE};
#[cfg(doc)]
use crate::encoding::DecodeError;
use crate::pg::{OsdId, PgId};

/// Limit on the OSD IDs of a map. Ceph's own limit, `mon_max_osd`, defaults to 10,000.
pub const MAX_OSDS: usize = 1 << 16;
/// Limit on the length of one PG's `pg_temp` or upmap entry. A pool's size fits in one byte.
pub const MAX_OSDS_PER_PG: usize = 256;

const FLAG_PAUSE_READS: u32 = 1 << 2;
/// The cluster flags of Ceph 20. Only the pause flag among them concerns a reader.
const KNOWN_FLAGS: u32 = (1 << 24) - 1;

/// The reason why a pool's objects cannot be placed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum Unsupported {
    /// The pool is not in this epoch of the map.
    #[error("the pool is not in the OSD map")]
    NoSuchPool,
    /// The PG's number is not below the pool's PG count.
    #[error("the PG is not in the OSD map")]
    NoSuchPg,
    /// The pool or the CRUSH map has fields that this code does not know.
    #[error("the pool or the CRUSH map has an unknown encoding version")]
    Version,
    /// The map has a cluster flag that this code does not know.
    #[error("the OSD map has an unknown flag")]
    ClusterFlag,
    /// The pool is of an unknown type, or the caller accepts no erasure-coded pools.
    #[error("the pool is not replicated")]
    NotReplicated,
    /// The pool hashes names with another function than rjenkins.
    #[error("the pool does not hash names with rjenkins")]
    NameHash,
    /// The pool is a cache tier or has one.
    #[error("the pool is part of a cache tier setup")]
    Tier,
    /// The pool has the flag `eio` or `crimson`, or an unknown one.
    #[error("the pool has an unsupported flag")]
    PoolFlag,
    /// The pool's size, `pg_num` or `pgp_num` is out of range.
    #[error("the pool has an invalid size or PG count")]
    PoolGeometry,
    /// The pool has `ec_optimizations`, and its profile has a `mapping` that moves the data shards.
    #[error("the pool's data shards are not its first shards")]
    ShardLayout,
    /// The PG's `pg_temp` entry lacks one OSD for each shard, which Ceph assumes in a pool with `ec_optimizations`.
    #[error("the PG's pg_temp entry does not have the pool's size")]
    PgTemp,
    /// The rule is missing, is not for pools of this type and size, or has an MSR or unknown step.
    #[error(
        "the pool's CRUSH rule is an MSR rule, as with crush-osds-per-failure-domain, or is otherwise unsupported"
    )]
    Rule,
    /// The rule can reach a bucket that is missing, malformed, or neither straw nor straw2.
    #[error("the pool's CRUSH rule reaches an unsupported bucket")]
    Bucket,
    /// The rule exceeds one of the limits in [`crate::crush`].
    #[error("the pool's CRUSH rule exceeds a limit on depth, steps or tries")]
    Limit,
}

/// One epoch of the OSD map. Clones and later epochs share the unchanged parts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OsdMap {
    fsid: [u8; 16],
    epoch: u32,
    /// The pause flag and any unknown flags.
    flags: u32,
    osds: Arc<Vec<Osd>>,
    pools: Arc<BTreeMap<i64, Result<Pool, Unsupported>>>,
    crush: Arc<CrushMap>,
    pg_temp: PgTable<OsdList>,
    primary_temp: PgTable<OsdId>,
    upmap: PgTable<OsdList>,
    /// Pairs of an OSD and its replacement.
    upmap_items: PgTable<Vec<(OsdId, OsdId)>>,
    upmap_primary: PgTable<OsdId>,
}

/// Exceptions to the placement that CRUSH computes.
type PgTable<T> = Arc<BTreeMap<PgId, T>>;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Osd {
    exists: bool,
    up: bool,
    /// From 0 (out) to [`WEIGHT_ONE`] (in).
    reweight: u32,
    primary_affinity: u32,
    /// The OSD's first msgr2 address.
    address: Option<EntityAddress>,
}

impl Osd {
    const ABSENT: Self =
        Self { exists: false, up: false, reweight: 0, primary_affinity: WEIGHT_ONE, address: None };

    const STATE_EXISTS: u32 = 1 << 0;
    const STATE_UP: u32 = 1 << 1;

    fn is_up(&self) -> bool {
        self.exists && self.up
    }
}

impl OsdMap {
    /// Returns the map's epoch.
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Returns the cluster's ID.
    pub fn fsid(&self) -> [u8; 16] {
        self.fsid
    }

    /// Whether clients must hold back reads (`ceph osd pause`). The OSDs do not enforce this.
    pub fn reads_paused(&self) -> bool {
        self.flags & FLAG_PAUSE_READS != 0
    }

    /// Returns the msgr2 address of an OSD that is up.
    pub fn osd_address(&self, osd: OsdId) -> Option<EntityAddress> {
        self.osd(osd).filter(|osd| osd.is_up())?.address
    }

    /// Returns the number of OSD IDs, including unused ones (`max_osd`).
    pub fn osd_count(&self) -> usize {
        self.osds.len()
    }

    /// Returns the IDs of all pools, supported or not, in ascending order.
    pub fn pool_ids(&self) -> impl Iterator<Item = i64> {
        self.pools.keys().copied()
    }

    /// Returns a pool if its objects can be placed. The checks ran when the map was decoded, so this is a lookup.
    pub fn pool(&self, id: i64) -> Result<&Pool, Unsupported> {
        if self.flags & !KNOWN_FLAGS != 0 {
            return Err(Unsupported::ClusterFlag);
        }
        let pool = self.pools.get(&id).ok_or(Unsupported::NoSuchPool)?.as_ref().map_err(|why| *why)?;
        self.crush.check_pool_rule(pool.rule, pool.replicas, pool.is_erasure())?;
        Ok(pool)
    }

    fn osd(&self, id: OsdId) -> Option<&Osd> {
        self.osds.get(usize::try_from(id).ok()?)
    }
}

/// Drops the known flags that do not concern a reader. Some of them change through the part of an increment that only
/// OSDs decode, so keeping them would make equal maps compare unequal.
fn relevant_flags(flags: u32) -> u32 {
    flags & (FLAG_PAUSE_READS | !KNOWN_FLAGS)
}
