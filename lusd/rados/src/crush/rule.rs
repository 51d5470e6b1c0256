//! Checks a stored rule and resolves its tunables, so that placement has nothing left to check.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::bucket::{Algorithm, Bucket, WeightSet};
use super::{ItemId, MAX_DEPTH, MAX_STEPS, MAX_TRIES, slot_of};
use crate::osdmap::Unsupported;

const TYPE_REPLICATED: u8 = 1;
const TYPE_ERASURE: u8 = 3;

const NOOP: u32 = 0;
const TAKE: u32 = 1;
const CHOOSE_FIRSTN: u32 = 2;
const CHOOSE_INDEP: u32 = 3;
const EMIT: u32 = 4;
const CHOOSELEAF_FIRSTN: u32 = 6;
const CHOOSELEAF_INDEP: u32 = 7;
const SET_CHOOSE_TRIES: u32 = 8;
const SET_CHOOSELEAF_TRIES: u32 = 9;
const SET_CHOOSE_LOCAL_TRIES: u32 = 10;
const SET_CHOOSE_LOCAL_FALLBACK_TRIES: u32 = 11;
const SET_CHOOSELEAF_VARY_R: u32 = 12;
const SET_CHOOSELEAF_STABLE: u32 = 13;

/// A rule as it is encoded.
pub(super) struct StoredRule {
    pub ruleset: u8,
    pub kind: u8,
    pub replicas: RangeInclusive<u8>,
    /// Each step's opcode and two arguments.
    pub steps: Vec<(u32, i32, i32)>,
}

/// The map's tunables, which a rule's `set_*` steps override for the steps after them.
#[derive(Clone, Copy)]
pub(super) struct Tunables {
    pub tries: u32,
    /// The tries for the OSD below a chosen bucket, if the rule sets them.
    pub leaf_tries: Option<u32>,
    /// Whether `leaf_tries` of a `firstn` step defaults to one, instead of `tries`.
    pub descend_once: bool,
    pub local_retries: u32,
    pub fallback_retries: u32,
    pub vary_r: u32,
    pub stable: bool,
}

/// A supported rule.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Rule {
    pub is_erasure: bool,
    pub replicas: RangeInclusive<u8>,
    pub steps: Vec<Step>,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Makes this bucket the working set.
    Take(ItemId),
    /// Replaces each bucket of the working set with `count` items below it. A count below 1 is relative to the
    /// number of replicas. An `indep` step leaves a gap where it finds no item.
    Choose { count: i32, search: Search, is_indep: bool },
    /// Moves the working set to the result.
    Emit,
}

/// The parameters of the search for one item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Search {
    /// The wanted bucket type, or 0 for an OSD.
    pub level: i32,
    /// The search gives up after this many failures, once its local retries are used up.
    pub tries: u32,
    /// Collisions that are retried in the same bucket.
    pub local_retries: u32,
    /// If not 0, failures in a bucket before its items are tried one by one.
    pub fallback_retries: u32,
    /// Set for `chooseleaf`, which continues to one OSD below the item.
    pub leaf: Option<LeafSearch>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LeafSearch {
    pub tries: u32,
    /// The outer attempt number, shifted right by this, offsets the inner one (`chooseleaf_vary_r` minus 1).
    pub attempt_shift: Option<u32>,
    /// Whether the attempt number is independent of the replica's position (`chooseleaf_stable`).
    pub stable: bool,
}

/// For each bucket slot, whether the bucket and everything below it are supported.
pub(super) struct Subtrees(Vec<Result<(), Unsupported>>);

impl Subtrees {
    pub(super) fn check(buckets: &[Option<Bucket>], weight_sets: &BTreeMap<i64, WeightSet>) -> Self {
        let mut own: Vec<_> = buckets.iter().map(|bucket| check_bucket(bucket.as_ref())).collect();
        for (&id, replacement) in weight_sets.values().flatten() {
            let Some((slot, bucket)) =
                slot_of(id).and_then(|slot| Some((slot, buckets.get(slot)?.as_ref()?)))
            else {
                continue;
            };
            // Ceph ignores the entries of other buckets than straw2.
            if let Algorithm::Straw2 { .. } = bucket.algorithm {
                let len = bucket.items.len();
                let fits =
                    replacement.weights.iter().all(|weights| weights.len() == len && are_positive(weights))
                        && [0, len].contains(&replacement.ids.len());
                if !fits {
                    own[slot] = Err(Unsupported::Bucket);
                }
            }
        }
        // Pass n settles the buckets with n levels. Deeper buckets and those on a cycle keep the initial verdict.
        let mut verdicts = Self(vec![Err(Unsupported::Limit); buckets.len()]);
        for _ in 0..MAX_DEPTH {
            let next = buckets.iter().zip(&own).map(|(bucket, &own)| {
                own?;
                let items = bucket.iter().flat_map(|bucket| &bucket.items);
                items.filter(|&&item| item < 0).try_for_each(|&item| verdicts.of(item))
            });
            let next: Vec<_> = next.collect();
            if next == verdicts.0 {
                break;
            }
            verdicts.0 = next;
        }
        verdicts
    }

