//! Runs a checked rule for one input.

mod indep;

use super::bucket::{Bucket, WeightSet};
use super::hash::hash2;
use super::rule::{Search, Step};
use super::{ItemId, MAX_HASHES, OsdList, WEIGHT_ONE, slot_of};
use crate::osdmap::Unsupported;
use crate::pg::OsdId;

/// The state of one placement.
pub(super) struct Selector<'a> {
    buckets: &'a [Option<Bucket>],
    weight_set: Option<&'a WeightSet>,
    reweight: &'a dyn Fn(OsdId) -> u32,
    input: u32,
    /// Every draw is charged to this budget, which bounds all loops together.
    hashes_left: usize,
}

/// The result of a search: the item of the wanted type, and the value that the step outputs for it.
struct Found {
    item: ItemId,
    output: ItemId,
}

/// The failures of one search.
#[derive(Default)]
struct Failures {
    total: u32,
    /// Failures since the search last started from its root.
    local: u32,
}

impl<'a> Selector<'a> {
    pub(super) fn new(
        buckets: &'a [Option<Bucket>],
        weight_set: Option<&'a WeightSet>,
        reweight: &'a dyn Fn(OsdId) -> u32,
        input: u32,
    ) -> Self {
        Self { buckets, weight_set, reweight, input, hashes_left: MAX_HASHES }
    }

    pub(super) fn run(mut self, steps: &[Step], replicas: usize) -> Result<OsdList, Unsupported> {
        let (mut result, mut working) = (OsdList::new(), OsdList::new());
        for step in steps {
            match step {
                Step::Take(bucket) => working = OsdList::from_slice(&[*bucket]),
                Step::Choose { count, search, is_indep } => {
                    let count = if *count > 0 { *count } else { count + replicas as i32 };
                    for parent in std::mem::take(&mut working) {
                        if let Some(parent) = self.bucket(parent) {
                            let room = replicas - working.len();
                            let choose = if *is_indep { Self::choose_indep } else { Self::choose };
                            working.extend(choose(&mut self, parent, search, count.max(0) as u32, room)?);
                        }
                    }
                }
                Step::Emit => result.append(&mut working),
            }
        }
        result.truncate(replicas);
        Ok(result)
    }

    /// Runs up to `count` searches for distinct items below `parent`, until `room` of them have succeeded.
    fn choose(
        &mut self,
        parent: &'a Bucket,
        search: &Search,
        count: u32,
        room: usize,
    ) -> Result<OsdList, Unsupported> {
        let (mut items, mut outputs) = (OsdList::new(), OsdList::new());
        for replica in 0..count {
            if items.len() == room {
                break;
            }
            if let Some(found) = self.find(parent, search, replica, &items, &outputs)? {
                items.push(found.item);
                outputs.push(found.output);
            }
        }
        Ok(outputs)
    }

    /// Searches below `root` for a usable item that is not among `items`. `outputs` are the step's outputs for those.
    fn find(
        &mut self,
        root: &'a Bucket,
        search: &Search,
        first_attempt: u32,
        items: &[ItemId],
        outputs: &[ItemId],
    ) -> Result<Option<Found>, Unsupported> {
        let (mut bucket, mut failures) = (root, Failures::default());
        loop {
            let attempt = first_attempt + failures.total;
            let mut collided = false;
            if let Some(item) = self.draw(bucket, search, attempt, failures.local, items.len())? {
                let child = self.bucket(item);
                if child.map_or(0, |child| i32::from(child.level)) != search.level {
                    // An OSD in place of the wanted bucket ends the search without a retry.
                    let Some(child) = child else { return Ok(None) };
                    bucket = child;
                    continue;
                }
                collided = items.contains(&item);
                if !collided && let Some(output) = self.output_for(item, search, attempt, outputs)? {
                    return Ok(Some(Found { item, output }));
                }
            }
            failures.total += 1;
            failures.local += 1;
            if !search.retries_in(bucket, failures.local, collided) {
                if failures.total >= search.tries {
                    return Ok(None);
                }
                (bucket, failures.local) = (root, 0);
            }
        }
    }

    /// Returns the step's output for an item of the wanted type, or `None` if the item is unusable.
    fn output_for(
        &mut self,
        item: ItemId,
        search: &Search,
        attempt: u32,
        outputs: &[ItemId],
    ) -> Result<Option<ItemId>, Unsupported> {
        match (self.bucket(item), search.leaf) {
            (None, _) => Ok(self.accepts(item).then_some(item)),
            (Some(_), None) => Ok(Some(item)),
            (Some(bucket), Some(leaf)) => {
                let position = if leaf.stable { 0 } else { outputs.len() as u32 };
                let first_attempt = position + leaf.attempt_shift.map_or(0, |shift| attempt >> shift);
                let search = Search { level: 0, tries: leaf.tries, leaf: None, ..*search };
                Ok(self.find(bucket, &search, first_attempt, outputs, outputs)?.map(|found| found.output))
            }
        }
    }

    fn draw(
        &mut self,
        bucket: &Bucket,
        search: &Search,
        attempt: u32,
        local_failures: u32,
        position: usize,
    ) -> Result<Option<ItemId>, Unsupported> {
        self.hashes_left = self.hashes_left.checked_sub(bucket.items.len() + 1).ok_or(Unsupported::Limit)?;
        Ok(if search.is_exhaustive_in(bucket, local_failures) {
            bucket.draw_shuffled(self.input, attempt)
        } else {
            bucket.draw(self.input, attempt, self.weight_set.and_then(|set| set.get(&bucket.id)), position)
        })
    }

    /// An OSD accepts the share of all inputs that its reweight value gives.
    fn accepts(&self, osd: OsdId) -> bool {
        hash2(self.input, osd as u32) % WEIGHT_ONE < (self.reweight)(osd)
    }

    /// Returns `None` for an OSD. The check of the rule has shown that every reachable bucket exists.
    fn bucket(&self, item: ItemId) -> Option<&'a Bucket> {
        self.buckets.get(slot_of(item)?)?.as_ref()
    }
}

impl Search {
    /// Whether the next attempt stays in the bucket of the last failure instead of starting from the root.
    fn retries_in(&self, bucket: &Bucket, local_failures: u32, collided: bool) -> bool {
        let fallback_limit = bucket.items.len() + self.fallback_retries as usize;
        (collided && local_failures <= self.local_retries)
            || (self.fallback_retries > 0 && local_failures as usize <= fallback_limit)
    }

    /// Whether weighted draws have failed so often that the bucket's items are tried one by one.
    fn is_exhaustive_in(&self, bucket: &Bucket, local_failures: u32) -> bool {
        (1..local_failures).contains(&self.fallback_retries)
            && local_failures as usize >= bucket.items.len() / 2
    }
}
