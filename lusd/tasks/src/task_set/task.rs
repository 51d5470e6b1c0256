//! The record that a command has from its arrival to its response, and the ways in which it can wait or end.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lusd_block::cancel::CancelToken;
use lusd_block::lu::Unit;
use lusd_block::memory::Charge;
use lusd_block::stale::{ALL_BLOCKS, LU_STATE, blocks_of};
use lusd_block::stats::io::Kind;
use lusd_block::work::{TaskStamp, Work};
use lusd_sam::{Cdb, CommandResult, ScsiCommand, Serial, TaskAttribute, TaskTag};
use lusd_scsi::{CheckCondition, Fault, Lun, MAX_TRANSFER_BYTES, Plan, Range, Status, Step, opcode};
use smallvec::{SmallVec, smallvec};

use super::full_pool::FullPoolState;
use crate::refusal::Refusal;
use crate::session::response_order::Ticket;

pub(super) type Blocks = SmallVec<[Range; 1]>;

/// An outstanding command.
pub(super) struct Task {
    pub(super) tag: TaskTag,
    pub(super) lun: Lun,
    pub(super) unit: Arc<Unit>,
    pub(super) cdb: Cdb,
    pub(super) attribute: TaskAttribute,
    pub(super) command_sn: Serial,
    /// Bytes of Data-In that the host expects.
    pub(super) read_len: u32,
    /// Bytes of Data-Out to receive.
    pub(super) write_len: u32,
    /// Bytes of Data-Out that the host may send without a request.
    pub(super) unsolicited_len: u32,
    pub(super) stamp: TaskStamp,
    /// `None` while the command is meant for another daemon.
    pub(super) plan: Option<Plan>,
    pub(super) intake: Intake,
    pub(super) data: Bytes,
    pub(super) charge: Option<Charge>,
    /// Bytes of buffer memory that the task has yet to reserve.
    pub(super) missing: usize,
    /// True if the task has had backlog in place of its buffer. Its unsolicited data may then have arrived unreported.
    pub(super) had_backlog: bool,
    /// True for a read or write of an NVMe Copy, or of another daemon's EXTENDED COPY. It has the copy's time of arrival.
    pub(super) is_copy_step: bool,
    /// True if the command's forwarder forbids its writes.
    pub(super) is_write_protected: bool,
    /// For a write of another daemon's copy, the number of its lease and the time from which that lasts.
    pub(super) lease: Option<Box<(NonZeroU64, Instant)>>,
    /// The last attempt to forward the command.
    pub(super) attempt: Option<Box<Attempt>>,
    pub(super) full_pool: FullPoolState,
}

/// The progress of a command's Data-Out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Intake {
    /// The transport has not been told what to do with the data, and reads no further input.
    Undecided,
    Receiving,
    Complete,
}

/// One attempt to have the LU's owner execute a command.
pub(super) struct Attempt {
    pub(super) sent: Instant,
    pub(super) cancel: Rc<CancelToken>,
    /// The error for the host, if this daemon has cancelled the attempt on its own.
    pub(super) fault: Cell<Option<Fault>>,
    /// True if the owner has returned the change until its host has answered a ping.
    pub(super) needs_answer: bool,
    /// True if a later command on the same blocks has not waited for this change, which must therefore not be sent again.
    pub(super) is_overtaken: Cell<bool>,
    /// Receives the ticket of the owner's response, if the session allows several connections.
    pub(super) ticket: Option<Rc<Cell<Option<Ticket>>>>,
}

impl Attempt {
    /// Cancels the command. Its outcome follows once the owner has completed or aborted it.
    pub(super) fn cancel(&self, fault: Option<Fault>) {
        self.fault.set(fault);
        self.cancel.cancel();
    }
}

/// The state of an outstanding task.
pub(super) enum State {
    /// Not started. The number is the table's progress at the last attempt.
    Waiting(Wait, u64),
    /// Executing on this daemon.
    Running(Operation),
    /// Handed to the forwarder.
    Forwarded,
    /// An aborted EXTENDED COPY that waits for another daemon to finish or drop its current step, and then has this end.
    Cancelling(Box<End>),
    /// Completed with this end, which a response fence holds back.
    Held(Box<(Ticket, End)>),
    /// Ended while the initiator was sending requested Data-Out. The task waits for it until this time, and has this end.
    Draining(Instant, Box<End>),
}

