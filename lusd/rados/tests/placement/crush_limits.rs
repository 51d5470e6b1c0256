//! CRUSH maps that Ceph's tools would not build, or on which Ceph itself would hang or crash.

use bytes::BufMut;
use lusd_rados::crush::{CrushMap, MAX_DEPTH, MAX_STEPS, MAX_TRIES, WEIGHT_ONE};
use lusd_rados::encoding::DecodeError;
use lusd_rados::osdmap::Unsupported;
use proptest::prelude::*;

use crate::damaged::{mutate, mutations, seeded};
use crate::exercise::run_rules;

const TAKE_FIRST: [i32; 3] = [1, -1, 0];
const CHOOSE_OSDS: [i32; 3] = [2, 0, 0];
const EMIT: [i32; 3] = [4, 0, 0];
const SET_CHOOSE_TRIES: i32 = 8;

/// The parameters of a test CRUSH map, which has only straw2 buckets and one rule for 1 to 10 replicas.
#[derive(Clone, Debug)]
struct MapSpec {
    /// The children of buckets -1, -2 and so on: OSD IDs, or negative IDs of other buckets. Bucket -n has type n.
    buckets: Vec<Vec<i32>>,
    weight: u32,
    steps: Vec<[i32; 3]>,
    ruleset: u8,
    /// If set, weights that override those of the children of bucket -1. They are encoded as CRUSH's default weight
    /// set.
    weight_set: Option<Vec<u32>>,
    /// The number of extra bytes to append after the last field that Ceph 16 encodes.
    tail: usize,
}

impl Default for MapSpec {
    fn default() -> Self {
        let steps = vec![TAKE_FIRST, CHOOSE_OSDS, EMIT];
        Self { buckets: vec![vec![0]], weight: WEIGHT_ONE, steps, ruleset: 0, weight_set: None, tail: 0 }
    }
}

impl MapSpec {
    fn encode(&self) -> Vec<u8> {
        let mut words = vec![0x1_0000, self.buckets.len() as u32, 1, 0];
        for (slot, items) in (0..).zip(&self.buckets) {
            words.extend([5, !slot, 5 << 16 | (slot + 1), 0, items.len() as u32]);
            words.extend(items.iter().map(|&item| item as u32).chain(items.iter().map(|_| self.weight)));
        }
        words.extend([1, self.steps.len() as u32, u32::from_le_bytes([self.ruleset, 1, 1, 10])]);
        words.extend(self.steps.iter().flatten().map(|&word| word as u32));
        words.extend([0, 0, 0, 0, 0, 50, 1]); // No names, and the first tunables.
        let mut out: Vec<_> = words.into_iter().flat_map(u32::to_le_bytes).collect();
        out.put_slice(&[1, 1, 0, 0, 0, 0, 1]); // The other tunables.
        out.put_bytes(0, 12); // No classes.
        out.put_u32_le(self.weight_set.is_some().into());
        if let Some(weights) = &self.weight_set {
            out.put_i64_le(-1);
            [1, 0, 1, weights.len() as u32]
                .iter()
                .chain(weights)
                .chain(&[0])
                .for_each(|&word| out.put_u32_le(word));
        }
        out.put_bytes(0, self.tail);
        out
    }

    fn place(&self, replicas: u8) -> Result<Vec<i32>, Unsupported> {
        let crush = CrushMap::decode(&self.encode()).unwrap();
        crush.place(0, replicas, 1, 7, &|_| WEIGHT_ONE).map(|osds| osds.to_vec())
    }
}

fn with_buckets(buckets: Vec<Vec<i32>>) -> MapSpec {
    MapSpec { buckets, ..MapSpec::default() }
}

fn with_steps(steps: Vec<[i32; 3]>) -> MapSpec {
    MapSpec { steps, ..MapSpec::default() }
}

#[test]
fn a_hierarchy_that_is_too_deep_or_has_a_cycle_is_unsupported() {
    let chain =
        |depth: usize| with_buckets((2..=depth as i32).map(|next| vec![-next]).chain([vec![0]]).collect());
    assert_eq!(chain(MAX_DEPTH).place(1), Ok(vec![0]));
    assert_eq!(chain(MAX_DEPTH + 1).place(1), Err(Unsupported::Limit));
    assert_eq!(with_buckets(vec![vec![0, -2], vec![-1]]).place(1), Err(Unsupported::Limit));
}

#[test]
fn invalid_bucket_makes_a_rule_unsupported_only_if_the_rule_reaches_it() {
    assert_eq!(with_buckets(vec![vec![0, -2], vec![-9]]).place(1), Err(Unsupported::Bucket));
    assert_eq!(with_buckets(vec![vec![0], vec![-9], vec![-3]]).place(1), Ok(vec![0]));
}

