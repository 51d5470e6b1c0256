//! Chooses the owner of each LU by weighted rendezvous hashing, a pure function of IDs and weights.
//!
//! Each daemon draws a number from a hash of the LU ID and its own ID, and the best weighted draw wins. Removing a
//! daemon therefore moves only its own LUs, which spread over all others, and a new daemon takes its share from each.
//! Only integer arithmetic is used, so the result is the same on every machine.
//!
//! An LU with a preferred location is hashed over the candidates at that location, or over all if there are none.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::map::LusMap;
use crate::model::flag::Flag;
use crate::model::{DaemonInstance, Lu, Placement};
use crate::value::id::{DaemonId, LuId};

/// Number of fractional bits in the result of [`minus_log2`]. With 24, the error in a daemon's share of the LUs is
/// 2^-24.
const LOG_FRACTION_BITS: u32 = 24;

/// Computes `-log2(draw / 2^64)` in fixed point with [`LOG_FRACTION_BITS`] fractional bits. `draw` must be non-zero;
/// the result is at most 64.
fn minus_log2(draw: u64) -> u64 {
    let zeros = draw.leading_zeros();
    // Normalize `draw` to [1, 2) with 63 fractional bits. Each squaring then yields one bit of the logarithm.
    let mut mantissa = draw << zeros;
    let mut fraction = 0u64;
    for _ in 0..LOG_FRACTION_BITS {
        let square = (u128::from(mantissa) * u128::from(mantissa)) >> 63;
        let carry = u64::from(square >> 64 != 0);
        fraction = (fraction << 1) | carry;
        mantissa = u64::try_from(square >> carry).unwrap_or(u64::MAX);
    }
    // log2(draw) = 63 - zeros + fraction.
    ((u64::from(zeros) + 1) << LOG_FRACTION_BITS) - fraction
}

/// Chooses the owner of `lu` among `daemons`, given as ID and weight. Daemons with weight 0 are skipped. Returns `None`
/// if there is no candidate.
pub fn choose<'a>(lu: &LuId, daemons: impl IntoIterator<Item = (&'a DaemonId, u32)>) -> Option<&'a DaemonId> {
    let seed = xxh3_64(lu.0.as_bytes());
    let mut best: Option<(u64, u32, &DaemonId)> = None;
    for (id, weight) in daemons.into_iter().filter(|(_, weight)| *weight > 0) {
        let cost = minus_log2(xxh3_64_with_seed(id.as_str().as_bytes(), seed).max(1));
        let better = best.is_none_or(|(best_cost, best_weight, best_id)| {
            // Compare cost / weight < best_cost / best_weight without dividing. Ties are broken by ID.
            let (a, b) =
                (u128::from(cost) * u128::from(best_weight), u128::from(best_cost) * u128::from(weight));
            a < b || a == b && id < best_id
        });
        if better {
            best = Some((cost, weight, id));
        }
    }
    best.map(|(_, _, id)| id)
}

impl LusMap {
    /// Chooses the owner of `lu` among the eligible `daemons`, if possible at its preferred location.
    pub(crate) fn choose_among<'a, I: Iterator<Item = &'a DaemonInstance>>(
        &self,
        lu: &Lu,
        daemons: impl Fn() -> I,
    ) -> Option<&'a DaemonId> {
        let weighted = |daemon: &'a DaemonInstance| (&daemon.id, daemon.weight);
        let local = self.location_of(lu).and_then(|location| {
            choose(&lu.id, daemons().filter(|daemon| daemon.locations.contains(location)).map(weighted))
        });
        local.or_else(|| choose(&lu.id, daemons().map(weighted)))
    }

    /// The daemon that `lu` would fail over to if the daemons in `dead` were marked down. `None` if it would not move.
    pub fn failover_target(&self, lu: &LuId, dead: &BTreeSet<DaemonId>) -> Option<&DaemonId> {
        let placement = self.placement(lu).filter(|placement| dead.contains(&placement.owner))?;
        EligibleDaemons::excluding(self, |id| dead.contains(id))
            .preferred(placement)
            .filter(|_| !self.is_set(Flag::NoFailover))
    }
}

/// The daemons that are eligible to own LUs.
pub(crate) struct EligibleDaemons<'a> {
    map: &'a LusMap,
    daemons: Vec<&'a DaemonInstance>,
}

impl<'a> EligibleDaemons<'a> {
    /// Collects all daemons in `map` that are eligible to own LUs.
    pub(crate) fn new(map: &'a LusMap) -> Self {
        Self::excluding(map, |_| false)
    }

    /// Collects the daemons in `map` that are eligible to own LUs, except those for which `exclude` returns true.
    pub(crate) fn excluding(map: &'a LusMap, exclude: impl Fn(&DaemonId) -> bool) -> Self {
        let daemons = map.daemons().filter(|daemon| daemon.is_eligible() && !exclude(&daemon.id)).collect();
        Self { map, daemons }
    }

    /// Whether no daemon is eligible to own LUs.
    pub(crate) fn is_empty(&self) -> bool {
        self.daemons.is_empty()
    }