    fn of(&self, bucket: ItemId) -> Result<(), Unsupported> {
        *slot_of(bucket).and_then(|slot| self.0.get(slot)).ok_or(Unsupported::Bucket)?
    }
}

fn check_bucket(bucket: Option<&Bucket>) -> Result<(), Unsupported> {
    // Ceph treats a bucket of type 0 as an OSD, and the item i32::MAX as "no item".
    let bucket = bucket.filter(|bucket| bucket.level != 0 && !bucket.items.contains(&i32::MAX));
    match bucket.map(|bucket| &bucket.algorithm) {
        Some(Algorithm::Straw { .. }) => Ok(()),
        Some(Algorithm::Straw2 { weights }) if are_positive(weights) => Ok(()),
        _ => Err(Unsupported::Bucket),
    }
}

/// Ceph divides by a weight as a signed number, so a weight from 32,768 up overflows. A release may change that.
fn are_positive(weights: &[u32]) -> bool {
    weights.iter().all(|&weight| i32::try_from(weight).is_ok())
}

impl StoredRule {
    pub(super) fn compile(self, mut tunables: Tunables, subtrees: &Subtrees) -> Result<Rule, Unsupported> {
        if ![TYPE_REPLICATED, TYPE_ERASURE].contains(&self.kind) {
            return Err(Unsupported::Rule);
        }
        if self.steps.len() > MAX_STEPS {
            return Err(Unsupported::Limit);
        }
        let mut steps = Vec::new();
        for (opcode, argument, level) in self.steps {
            // A `set_*` step with a value out of range has no effect.
            match (opcode, u32::try_from(argument)) {
                (TAKE, Err(_)) => steps.push(subtrees.of(argument).map(|()| Step::Take(argument))?),
                (CHOOSE_FIRSTN | CHOOSELEAF_FIRSTN, _) => {
                    let search = tunables.search(level, opcode == CHOOSELEAF_FIRSTN)?;
                    steps.push(Step::Choose { count: argument, search, is_indep: false });
                }
                (CHOOSE_INDEP | CHOOSELEAF_INDEP, _) => {
                    let tunables = Tunables { descend_once: true, ..tunables };
                    let search = tunables.search(level, opcode == CHOOSELEAF_INDEP)?;
                    steps.push(Step::Choose { count: argument, search, is_indep: true });
                }
                (EMIT, _) => steps.push(Step::Emit),
                (SET_CHOOSE_TRIES, Ok(value @ 1..)) => tunables.tries = value,
                (SET_CHOOSELEAF_TRIES, Ok(value @ 1..)) => tunables.leaf_tries = Some(value),
                (SET_CHOOSE_LOCAL_TRIES, Ok(value)) => tunables.local_retries = value,
                (SET_CHOOSE_LOCAL_FALLBACK_TRIES, Ok(value)) => tunables.fallback_retries = value,
                (SET_CHOOSELEAF_VARY_R, Ok(value)) => tunables.vary_r = value,
                (SET_CHOOSELEAF_STABLE, Ok(value)) => tunables.stable = value != 0,
                (NOOP | SET_CHOOSE_TRIES..=SET_CHOOSELEAF_STABLE, _) => {}
                _ => return Err(Unsupported::Rule),
            }
        }
        Ok(Rule { is_erasure: self.kind == TYPE_ERASURE, replicas: self.replicas, steps })
    }
}

impl Tunables {
    fn search(self, level: i32, to_leaf: bool) -> Result<Search, Unsupported> {
        let Self { tries, leaf_tries, descend_once, local_retries, fallback_retries, vary_r, stable } = self;
        let leaf_tries = leaf_tries.unwrap_or(if descend_once { 1 } else { tries });
        let leaf = LeafSearch { tries: leaf_tries, attempt_shift: vary_r.checked_sub(1), stable };
        let counts = [tries, leaf.tries, local_retries, fallback_retries];
        if counts.iter().any(|&count| count > MAX_TRIES) || vary_r > u32::BITS {
            return Err(Unsupported::Limit);
        }
        Ok(Search { level, tries, local_retries, fallback_retries, leaf: to_leaf.then_some(leaf) })
    }
}
