//! CRUSH, the function from a number to a list of OSDs (Weil et al., SC 2006).
//!
//! Implemented are straw and straw2 buckets, `firstn` and `indep` steps, all tunables and weight sets. Device classes need
//! no code, because the monitors store them as ordinary buckets. Every rule is checked once, when the map is decoded. A rule
//! that can reach anything else is [`Unsupported`], and the other rules stay usable.

mod bucket;
mod decode;
pub(crate) mod hash;
mod log2;
mod rule;
mod select;

use std::collections::BTreeMap;

use smallvec::SmallVec;

use self::bucket::{Bucket, WeightSet};
use self::rule::{Rule, Step};
use self::select::Selector;
use crate::osdmap::Unsupported;
use crate::pg::OsdId;

/// Limit on bucket slots, including the copies for device classes. A map with more does not decode.
pub const MAX_BUCKETS: usize = 1 << 16;
/// Limit on rule slots. A pool names its rule in one byte.
pub const MAX_RULES: usize = 256;
/// Limit on the levels of buckets below a `take` step. Ceph defines 11 bucket types by default.
pub const MAX_DEPTH: usize = 16;
/// Limit on the steps of a supported rule.
pub const MAX_STEPS: usize = 64;
/// Limit on each retry count of a supported rule. Ceph's default is 50.
pub const MAX_TRIES: u32 = 1 << 16;
/// Limit on the hashes of one placement, which bounds it to about 10 ms. Three replicas on 100 hosts
/// take about 400.
pub const MAX_HASHES: usize = 1 << 18;

/// The fixed-point value 1.0 of weights and primary affinities.
pub const WEIGHT_ONE: u32 = 0x1_0000;

/// The key of the weight set for pools that have none of their own. The balancer's `crush-compat` mode writes it.
const DEFAULT_WEIGHT_SET: i64 = -1;

/// Marks a position that has no OSD. In an erasure-coded pool, the position of an OSD is the number of its shard.
pub const NO_OSD: OsdId = OsdId::MAX;

/// An ordered list of OSDs.
pub type OsdList = SmallVec<[OsdId; 4]>;

/// A member of a bucket: an OSD, or a bucket if negative.
type ItemId = i32;

/// A decoded CRUSH map.
#[derive(PartialEq, Eq, Debug)]
pub struct CrushMap {
    buckets: Vec<Option<Bucket>>,
    rules: Vec<Result<Rule, Unsupported>>,
    /// Ceph's `choose_args`, by pool ID.
    weight_sets: BTreeMap<i64, WeightSet>,
}

impl CrushMap {
    /// Checks that [`Self::place`] implements `rule` for this number of replicas.
    pub fn check_rule(&self, rule: u8, replicas: u8) -> Result<(), Unsupported> {
        self.rule(rule, replicas).map(drop)
    }

    /// Also checks that the rule is for this type of pool. Ceph 16 places nothing otherwise, and later releases do.
    pub(crate) fn check_pool_rule(
        &self,
        rule: u8,
        replicas: u8,
        is_erasure: bool,
    ) -> Result<(), Unsupported> {
        if self.rule(rule, replicas)?.is_erasure == is_erasure { Ok(()) } else { Err(Unsupported::Rule) }
    }

    /// Whether a supported rule has an `indep` step. Its results may then contain [`NO_OSD`], and OSDs that are out.
    pub fn is_positional(&self, rule: u8, replicas: u8) -> bool {
        let is_indep = |step: &Step| matches!(step, Step::Choose { is_indep: true, .. });
        self.rule(rule, replicas).is_ok_and(|rule| rule.steps.iter().any(is_indep))
    }

    /// Maps `input` to at most `replicas` items. `pool` selects the weight set. `reweight` returns an OSD's weight in
    /// the OSD map, from 0 (out) to [`WEIGHT_ONE`] (in). A rule that stops above the OSDs yields negative bucket IDs.
    pub fn place(
        &self,
        rule: u8,
        replicas: u8,
        pool: i64,
        input: u32,
        reweight: &dyn Fn(OsdId) -> u32,
    ) -> Result<OsdList, Unsupported> {
        let rule = self.rule(rule, replicas)?;
        let weight_set = self.weight_sets.get(&pool).or_else(|| self.weight_sets.get(&DEFAULT_WEIGHT_SET));
        Selector::new(&self.buckets, weight_set, reweight, input).run(&rule.steps, replicas.into())
    }

    fn rule(&self, id: u8, replicas: u8) -> Result<&Rule, Unsupported> {
        let rule = self.rules.get(usize::from(id)).ok_or(Unsupported::Rule)?.as_ref().map_err(|why| *why)?;
        // Outside the rule's size range, Ceph 16 places nothing, while later releases ignore the range.
        if rule.replicas.contains(&replicas) { Ok(rule) } else { Err(Unsupported::Rule) }
    }
}

/// Returns the slot of a bucket, or `None` for an OSD. Bucket -1 has slot 0.
fn slot_of(item: ItemId) -> Option<usize> {
    usize::try_from(!item).ok()
}