    /// The preferred owner of an LU: the daemon that it is pinned to if that daemon is eligible, or else the one chosen
    /// by rendezvous hashing. Daemons that reported that they cannot serve the LU are skipped, unless all did.
    pub(crate) fn preferred(&self, placement: &Placement) -> Option<&'a DaemonId> {
        self.preferred_capable(placement).or_else(|| self.choose(placement, |_| true))
    }

    /// Like `preferred`, but returns `None` if all eligible daemons have reported that they cannot serve the LU.
    pub(crate) fn preferred_capable(&self, placement: &Placement) -> Option<&'a DaemonId> {
        self.choose(placement, |daemon| !placement.refused.contains(&daemon.key()))
    }

    /// The preferred owner of an LU among the daemons for which `is_allowed` returns true.
    pub(crate) fn choose(
        &self,
        placement: &Placement,
        is_allowed: impl Fn(&DaemonInstance) -> bool,
    ) -> Option<&'a DaemonId> {
        let able = || self.daemons.iter().copied().filter(|daemon| is_allowed(daemon));
        let pinned = placement.pin.as_ref().and_then(|pin| able().find(|daemon| daemon.id == *pin));
        let chosen = || self.map.choose_among(self.map.lu(&placement.lu)?, able);
        pinned.map(|daemon| &daemon.id).or_else(chosen)
    }
}

impl LusMap {
    /// Chooses an owner for `lu` by hash among the daemons that are up, are not marked out, and have a non-zero weight.
    pub fn choose_owner(&self, lu: &Lu) -> Option<&DaemonId> {
        self.choose_among(lu, || self.daemons().filter(|daemon| daemon.is_eligible()))
    }

    /// The LUs that are not assigned to any daemon.
    pub fn unplaced(&self) -> impl Iterator<Item = &LuId> {
        self.lus.iter().map(|(id, _)| id).filter(|id| self.placements.get(*id).is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use uuid::Uuid;

    use super::*;

    fn ids(n: usize) -> Vec<DaemonId> {
        (0..n).map(|n| format!("d{n}").parse().unwrap()).collect()
    }

    fn units() -> impl Iterator<Item = LuId> {
        (0..10_000u128).map(|n| LuId(Uuid::from_u128(n)))
    }

    #[test]
    fn failover_target_predicts_the_next_owner() {
        use crate::testing::{id, led_by, map_of, then, with_units, without};
        let map = led_by(&with_units(&map_of(&["a", "b", "c"]), 30), "a");
        let (after, dead) = (without(&map, "b"), [id("b")].into());
        let held = then(&map, 0, |map, origin| crate::change::flags::set(map, origin, Flag::NoFailover));
        for Placement { lu, owner, .. } in map.placements() {
            let next = &after.placement(lu).unwrap().owner;
            assert_eq!(map.failover_target(lu, &dead), (next != owner).then_some(next));
            assert_eq!(held.failover_target(lu, &dead), None);
        }
        assert!(map.placements().any(|placement| placement.owner == id("b")));
    }

    #[test]
    fn fixed_point_logarithm_matches_floating_point() {
        let one = 1u64 << LOG_FRACTION_BITS;
        assert_eq!(minus_log2(1 << 63), one);
        assert_eq!(minus_log2(1), 64 * one);
        for draw in [3u64, 12_345, 1 << 40, u64::MAX / 3, u64::MAX / 2 + 7, u64::MAX - 1] {
            let exact = (64.0 - (draw as f64).log2()) * one as f64;
            assert!((minus_log2(draw) as f64 - exact).abs() <= 4.0, "{draw}");
        }
    }

    #[test]
    fn lus_are_distributed_in_proportion_to_daemon_weights() {
        let ids = ids(4);
        let weights = [1000, 1000, 2000, 0];
        let mut counts = BTreeMap::new();
        for lu in units() {
            *counts.entry(choose(&lu, ids.iter().zip(weights)).unwrap()).or_insert(0usize) += 1;
        }
        assert!((2300..2700).contains(&counts[&ids[0]]), "{counts:?}");
        assert!((2300..2700).contains(&counts[&ids[1]]), "{counts:?}");
        assert!((4700..5300).contains(&counts[&ids[2]]), "{counts:?}");
        assert!(!counts.contains_key(&ids[3]), "{counts:?}");
    }

    #[test]
    fn losing_a_daemon_moves_only_its_lus() {
        let ids = ids(5);
        let all = || ids.iter().map(|id| (id, 1000));
        let mut moved_to = BTreeMap::new();
        for lu in units() {
            let before = choose(&lu, all()).unwrap();
            let after = choose(&lu, all().filter(|(id, _)| **id != ids[2])).unwrap();
            if *before == ids[2] {
                *moved_to.entry(after).or_insert(0usize) += 1;
            } else {
                assert_eq!(before, after);
            }
        }
        assert_eq!(moved_to.len(), 4);
        assert!(moved_to.values().all(|count| (400..600).contains(count)), "{moved_to:?}");
    }

    /// Stored maps contain placements chosen by older versions. Changing the hash would move LUs after an upgrade.
    #[test]
    fn placement_hash_is_stable_across_versions() {
        let ids = ids(3);
        let pick = |lu| choose(&lu, ids.iter().map(|id| (id, 1000))).unwrap().as_str();
        let picks: Vec<&str> = units().take(12).map(pick).collect();
        assert_eq!(picks.join(" "), "d1 d2 d0 d2 d1 d2 d0 d2 d2 d2 d1 d0");
        assert!(choose(&LuId(Uuid::nil()), []).is_none());
    }
}