#[test]
fn crush_weight_above_i32_max_is_unsupported() {
    assert_eq!(MapSpec { weight: (1 << 31) - 1, ..MapSpec::default() }.place(1), Ok(vec![0]));
    assert_eq!(MapSpec { weight: 1 << 31, ..MapSpec::default() }.place(1), Err(Unsupported::Bucket));
}

#[test]
fn weight_set_overrides_bucket_weights_unless_its_length_or_values_are_invalid() {
    let place = |weights| MapSpec { weight_set: Some(weights), ..with_buckets(vec![vec![0, 1]]) }.place(1);
    assert_eq!([place(vec![1, 0]), place(vec![0, 1])], [Ok(vec![0]), Ok(vec![1])]);
    for weights in [vec![1], vec![1, 1, 1], vec![1, 1 << 31]] {
        assert_eq!(place(weights), Err(Unsupported::Bucket));
    }
}

#[test]
fn crush_rule_is_unsupported_if_replicas_exceed_its_max_size_or_its_ruleset_is_not_its_id() {
    assert_eq!(MapSpec::default().place(10), Ok(vec![0]));
    assert_eq!(MapSpec::default().place(11), Err(Unsupported::Rule));
    assert_eq!(MapSpec { ruleset: 1, ..MapSpec::default() }.place(1), Err(Unsupported::Rule));
}

#[test]
fn unknown_crush_rule_step_or_unknown_trailing_map_field_is_unsupported() {
    assert_eq!(with_steps(vec![TAKE_FIRST, [17, 0, 0], CHOOSE_OSDS, EMIT]).place(1), Err(Unsupported::Rule));
    let with_tail = |tail| MapSpec { tail, ..MapSpec::default() };
    assert_eq!(with_tail(8).place(1), Ok(vec![0]));
    assert_eq!(with_tail(9).place(1), Err(Unsupported::Version));
}

#[test]
fn rule_with_too_many_steps_or_tries_is_unsupported() {
    assert_eq!(with_steps(vec![EMIT; MAX_STEPS]).place(1), Ok(vec![]));
    assert_eq!(with_steps(vec![EMIT; MAX_STEPS + 1]).place(1), Err(Unsupported::Limit));
    let tries =
        |tries: u32| with_steps(vec![[SET_CHOOSE_TRIES, tries as i32, 0], TAKE_FIRST, CHOOSE_OSDS, EMIT]);
    assert_eq!(tries(MAX_TRIES).place(1), Ok(vec![0]));
    assert_eq!(tries(MAX_TRIES + 1).place(1), Err(Unsupported::Limit));
}

#[test]
fn rule_that_chooses_i32_max_osds_from_an_empty_bucket_stops_with_a_limit_error() {
    let endless = MapSpec { buckets: vec![vec![]], ..with_steps(vec![TAKE_FIRST, [2, i32::MAX, 0], EMIT]) };
    assert_eq!(endless.place(1), Err(Unsupported::Limit));
}

#[test]
fn crush_map_truncated_at_any_offset_fails_to_decode() {
    let bytes = MapSpec { weight_set: Some(vec![1]), ..MapSpec::default() }.encode();
    for len in 0..bytes.len() {
        assert_eq!(CrushMap::decode(&bytes[..len]), Err(DecodeError::Truncated), "{len} bytes");
    }
}

/// Generates CRUSH maps with random rule steps and four buckets, whose random children may form cycles.
fn map_specs() -> impl Strategy<Value = MapSpec> {
    let item = prop_oneof![5 => 0..8, 1 => -4..0];
    let buckets = prop::collection::vec(prop::collection::vec(item, 0..4), 4);
    let step = (prop::sample::select(&[1, 2, 4, 6, 8, 9, 10, 11, 12, 13][..]), -4..4, 0..4)
        .prop_map(<[i32; 3]>::from);
    (buckets, prop::collection::vec(step, 0..5)).prop_map(|(buckets, steps)| MapSpec {
        buckets,
        ..with_steps([&[TAKE_FIRST], &steps[..], &[CHOOSE_OSDS, EMIT]].concat())
    })
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn random_crush_map_is_refused_or_gives_valid_placements(
        spec in map_specs(),
        mutations in prop::option::weighted(0.3, mutations()),
        replicas in 1..5_u8,
        input: u32,
    ) {
        if let Ok(crush) = CrushMap::decode(&mutate(&spec.encode(), &mutations.unwrap_or_default())) {
            run_rules(&crush, replicas, input);
        }
    }
}