impl State {
    /// Returns true if the task waits for anything but memory, quota, Data-Out or its outcome.
    #[inline]
    pub(super) fn is_blocked(&self) -> bool {
        match self {
            Self::Waiting(wait, _) => {
                !matches!(wait, Wait::Input | Wait::Quota | Wait::Memory | Wait::DataOut)
            }
            Self::Held(_) | Self::Draining(..) => true,
            Self::Running(_) | Self::Forwarded | Self::Cancelling(_) => false,
        }
    }
}

/// The things that a command can wait for, in the order in which it needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Memory for unsolicited data. The connection reads no input meanwhile.
    Input,
    /// QoS quota.
    Quota,
    /// Memory for a read buffer or for solicited data.
    Memory,
    DataOut,
    /// The refresh of the image size with this number, so that READ CAPACITY gives the same size on every path.
    Capacity(u64),
    /// This time, at which a command is sent again that the owner had no room for.
    Retry(Instant),
    /// An ORDERED or HEAD OF QUEUE task, or a reset that the host has sent earlier.
    Order,
    /// This older task of the connection on the same blocks, which is a late change or waits at the gate.
    Behind(TaskTag),
    /// The writer role of an NVMe controller.
    Role,
    /// The host's answer to a ping.
    Host,
    /// The LU's gate or a range lock, with the gate's version before the last attempt.
    Gate(u64),
    /// Room in the LU's pool.
    Room,
}

/// Describes a running task for its response and for the statistics.
#[derive(Clone, Copy)]
pub(super) struct Operation {
    pub(super) submitted: Instant,
    /// Byte offset of the first block accessed, for the INFORMATION field of sense data.
    pub(super) offset: u64,
    pub(super) kind: Kind,
    pub(super) writes: bool,
    /// True if the LU's queue of reservation requests executes the command.
    pub(super) reserves: bool,
}

/// The ways in which a task ends.
#[derive(Debug)]
pub(super) enum End {
    /// GOOD, with the Data-In that the plan has announced.
    Good(Bytes),
    /// GOOD, with Data-In whose length was not known in advance.
    Data(Bytes),
    Check(CheckCondition),
    Refused(Refusal),
    /// Another nexus has aborted the task, which certainly arrived before. The host may get no status (SAM-5 5.6).
    Cleared,
    /// The response of the LU's owner.
    Relayed(Box<CommandResult>),
    /// The command returns to its forwarder, because this daemon does not serve the LU.
    NotHere,
    /// The command returns to its forwarder, which alone can end this wait.
    Returned(Wait),
    /// No response.
    Silent,
}

impl End {
    pub(super) fn is_good(&self) -> bool {
        match self {
            Self::Relayed(answer) => answer.status == Status::Good as u8,
            end => matches!(end, Self::Good(_) | Self::Data(_)),
        }
    }
}

/// The reason why a task does not reach the next step.
pub(super) enum Halt {
    Wait(Wait),
    End(End),
}

impl From<Wait> for Halt {
    fn from(wait: Wait) -> Self {
        Self::Wait(wait)
    }
}

impl<T: Into<End>> From<T> for Halt {
    fn from(end: T) -> Self {
        Self::End(end.into())
    }
}

impl From<Refusal> for End {
    fn from(reason: Refusal) -> Self {
        Self::Refused(reason)
    }
}

impl From<CheckCondition> for End {
    fn from(check: CheckCondition) -> Self {
        Self::Check(check)
    }
}

impl From<Fault> for End {
    fn from(fault: Fault) -> Self {
        Self::Check(fault.into())
    }
}

impl Task {
    #[inline]
    pub(super) fn new(command: &ScsiCommand, lun: Lun, unit: Arc<Unit>, stamp: TaskStamp) -> Self {
        let length = command.expected_data_transfer_length;
        Self {
            tag: command.tag,
            lun,
            unit,
            cdb: command.cdb.clone(),
            attribute: command.attribute,
            command_sn: command.command_sn,
            read_len: if command.read { length } else { 0 },
            write_len: if command.write { length } else { 0 },
            unsolicited_len: command.unsolicited_length,
            stamp,
            plan: None,
            intake: Intake::Undecided,
            data: Bytes::new(),
            charge: None,
            missing: 0,
            had_backlog: false,
            is_copy_step: false,
            is_write_protected: false,
            lease: None,
            attempt: None,
            full_pool: FullPoolState::default(),
        }
    }

    /// Prepares the command for being forwarded.
    pub(super) fn clear_plan(&mut self) {
        self.plan = None;
        self.write_len = self.write_len.min(MAX_TRANSFER_BYTES as u32);
        self.update_missing();
    }

