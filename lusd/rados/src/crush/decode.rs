//! The binary form of a CRUSH map. It has no version number: each Ceph release appends its fields.

use std::collections::BTreeMap;

use super::bucket::{Algorithm, Bucket, Replacement, WeightSet};
use super::rule::{StoredRule, Subtrees, Tunables};
use super::{CrushMap, MAX_BUCKETS, MAX_RULES, slot_of};
use crate::encoding::{DecodeError, Decoder};
use crate::osdmap::{Unsupported, skip_list};

const MAGIC: u32 = 0x1_0000;
const HASH_RJENKINS: u8 = 0;

const UNIFORM: u32 = 1;
const LIST: u32 = 2;
const TREE: u32 = 3;
const STRAW: u32 = 4;
const STRAW2: u32 = 5;

/// The size of the two tunables for MSR rules, which Ceph 19 appended.
const MSR_TUNABLES_LEN: usize = 8;

impl CrushMap {
    /// Decodes a CRUSH map of Ceph 12 or later, as `ceph osd getcrushmap` writes it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let input = &mut Decoder::new(bytes);
        if input.u32()? != MAGIC {
            return Err(DecodeError::Invalid("CRUSH magic number"));
        }
        let (bucket_slots, rule_slots, _devices) = (input.count()?, input.count()?, input.u32()?);
        if bucket_slots > MAX_BUCKETS || rule_slots > MAX_RULES {
            return Err(DecodeError::Invalid("number of CRUSH buckets or rules"));
        }
        let buckets: Vec<_> = (0..bucket_slots).map(|slot| bucket(input, slot)).collect::<Result<_, _>>()?;
        let rules: Vec<_> = (0..rule_slots).map(|_| rule(input)).collect::<Result<_, _>>()?;
        for _names_of in ["types", "items", "rules"] {
            skip_list(input, name)?;
        }
        let tunables = tunables(input)?;
        skip_device_classes(input)?;
        let weight_sets: BTreeMap<_, _> = input.list(|input| Ok((input.i64()?, weight_set(input)?)))?;

        // Ceph 16 finds a pool's rule by its ruleset, and later releases by its slot. The two must agree.
        let has_rulesets = (rules.iter().enumerate())
            .any(|(slot, rule)| rule.as_ref().is_some_and(|rule| usize::from(rule.ruleset) != slot));
        let has_unknown_fields = match input.remaining().len() {
            0 | MSR_TUNABLES_LEN => false,
            1..MSR_TUNABLES_LEN => return Err(DecodeError::Truncated),
            _ => true,
        };
        let subtrees = Subtrees::check(&buckets, &weight_sets);
        let rules = rules.into_iter().map(|rule| match rule {
            _ if has_unknown_fields => Err(Unsupported::Version),
            Some(rule) if !has_rulesets => rule.compile(tunables, &subtrees),
            _ => Err(Unsupported::Rule),
        });
        Ok(Self { rules: rules.collect(), buckets, weight_sets })
    }
}

fn bucket(input: &mut Decoder<'_>, slot: usize) -> Result<Option<Bucket>, DecodeError> {
    let kind = input.u32()?;
    if kind == 0 {
        return Ok(None);
    }
    let (id, level, kind_again, hash, _weight) =
        (input.i32()?, input.u16()?, input.u8()?, input.u8()?, input.u32()?);
    if slot_of(id) != Some(slot) || u32::from(kind_again) != kind {
        return Err(DecodeError::Invalid("CRUSH bucket header"));
    }
    let items: Vec<_> = input.list(Decoder::i32)?;
    let skip_words =
        |input: &mut Decoder<'_>, words: usize| input.take(4 * words).map(|_| Algorithm::Unsupported);
    let algorithm = match kind {
        STRAW => {
            let lengths = items.iter().map(|_| input.u32().and_then(|_weight| input.u32()));
            Algorithm::Straw { lengths: lengths.collect::<Result<_, _>>()? }
        }
        STRAW2 => Algorithm::Straw2 { weights: items.iter().map(|_| input.u32()).collect::<Result<_, _>>()? },
        UNIFORM => skip_words(input, 1)?,
        LIST => skip_words(input, 2 * items.len())?,
        TREE => {
            let nodes = input.u8()?;
            skip_words(input, nodes.into())?
        }
        // The length of an unknown kind of bucket is unknown too, so decoding cannot continue.
        _ => return Err(DecodeError::Invalid("CRUSH bucket algorithm")),
    };
    let algorithm = if hash == HASH_RJENKINS { algorithm } else { Algorithm::Unsupported };
    Ok(Some(Bucket { id, level, items, algorithm }))
}

fn rule(input: &mut Decoder<'_>) -> Result<Option<StoredRule>, DecodeError> {
    if input.u32()? == 0 {
        return Ok(None);
    }
    let (len, [ruleset, kind, min_replicas, max_replicas]) = (input.count()?, input.array()?);
    let steps = (0..len).map(|_| Ok((input.u32()?, input.i32()?, input.i32()?))).collect::<Result<_, _>>()?;
    Ok(Some(StoredRule { ruleset, kind, replicas: min_replicas..=max_replicas, steps }))
}

/// Skips an ID and its name. Some old encoders wrote 64-bit IDs, which Ceph recognizes by an apparently empty name.
fn name(input: &mut Decoder<'_>) -> Result<(), DecodeError> {
    input.i32()?;
    if input.bytes()?.is_empty() {
        input.bytes()?;
    }
    Ok(())
}

fn tunables(input: &mut Decoder<'_>) -> Result<Tunables, DecodeError> {
    let (local_retries, fallback_retries, total_retries) = (input.u32()?, input.u32()?, input.u32()?);
    let (descend_once, vary_r) = (input.u32()? != 0, input.u8()?.into());
    let (_straw_calc_version, _allowed_algorithms, stable) = (input.u8()?, input.u32()?, input.bool()?);
    let tries = total_retries.saturating_add(1);
    Ok(Tunables { tries, leaf_tries: None, descend_once, local_retries, fallback_retries, vary_r, stable })
}

/// Skips the class of each OSD, the names of the classes, and each bucket's copy for each class.
fn skip_device_classes(input: &mut Decoder<'_>) -> Result<(), DecodeError> {
    skip_list(input, Decoder::array::<8>)?;
    skip_list(input, |input| input.i32().and_then(|_| input.bytes()))?;
    skip_list(input, |input| input.i32().and_then(|_| skip_list(input, Decoder::array::<8>)))
}

fn weight_set(input: &mut Decoder<'_>) -> Result<WeightSet, DecodeError> {
    input.list(|input| {
        let id = !input.i32()?;
        let weights = input.list(|input| input.list(Decoder::u32))?;
        Ok((id, Replacement { weights, ids: input.list(Decoder::i32)? }))
    })
}
