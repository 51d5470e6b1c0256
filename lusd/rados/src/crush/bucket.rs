//! Buckets, and the draw of one item from a bucket.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::ItemId;
use super::hash::hash3;
use super::log2::negative_log2;

/// An inner node of the hierarchy.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Bucket {
    pub id: ItemId,
    /// The bucket's type, such as host or rack. OSDs have level 0.
    pub level: u16,
    pub items: Vec<ItemId>,
    pub algorithm: Algorithm,
}

/// The way in which a bucket draws. The vectors have one entry for each item.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Algorithm {
    Straw {
        lengths: Vec<u32>,
    },
    Straw2 {
        weights: Vec<u32>,
    },
    /// A uniform, list or tree bucket, or an unknown hash function.
    Unsupported,
}

/// Replacements for the weights of straw2 buckets, by bucket ID.
pub(super) type WeightSet = BTreeMap<ItemId, Replacement>;

/// One bucket's entry in a weight set.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Replacement {
    /// The weights for each replica position. The last entry also covers all later positions.
    pub weights: Vec<Vec<u32>>,
    /// The IDs to hash instead of the items' own, unless empty.
    pub ids: Vec<ItemId>,
}

impl Bucket {
    /// Draws the item for replica `position`. The first of equal draws wins. An empty bucket gives `None`.
    pub(super) fn draw(
        &self,
        input: u32,
        attempt: u32,
        replacement: Option<&Replacement>,
        position: usize,
    ) -> Option<ItemId> {
        let sample = |id: ItemId| hash3(input, id as u32, attempt) as u16;
        let winner = match &self.algorithm {
            Algorithm::Straw { lengths } => index_of_least(
                self.items
                    .iter()
                    .zip(lengths)
                    .map(|(&id, &length)| Reverse(u64::from(sample(id)) * u64::from(length))),
            ),
            Algorithm::Straw2 { weights } => {
                let ids =
                    replacement.map(|new| &new.ids).filter(|ids| !ids.is_empty()).unwrap_or(&self.items);
                let weights = replacement
                    .and_then(|new| new.weights.get(position).or(new.weights.last()))
                    .unwrap_or(weights);
                // Each item gets an exponential waiting time whose rate is its weight, and the shortest wins.
                index_of_least(ids.iter().zip(weights).map(|(&id, &weight)| {
                    negative_log2(sample(id)).checked_div(weight.into()).unwrap_or(u64::MAX)
                }))
            }
            Algorithm::Unsupported => None,
        };
        self.items.get(winner?).copied()
    }

    /// Returns entry `attempt` of a Fisher-Yates shuffle of the items, ignoring weights. The oldest tunables use this
    /// to try every item of a bucket.
    pub(super) fn draw_shuffled(&self, input: u32, attempt: u32) -> Option<ItemId> {
        let len = self.items.len();
        let wanted = (attempt as usize).checked_rem(len)?;
        // Undoing the swaps from last to first finds the entry's origin without storing the permutation.
        let origin = (0..=wanted).rev().fold(wanted, |index, step| {
            let partner = step + hash3(input, self.id as u32, step as u32) as usize % (len - step);
            match index {
                _ if index == step => partner,
                _ if index == partner => step,
                _ => index,
            }
        });
        Some(self.items[origin])
    }
}

fn index_of_least<T: Ord + Copy>(draws: impl Iterator<Item = T>) -> Option<usize> {
    draws.enumerate().min_by_key(|&(_, draw)| draw).map(|(index, _)| index)
}
