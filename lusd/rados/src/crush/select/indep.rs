//! The `indep` steps of a rule. Each position has its own sequence of attempts, so a failed OSD moves no other shard.

use super::Selector;
use crate::crush::bucket::Bucket;
use crate::crush::rule::Search;
use crate::crush::{ItemId, NO_OSD, OsdList};
use crate::osdmap::Unsupported;
use crate::pg::OsdId;

/// The end of one walk down the hierarchy.
enum Descent {
    Found(ItemId),
    EmptyBucket,
    /// An OSD took the place of the wanted bucket.
    WrongLevel,
}

impl<'a> Selector<'a> {
    /// Fills the first `room` of `count` positions with distinct items below `parent`. Each round gives every open
    /// position one attempt.
    pub(super) fn choose_indep(
        &mut self,
        parent: &'a Bucket,
        search: &Search,
        count: u32,
        room: usize,
    ) -> Result<OsdList, Unsupported> {
        let len = room.min(count as usize);
        let (mut items, mut outputs) = (OsdList::new(), OsdList::from_elem(NO_OSD, len));
        let mut open: Vec<usize> = (0..len).collect();
        for round in 0..search.tries {
            for position in std::mem::take(&mut open) {
                let attempt = count.wrapping_mul(round).wrapping_add(position as u32);
                // Only the search for a leaf uses the weights of its position.
                let item = match self.descend(parent, search, attempt, 0)? {
                    Descent::Found(item) if !items.contains(&item) => item,
                    Descent::Found(_) | Descent::EmptyBucket => {
                        open.push(position);
                        continue;
                    }
                    Descent::WrongLevel => continue,
                };
                let output = match (self.bucket(item), search.leaf) {
                    (None, _) => self.accepts(item).then_some(item),
                    (Some(_), None) => Some(item),
                    (Some(bucket), Some(leaf)) => {
                        let search = Search { level: 0, tries: leaf.tries, ..*search };
                        self.find_leaf(bucket, &search, attempt, count, position)?
                    }
                };
                if let Some(output) = output {
                    items.push(item);
                    outputs[position] = output;
                } else {
                    open.push(position);
                    // If `chooseleaf` for the type `osd` finds nothing better, Ceph outputs the last rejected OSD.
                    if item >= 0 && search.leaf.is_some() {
                        outputs[position] = item;
                    }
                }
            }
            if open.is_empty() {
                break;
            }
        }
        Ok(outputs)
    }

    fn find_leaf(
        &mut self,
        bucket: &'a Bucket,
        search: &Search,
        outer_attempt: u32,
        count: u32,
        position: usize,
    ) -> Result<Option<OsdId>, Unsupported> {
        for round in 0..search.tries {
            let attempt = count.wrapping_mul(round).wrapping_add(position as u32).wrapping_add(outer_attempt);
            if let Descent::Found(osd) = self.descend(bucket, search, attempt, position)?
                && self.accepts(osd)
            {
                return Ok(Some(osd));
            }
        }
        Ok(None)
    }

    fn descend(
        &mut self,
        mut bucket: &'a Bucket,
        search: &Search,
        attempt: u32,
        position: usize,
    ) -> Result<Descent, Unsupported> {
        while let Some(item) = self.draw(bucket, search, attempt, 0, position)? {
            let child = self.bucket(item);
            if child.map_or(0, |child| i32::from(child.level)) == search.level {
                return Ok(Descent::Found(item));
            }
            let Some(child) = child else { return Ok(Descent::WrongLevel) };
            bucket = child;
        }
        Ok(Descent::EmptyBucket)
    }
}
