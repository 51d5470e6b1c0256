//! Decides, without I/O, which of a session's commands form one request, and when that is sent.
//!
//! A *stream* is a run of reads or of writes, each of which begins where the last one has ended. Its *depth* is the number of
//! its open commands, plus the completed ones that the host has yet to replace. A batch has half of that depth, so that one
//! request is at the OSD while the host fills the next.

use std::ops::Range;

use crate::backend::MergeLimits;

/// The number of streams that a session follows. A datastore has one for each virtual disk that is busy.
const STREAMS: usize = 32;
/// With this many requests in flight, more of them would only wait at the OSD.
const REQUESTS_MAX: u32 = 4;
/// Far below librbd's limit on the buffers of a write.
const MEMBERS_MAX: u32 = 256;

/// The commands that can be in one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    /// The address of the back end.
    pub(super) backend: usize,
    pub(super) is_write: bool,
}

/// Names a stream until its slot goes to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamId {
    slot: u8,
    generation: u32,
}

/// The result of [`Streams::enter`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Entered {
    /// The command is a request of its own, which starts now.
    Alone(StreamId),
    /// The caller must [add](Streams::add) the command to the stream's batch.
    Held(StreamId),
}

/// Commands that wait for their request. `B` is the caller's part.
struct Batch<B> {
    range: Range<u64>,
    members: u32,
    contents: B,
}

struct Stream<B> {
    kind: Kind,
    /// The offset that continues the stream.
    next: u64,
    generation: u32,
    last_used: u64,
    /// The commands that are held or in flight.
    open: u32,
    /// The completed commands that the host has not replaced.
    owed: u32,
    requests: u32,
    batch: Option<Batch<B>>,
}

impl<B> Stream<B> {
    fn batch_size(&self) -> u32 {
        ((self.open + self.owed) / 2).min(MEMBERS_MAX)
    }

    /// Ends the batch, whose request the caller sends.
    fn take(&mut self) -> Option<B> {
        let batch = self.batch.take()?;
        self.requests += 1;
        Some(batch.contents)
    }
}

/// The streams of one session.
pub(super) struct Streams<B> {
    all: Vec<Stream<B>>,
    uses: u64,
}

impl<B> Default for Streams<B> {
    fn default() -> Self {
        Self { all: Vec::new(), uses: 0 }
    }
}

impl<B> Streams<B> {
    /// Counts a new command in its stream. Returns `None` if it is in none.
    #[inline]
    pub(super) fn enter(&mut self, kind: Kind, range: Range<u64>, limits: MergeLimits) -> Option<Entered> {
        if 2 * (range.end - range.start) > limits.bytes_max(kind.is_write) {
            return None;
        }
        self.uses += 1;
        let Some(slot) = self.all.iter().position(|it| it.next == range.start && it.kind == kind) else {
            return self.begin(kind, range.end).map(Entered::Alone);
        };
        let stream = &mut self.all[slot];
        (stream.next, stream.last_used) = (range.end, self.uses);
        (stream.open, stream.owed) = (stream.open + 1, stream.owed.saturating_sub(1));
        let id = StreamId { slot: slot as u8, generation: stream.generation };
        if stream.batch.is_some() || stream.batch_size() > 1 {
            return Some(Entered::Held(id));
        }
        stream.requests += 1;
        Some(Entered::Alone(id))
    }

    /// Begins a stream with a request, in place of the one that has been unused the longest.
    fn begin(&mut self, kind: Kind, next: u64) -> Option<StreamId> {
        let (last_used, generation) = (self.uses, self.uses as u32);
        let new = Stream { kind, next, generation, last_used, open: 1, owed: 0, requests: 1, batch: None };
        if self.all.len() < STREAMS {
            self.all.push(new);
            return Some(StreamId { slot: self.all.len() as u8 - 1, generation });
        }
        let unheld = self.all.iter_mut().enumerate().filter(|(_, it)| it.batch.is_none());
        let (slot, oldest) = unheld.min_by_key(|(_, it)| it.last_used)?;
        *oldest = new;
        Some(StreamId { slot: slot as u8, generation })
    }

    /// Adds the command that has just [entered](Self::enter) to its stream's batch. `extend` gets the batch's contents, if
    /// it has begun. Returns the batches that must be sent now: an earlier one without room, and a complete one.
    pub(super) fn add(
        &mut self,
        id: StreamId,
        range: Range<u64>,
        limits: MergeLimits,
        extend: impl FnOnce(Option<B>) -> B,
    ) -> [Option<B>; 2] {
        let stream = &mut self.all[usize::from(id.slot)];
        let bytes_max = limits.bytes_max(stream.kind.is_write);
        let fits = |start: u64, end: u64| {
            end - start <= bytes_max && start / limits.boundary == (end - 1) / limits.boundary
        };
        let has_room = stream.batch.as_ref().is_none_or(|batch| fits(batch.range.start, range.end));
        let earlier = if has_room { None } else { stream.take() };
        let (start, members, contents) = match stream.batch.take() {
            Some(batch) => (batch.range.start, batch.members + 1, Some(batch.contents)),
            None => (range.start, 1, None),
        };
        stream.batch = Some(Batch { range: start..range.end, members, contents: extend(contents) });
        let is_complete = members >= stream.batch_size() || !fits(start, 2 * range.end - range.start);
        [earlier, if is_complete { stream.take() } else { None }]
    }

    /// Counts a command as completed. `ends_request` is true for one command of each request. Returns whether the stream has
    /// a batch, which may be due now.
    #[inline]
    pub(super) fn leave(&mut self, id: StreamId, ends_request: bool) -> bool {
        let stream = &mut self.all[usize::from(id.slot)];
        if stream.generation != id.generation {
            return false;
        }
        (stream.open, stream.owed) = (stream.open - 1, stream.owed + 1);
        stream.requests -= u32::from(ends_request);
        stream.batch.is_some()
    }

    /// Ends the batches that gain nothing by waiting, or that `is_late` selects. Call this function when the session has no
    /// more input.
    pub(super) fn take_due(&mut self, is_late: impl Fn(&B) -> bool, due: &mut Vec<B>) {
        for stream in &mut self.all {
            let Some(batch) = &stream.batch else { continue };
            let may_grow = (stream.requests > 0 && stream.owed > 0) || stream.requests >= REQUESTS_MAX;
            if may_grow && !is_late(&batch.contents) {
                continue;
            }
            // The host may have lowered its depth. With fast OSDs, its batches are never late.
            if may_grow {
                stream.owed = 0;
            } else if stream.requests == 0 {
                stream.owed /= 2;
            }
            due.extend(stream.take());
        }
    }

    /// The batches that still wait.
    pub(super) fn held(&self) -> impl Iterator<Item = &B> {
        self.all.iter().filter_map(|stream| Some(&stream.batch.as_ref()?.contents))
    }
}

#[cfg(test)]
mod tests;
