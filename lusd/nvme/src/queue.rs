//! The [`Queue`] state machine: its state, the receive loop, and the methods that move bytes.

mod backoff;
mod completion;
mod copy;
mod data_out;
mod erase;
mod fused;
mod submission;
mod table;
mod transport;

use std::collections::{BTreeSet, VecDeque};
use std::io::IoSlice;
use std::time::Instant;

use bytes::BytesMut;

use crate::framer::Framer;
use crate::output::Output;
use crate::pdu::{self, Pdu};
use crate::{CloseReason, Config, Digests, Event, ProtocolError, Status};
use copy::CopyLimits;
use table::{Slot, Table};

/// The rest of a PDU is read directly into the task's buffer only if at least this many bytes remain. For less data,
/// the extra read call costs more than a copy from the staging buffer.
const DIRECT_BYTES_MIN: usize = 8 << 10;

/// Entries that a host may leave unused in a full queue. A ring has one empty entry, and Linux keeps one for Connect.
const ENTRIES_UNUSED_MAX: usize = 2;

/// The properties of a namespace that the translation of its commands depends on.
#[derive(Clone, Copy, Debug)]
pub struct NamespaceLimits {
    /// Identifies the disk that has the namespace ID at present.
    pub disk: u128,
    /// The block size, 512 or more.
    pub block_bytes: u32,
    /// The most blocks that one task zeroes, at least 1.
    pub write_zeroes_blocks_max: u32,
    /// The most blocks that one task deallocates, at least 1.
    pub deallocate_blocks_max: u32,
}

/// Returns the limits of a namespace, or the status with which its commands fail.
type Namespaces<'a> = &'a mut dyn FnMut(u32) -> Result<NamespaceLimits, Status>;

/// Destination for the next socket read.
#[derive(Debug)]
pub struct ReadTarget<'a> {
    /// Buffer to append to, without exceeding its capacity.
    pub buf: &'a mut BytesMut,
    /// Maximum number of bytes to read. Zero means that reading is paused.
    pub limit: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the ICReq.
    New,
    /// Waiting for a successful Connect.
    Initialized,
    Connected,
    Closed,
}

/// One NVMe/TCP connection of a target: a submission queue and its completion queue.
#[derive(Debug)]
pub struct Queue {
    config: Config,
    now: Instant,
    phase: Phase,
    framer: Framer,
    out: Output,
    events: VecDeque<Event>,
    commands: Table,
    /// Number of commands that the task layer has.
    tasks_len: usize,
    /// The Connect or task whose event must be answered before more input is processed.
    offered: Option<Slot>,
    /// The command whose data is in the current PDU.
    receiving: Option<Slot>,
    /// True if the last [`ReadTarget`] pointed at a command's buffer.
    direct: bool,
    /// True if the last read was direct. Another large PDU probably follows, so the next staged read is kept short.
    follows_direct: bool,
    /// True once a command has reached the task layer, so that the staging buffer may grow.
    serves_io: bool,
    queue_id: u16,
    entries: u16,
    /// The submission queue head, or `None` if the host has disabled flow control.
    head: Option<u16>,
    fused: fused::Expected,
    /// When the next delayed completion is due.
    next_timeout: Option<Instant>,
    /// At most one for each namespace.
    backoffs: Vec<backoff::Backoff>,
    /// Commands that the task layer has abandoned, until it answers the request to abort them.
    aborted: Vec<u16>,
    /// False if no Deallocate, Write Zeroes or Copy can take its next step.
    may_have_step: bool,
    allows_copy: bool,
    copy_limits: CopyLimits,
    /// See [`Queue::note_reused_namespace`].
    reused_namespaces: BTreeSet<u32>,
    withholds_path_errors: bool,
}

impl Queue {
    /// Creates the state for a newly accepted TCP connection.
    #[must_use]
    pub fn new(config: Config, now: Instant) -> Self {
        Self {
            config,
            now,
            phase: Phase::New,
            framer: Framer::new(),
            out: Output::default(),
            events: VecDeque::new(),
            commands: Table::default(),
            tasks_len: 0,
            offered: None,
            receiving: None,
            direct: false,
            follows_direct: false,
            serves_io: false,
            queue_id: 0,
            entries: config.queue_entries,
            head: Some(0),
            fused: fused::Expected::Nothing,
            next_timeout: None,
            backoffs: Vec::new(),
            aborted: Vec::new(),
            may_have_step: false,
            allows_copy: false,
            copy_limits: CopyLimits::new(0),
            reused_namespaces: BTreeSet::new(),
            withholds_path_errors: false,
        }
    }