    /// Works out the memory that the task lacks, after its plan has changed.
    #[inline(always)]
    pub(super) fn update_missing(&mut self) {
        let reads = match &self.plan {
            Some(Plan { step: Step::Block(op), .. }) if self.unit.reads_into_buffers() => {
                Work::read_bytes_of(op)
            }
            Some(_) => 0,
            None => self.forwarded_read_len() as usize,
        };
        self.missing = (self.write_len as usize + reads).saturating_sub(self.charged());
    }

    /// Returns the memory of the task's buffer.
    #[inline]
    pub(super) fn charged(&self) -> usize {
        self.charge.as_ref().filter(|charge| !charge.is_backlog()).map_or(0, Charge::bytes)
    }

    /// Adds memory. That for the buffer replaces the task's backlog.
    #[inline]
    pub(super) fn add_charge(&mut self, more: Charge) {
        if more.is_backlog() {
            self.had_backlog = true;
        } else {
            self.missing -= more.bytes();
        }
        self.charge = Some(match self.charge.take() {
            Some(charge) if !charge.is_backlog() => charge.join(more),
            _ => more,
        });
    }

    pub(super) fn forwarded_read_len(&self) -> u32 {
        self.read_len.min(MAX_TRANSFER_BYTES as u32)
    }

    pub(super) fn wire_lun(&self) -> u64 {
        u64::from_be_bytes(self.lun.to_wire())
    }

    /// Returns the number of bytes that the CDB asks to transfer, for the residual count.
    #[inline]
    pub(super) fn transfer_length(&self) -> u64 {
        self.plan.as_ref().map_or(0, |plan| plan.transfer_in.max(plan.transfer_out))
    }

    #[inline]
    pub(super) fn block_op(&self) -> Option<&lusd_scsi::BlockOp> {
        if let Some(Plan { step: Step::Block(op), .. }) = &self.plan { Some(op) } else { None }
    }

    pub(super) fn is_for(&self, unit: &Arc<Unit>) -> bool {
        Arc::ptr_eq(&self.unit, unit)
    }

    pub(super) fn is_older_than(&self, other: &Self) -> bool {
        self.command_sn.is_before(other.command_sn)
    }

    /// Returns true if the host need not send anything more for the task to start.
    pub(super) fn may_have_data(&self) -> bool {
        self.intake == Intake::Complete || self.had_backlog && self.write_len <= self.unsolicited_len
    }

    /// Returns true for the commands that a healthy disk completes quickly.
    pub(super) fn is_brief(&self) -> bool {
        opcode::is_read_or_write(&self.cdb) || opcode::is_test_unit_ready(&self.cdb)
    }

    pub(super) fn is_copy(&self) -> bool {
        opcode::is_extended_copy(&self.cdb)
    }

    /// Returns true if a task that has not started here may change the medium, the reservations or the mode pages.
    pub(super) fn may_change(&self) -> bool {
        self.plan.as_ref().map_or_else(|| !lusd_scsi::is_repeatable(&self.cdb), |plan| plan.step.may_change())
    }

    pub(super) fn is_overtaken(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.is_overtaken.get())
    }

    /// Returns the blocks that a task that has not started here may access.
    pub(super) fn blocks(&self) -> Blocks {
        if let Some(op) = self.block_op() {
            return blocks_of(op).into();
        }
        if opcode::is_test_unit_ready(&self.cdb) || opcode::is_flush(&self.cdb) {
            return smallvec![];
        }
        if opcode::reports_state(&self.cdb) {
            return smallvec![LU_STATE];
        }
        let size = self.unit.scsi.block_size().bytes();
        let range = |(lba, count): (u64, u64)| {
            lba.checked_add(count)?.checked_mul(size).map(|_| Range { offset: lba * size, len: count * size })
        };
        opcode::extents(&self.cdb, &self.data)
            .and_then(|extents| extents.into_iter().map(range).collect())
            .unwrap_or_else(|| smallvec![ALL_BLOCKS])
    }

    /// Returns the blocks on which older changes must go first. A write checks the reservations and the write protection
    /// when it starts, so a change of these need not wait for it.
    pub(super) fn awaited_blocks(&self) -> Blocks {
        let accesses_no_block = match &self.plan {
            Some(_) => self.block_op().is_none() && !self.is_copy(),
            None => opcode::changes_reservation(&self.cdb),
        };
        if accesses_no_block { smallvec![LU_STATE] } else { self.blocks() }
    }
}
