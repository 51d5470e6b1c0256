//! The commands of a run, and the values that each block may therefore have.

use std::ops::Range;

use super::store::BLOCK;

#[derive(Debug)]
pub(super) struct Change {
    pub(super) bytes: Range<u64>,
    pub(super) value: u8,
    pub(super) time: Range<u64>,
    pub(super) has_succeeded: bool,
}

/// Data that a read, a snapshot or the stored image has shown.
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) source: &'static str,
    pub(super) offset: u64,
    pub(super) data: Vec<u8>,
    pub(super) time: Range<u64>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    clock: u64,
    /// The first contents with and without the unlisted objects, which any write may uncover.
    pub(super) initial: [Vec<u8>; 2],
    pub(super) changes: Vec<Change>,
    pub(super) observations: Vec<Observation>,
}

impl History {
    pub(super) fn now(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn observe(&mut self, source: &'static str, start: u64, offset: u64, data: Vec<u8>) {
        let time = start..self.now();
        self.observations.push(Observation { source, offset, data, time });
    }

    pub(super) fn check(&self) -> Result<(), String> {
        for seen in &self.observations {
            for (byte, block) in (seen.offset..).step_by(BLOCK as usize).zip(seen.data.chunks(BLOCK as usize))
            {
                if block.iter().any(|value| *value != block[0]) {
                    return Err(format!("torn block at {byte}: {seen:?}"));
                } else if !self.allows(byte, block[0], seen) {
                    return Err(format!("wrong data in {} at {byte}: {seen:?}", seen.source));
                }
            }
        }
        Ok(())
    }

    /// A value is allowed unless a change that began after it was written has succeeded before the observation.
    fn allows(&self, byte: u64, value: u8, seen: &Observation) -> bool {
        let changes = self.changes.iter().filter(|it| it.bytes.contains(&byte));
        let is_earlier = |it: &&Change| it.has_succeeded && it.time.end < seen.time.start;
        let newest = changes.clone().filter(is_earlier).map(|it| it.time.start).max();
        let is_source =
            |it: &Change| it.value == value && it.time.start < seen.time.end && Some(it.time.end) > newest;
        changes.clone().any(is_source)
            || (newest.is_none() && self.initial.iter().any(|it| it[byte as usize] == value))
    }
}