    /// Returns the buffer and size limit for the next socket read. After appending bytes, call [`Queue::received`]
    /// before any other method.
    pub fn read_target(&mut self) -> ReadTarget<'_> {
        let limit = self.framer.direct_remaining();
        let direct =
            self.receiving.filter(|slot| limit >= DIRECT_BYTES_MIN && self.commands[*slot].keeps_data());
        self.direct = direct.is_some();
        if let Some(slot) = direct {
            return ReadTarget { buf: &mut self.commands[slot].buf, limit };
        }
        let (buf, free) = self.framer.staging(if self.serves_io { self.config.staging_bytes } else { 0 });
        ReadTarget { buf, limit: if self.follows_direct { free.min(DIRECT_BYTES_MIN) } else { free } }
    }

    /// Records that `n` bytes were appended to the last [`ReadTarget`].
    pub fn received(&mut self, n: usize) {
        self.follows_direct = std::mem::take(&mut self.direct);
        if let Some(slot) = self.receiving.filter(|_| self.follows_direct) {
            let buf = &self.commands[slot].buf;
            self.framer.received_direct(&buf[buf.len() - n..]);
        } else if self.is_closed() {
            self.framer.discard();
        }
    }

    /// Returns the next event, or `None` if more input is needed, an earlier event must be answered, or output must be
    /// sent first.
    ///
    /// `namespace` gets the namespace id of each I/O command. It returns the namespace's limits, or the
    /// status with which the command fails.
    pub fn poll(
        &mut self,
        now: Instant,
        mut namespace: impl FnMut(u32) -> Result<NamespaceLimits, Status>,
    ) -> Option<Event> {
        self.now = now;
        self.next_event(&mut namespace)
    }

    fn next_event(&mut self, namespaces: Namespaces<'_>) -> Option<Event> {
        loop {
            match self.events.pop_front() {
                // The task has ended since its data became complete.
                Some(Event::DataOut { tag, .. } | Event::DataOutFailed { tag, .. })
                    if self.commands.task(tag).is_none() => {}
                Some(event) => return Some(event),
                None if self.is_closed() || self.is_waiting() || self.is_output_full() => return None,
                None => match self.step(namespaces) {
                    Ok(true) => {}
                    Ok(false) => return None,
                    Err(reason) => self.close_for(reason),
                },
            }
        }
    }

    /// Handles the next header or continues the current data. Returns false if more input is needed. After an error,
    /// the offending header is still buffered.
    fn step(&mut self, namespaces: Namespaces<'_>) -> Result<bool, CloseReason> {
        if let Some(slot) = self.receiving {
            return Ok(self.receive_data(slot));
        }
        if self.may_have_step {
            self.may_have_step = self.offer_erase_step(namespaces) || self.offer_copy_step(namespaces);
            return Ok(true);
        }
        let Some(head) = pdu::parse(self.framer.buffered(), self.framer.digests)? else { return Ok(false) };
        match (&head.pdu, self.phase) {
            (&Pdu::Terminate { status, information }, _) => {
                return Err(CloseReason::Terminated(status, information));
            }
            (&Pdu::Initialize { digests, data_alignment }, Phase::New) => {
                self.framer.digests = digests;
                self.out.initialize(digests, data_alignment);
                self.phase = Phase::Initialized;
            }
            (Pdu::Initialize { .. }, _) => return Err(ProtocolError::Sequence("a second ICReq").into()),
            (_, Phase::New) => return Err(ProtocolError::Sequence("a PDU before the ICReq").into()),
            (Pdu::Command(sqe), _) => self.submit(sqe, head.data_len, namespaces)?,
            (&Pdu::Data { cid, transfer_tag, offset }, _) => {
                self.begin_data(cid, transfer_tag, offset, head.data_len)?
            }
        }
        self.framer.consume_head(&head);
        Ok(true)
    }

    /// True if input processing is paused until the caller answers an event.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.offered.is_some()
    }

    /// True if input processing is paused until output has been sent.
    #[must_use]
    pub fn is_output_full(&self) -> bool {
        self.out.overhead() >= self.config.output_bytes_high
    }

    /// True once [`Event::Closed`] was queued.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// The digests that the host asked for.
    #[must_use]
    pub fn digests(&self) -> Digests {
        self.framer.digests
    }

    /// Number of commands whose completion has not been queued yet.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.commands.len()
    }

    /// If the host can submit no further command, returns when the queue last began a command or a step of one.
    #[must_use]
    pub fn full_since(&self) -> Option<Instant> {
        if self.outstanding() + ENTRIES_UNUSED_MAX < usize::from(self.entries) {
            return None;
        }
        self.commands.iter().map(|(_, entry)| entry.arrived).max()
    }

    /// Returns the namespace id of each outstanding command, or of its current step.
    pub fn busy_namespaces(&self) -> impl Iterator<Item = u32> {
        self.commands.iter().map(|(_, entry)| entry.nsid())
    }

    /// Fills `slices` with pending output for one vectored write. Returns the number of slices filled.
    pub fn fill_io_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.out.fill(slices)
    }

    /// Upper bound on the number of slices needed for all pending output.
    #[must_use]
    pub fn io_slices(&self) -> usize {
        self.out.slices()
    }

    /// Records that `n` bytes of the slices from [`Queue::fill_io_slices`] were written.
    ///
    /// # Panics
    /// If `n` exceeds the queued output.
    pub fn sent(&mut self, n: usize) {
        self.out.sent(n);
    }

    /// Number of bytes waiting to be written.
    #[must_use]
    pub fn output_len(&self) -> usize {
        self.out.queued()
    }

    /// Frees the memory that a burst of commands has left behind, unless a command is outstanding.
    pub fn shrink_if_idle(&mut self) {
        if self.outstanding() == 0 {
            self.framer.shrink();
            self.commands.shrink();
        }
    }

    /// Stops processing input. Commands can still be ended, but no further output is queued.
    pub fn close(&mut self) {
        self.close_for(CloseReason::Daemon);
    }

    fn close_for(&mut self, reason: CloseReason) {
        if self.is_closed() {
            return;
        }
        if let CloseReason::Protocol(error) = reason {
            self.out.terminate(error, self.framer.buffered());
        }
        self.phase = Phase::Closed;
        self.receiving = None;
        self.framer.discard();
        self.events.clear();
        self.events.push_back(Event::Closed(reason));
    }
}
