//! Turns a CDB into a [`Plan`]: the data to transfer and the operation to perform.

use bytes::Bytes;

use crate::block::{BlockOp, Comparand};
use crate::cdb::Cdb;
use crate::lun::Lun;
use crate::nexus::NexusLu;
use crate::reservation::{Access, PrOut, ReservationRule, ReserveRequest};
use crate::sbc::{FormatList, OverwriteList, UnmapList, WriteSamePattern};
use crate::sense::{CheckCondition, Fault};
use crate::spc::{self, CopyList, ExtendedCopy, ModeSelect};
use crate::table::{self, Flags, Handler, Row};
use crate::{AccessState, LogicalUnit, Operation, TargetPort};

/// A session's view of its logical units, for REPORT LUNS.
pub trait SessionView {
    /// Calls `each` for every LUN of the session in ascending order, passing the session's per-LU state (`NexusLu`) if
    /// it has any for that LUN.
    fn visit(&self, each: &mut dyn FnMut(Lun, Option<&NexusLu>));
}

/// The context of a command: the addressed LUN, and the target port and session on which the command arrived.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The addressed LUN, or `None` if the address format is unsupported ([`Lun::from_wire`]).
    pub lun: Option<Lun>,
    /// The target port that received the command.
    pub port: &'a TargetPort,
    /// The session that received the command.
    pub session: &'a dyn SessionView,
}

/// The logical unit that a command addresses, together with the state that this LU has for the command's I_T nexus.
#[derive(Clone, Copy)]
pub struct Unit<'a> {
    /// The logical unit.
    pub lu: &'a LogicalUnit,
    /// The state of the command's I_T nexus for this LU: unit attentions and the access that reservations allow.
    pub nexus: &'a NexusLu,
}

impl Unit<'_> {
    /// Whether the medium is protected against writes of this nexus.
    pub(crate) fn is_write_protected(&self) -> bool {
        self.nexus.is_read_only() || self.lu.is_write_protected()
    }

    pub(crate) fn check_writable(&self) -> Result<(), CheckCondition> {
        if self.nexus.is_read_only() { Err(Fault::WriteProtected.into()) } else { self.lu.check_writable() }
    }
}

/// The result of planning a command: its transfer lengths and next step.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    /// Bytes of data-out that the command needs, or 0 if none.
    pub transfer_out: u64,
    /// Number of data-in bytes that the command returns on GOOD status, used for the residual count. Zero for a
    /// reservation command ([`Step::Reserve`]), whose length is known only after execution.
    pub transfer_in: u64,
    /// The action to take once data-out has been received.
    pub step: Step,
    /// If set, the initiator must transfer exactly `transfer_out` bytes of data-out, or the command fails with INVALID
    /// FIELD IN CDB. The value is the offset of the CDB field to report in the sense data.
    pub exact_at: Option<u16>,
}

/// The action that a planned command needs once its data-out has been received.
#[derive(Debug, PartialEq, Eq)]
// An explicit tag is cheaper to test than one that the compiler encodes in a field.
#[repr(u8)]
pub enum Step {
    /// Complete with GOOD status and this data-in, already truncated to the allocation length.
    Reply(Bytes),
    /// Parse data-out with [`Parameters::finish`] to determine the next action.
    Parameters(Parameters),
    /// Submit this operation to the backend.
    Block(BlockOp),
    /// Pass this request to the daemon's reservation handler.
    Reserve(ReserveRequest),
}

impl Step {
    /// Whether the command may change the medium, the reservations or the mode pages.
    pub fn may_change(&self) -> bool {
        match self {
            Self::Reply(_) | Self::Reserve(ReserveRequest::Report(_) | ReserveRequest::Refused) => false,
            Self::Block(op) => op.modifies(),
            Self::Reserve(_) | Self::Parameters(_) => true,
        }
    }
}

/// A command whose action is known only after its data-out (such as a parameter list) has been received and parsed.
#[derive(Debug, PartialEq, Eq)]
pub struct Parameters(pub(crate) ParametersKind);

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParametersKind {
    ModeSelect(ModeSelect),
    SendDiagnostic,
    Unmap(UnmapList),
    WriteSame(WriteSamePattern),
    Copy(CopyList),
    Overwrite(OverwriteList),
    Format(FormatList),
    PrOut(PrOut),
}

/// The remaining action after a command's parameter data has been parsed.
#[derive(Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Complete with GOOD status.
    Done,
    /// Submit this operation to the backend, together with the data-out.
    Block(BlockOp),
    /// Copy between logical units.
    Copy(Box<ExtendedCopy>),
    /// Pass this request to the daemon's reservation handler.
    Reserve(ReserveRequest),
    /// Complete with RESERVATION CONFLICT.
    Conflict,
}

impl Parameters {
    /// Whether this is a MODE SELECT, after which the daemon must persist the mode parameters.
    pub fn sets_mode(&self) -> bool {
        matches!(self.0, ParametersKind::ModeSelect(_))
    }

    /// Whether this is an UNMAP or a WRITE SAME, whose only effect is the block operation that `finish` returns.
    pub fn names_blocks(&self) -> bool {
        matches!(self.0, ParametersKind::Unmap(_) | ParametersKind::WriteSame(_))
    }

    /// Whether this is an EXTENDED COPY.
    pub fn is_copy(&self) -> bool {
        matches!(self.0, ParametersKind::Copy(_))
    }

    /// Validates `data_out` (at most [`Plan::transfer_out`] bytes) and applies any effects that need no medium access.
    pub fn finish(self, unit: Unit<'_>, data_out: &[u8]) -> Result<NextStep, CheckCondition> {
        // Recheck the access state, which may have changed while data-out was arriving.
        let needs_unit = self.0 != ParametersKind::SendDiagnostic;
        if needs_unit && unit.lu.access() != AccessState::Serving {
            return Err(unit.lu.not_serving_sense(Some(unit.nexus)));
        }
        if !self.0.reserved().is_allowed(unit.nexus.access()) {
            return Ok(NextStep::Conflict);
        }
        match self.0 {
            ParametersKind::SendDiagnostic => spc::check_diagnostic_page(data_out),
            ParametersKind::ModeSelect(select) => select.finish(unit, data_out),
            ParametersKind::Unmap(list) => list.finish(unit.lu, data_out),
            ParametersKind::WriteSame(pattern) => pattern.finish(unit.lu, data_out),
            ParametersKind::Copy(list) => list.finish(unit, data_out),
            ParametersKind::Overwrite(list) => list.finish(unit.lu, data_out),
            ParametersKind::Format(list) => list.finish(data_out),
            ParametersKind::PrOut(list) => list.finish(data_out),
        }
    }
}

impl ParametersKind {
    /// Returns the rule that says under which reservations this command is allowed. Must match the command's row in the
    /// command table.
    fn reserved(&self) -> ReservationRule {
        match self {
            ParametersKind::PrOut(_) => ReservationRule::Persistent,
            _ => ReservationRule::Conflict,
        }
    }
}

impl Plan {
    /// GOOD without data.
    pub(crate) fn done() -> Plan {
        Plan { transfer_out: 0, transfer_in: 0, step: Step::Reply(Bytes::new()), exact_at: None }
    }

    /// Creates a plan that completes with GOOD and returns the first `allocation_length` bytes of `data` (SPC-4).
    pub(crate) fn reply(mut data: Vec<u8>, allocation_length: u32) -> Plan {
        data.truncate(usize::try_from(allocation_length).unwrap_or(usize::MAX));
        Plan {
            transfer_out: 0,
            transfer_in: data.len() as u64,
            step: Step::Reply(data.into()),
            exact_at: None,
        }
    }

    /// Creates a plan that submits `op` to the backend, with `transfer_out` bytes of data-out and `transfer_in` bytes
    /// of data-in.
    pub(crate) fn block(op: BlockOp, transfer_out: u64, transfer_in: u64) -> Plan {
        Plan { transfer_out, transfer_in, step: Step::Block(op), exact_at: None }
    }

    pub(crate) fn reserve(request: ReserveRequest) -> Plan {
        Plan { step: Step::Reserve(request), ..Plan::done() }
    }

    pub(crate) fn parameters(kind: ParametersKind, transfer_out: u64) -> Plan {
        Plan { transfer_out, transfer_in: 0, step: Step::Parameters(Parameters(kind)), exact_at: None }
    }

    /// Requires data-out of exactly the planned length. `at` is the offset of the CDB's length field.
    pub(crate) fn exactly(mut self, at: u16) -> Plan {
        self.exact_at = Some(at);
        self
    }

    /// Fits the plan to a data-out buffer of `available` bytes (in iSCSI, the expected data transfer length, or 0 if
    /// the W bit is clear). Call this before receiving data-out. Returns the number of bytes to receive. `transfer_out`
    /// is unchanged, for the residual count.
    ///
    /// A write or compare with less data than the CDB specifies is truncated to whole blocks, so no block is ever
    /// partly written; the host sees a residual overflow. WRITE SAME needs exactly one block, and exclusive operations
    /// need all their data. [`Parameters::finish`] handles short parameter lists.
    pub fn limit_data_out(&mut self, lu: &LogicalUnit, available: u64) -> Result<u64, CheckCondition> {
        if let Some(at) = self.exact_at
            && available != self.transfer_out
        {
            return Err(CheckCondition::invalid_field(at, None));
        }
        let block_bytes = lu.block_size().bytes();
        match &mut self.step {
            Step::Parameters(Parameters(ParametersKind::WriteSame(_)))
            | Step::Block(BlockOp::Compare { comparand: Comparand::OneBlock, .. }) => {
                if available != self.transfer_out {
                    return Err(Fault::InvalidFieldInInformationUnit.into());
                }
            }
            Step::Block(op) if available < self.transfer_out => {
                if let Some(range) = op.transferred_range_mut() {
                    let whole = available - available % block_bytes;
                    range.len = whole;
                    if whole == 0 {
                        self.step = Step::Reply(Bytes::new());
                    }
                    return Ok(whole);
                }
            }
            Step::Reply(_) | Step::Parameters(_) | Step::Block(_) | Step::Reserve(_) => {}
        }
        Ok(available.min(self.transfer_out))
    }

    /// Shortens a read to the initiator's data-in buffer of `available` bytes, so that blocks the host cannot receive
    /// are not read. The length is rounded up to whole blocks, so data-in may still exceed `available`. `transfer_in`
    /// is unchanged, for the residual count.
    pub fn limit_data_in(&mut self, lu: &LogicalUnit, available: u64) {
        if available >= self.transfer_in {
            return;
        }
        if let Step::Block(BlockOp::Read(range)) = &mut self.step {
            range.len = range.len.min(available.next_multiple_of(lu.block_size().bytes()));
            if range.len == 0 {
                self.step = Step::Reply(Bytes::new());
            }
        }
    }
}

/// A command as passed to the handlers that do not require a logical unit.
pub(crate) struct Request<'a> {
    pub(crate) cdb: Cdb,
    pub(crate) context: &'a Context<'a>,
    pub(crate) unit: Option<Unit<'a>>,
}

impl Request<'_> {
    /// Whether the command is addressed to the REPORT LUNS well-known logical unit.
    pub(crate) fn is_to_well_known(&self) -> bool {
        self.context.lun == Some(Lun::REPORT_LUNS)
    }
}

/// Rejects a command that needs the medium while a sanitize or format is running or after one has failed. This check
/// runs before the CDB's fields are validated.
#[cold]
fn check_operation(row: &Row, unit: Unit<'_>) -> Result<(), CheckCondition> {
    if row.flags.has(Flags::NOT_SERVING) || unit.lu.access() != AccessState::Serving {
        return Ok(());
    }
    let checked = unit.lu.check_operation(row.opcode());
    checked.map_err(|check| unit.nexus.attentions().take_for(&unit.lu.attentions, row).unwrap_or(check))
}

/// Plans one command. `unit` is the LU mapped at the addressed LUN, if any.
///
/// Checks run in this order: operation code, sanitize or format state, reserved bits, unit attention, access state,
/// reservations, write protection, the command's own fields, and its LBA range. An `Err` means CHECK CONDITION, with
/// sense data to be sent in the LU's [`LogicalUnit::sense_format`].
pub fn plan(cdb: &[u8], context: &Context<'_>, unit: Option<Unit<'_>>) -> Result<Plan, CheckCondition> {
    let (bytes, len) = (cdb, cdb.len());
    let cdb = Cdb::new(cdb);
    let row = table::find(&cdb, len);
    match unit {
        None if context.lun == Some(Lun::REPORT_LUNS) => spc::plan_well_known(cdb, len, context),
        None => {
            // Respond as SAM-5 specifies for an incorrect logical unit number.
            let Ok(row) = row else { return Err(Fault::LogicalUnitNotSupported.into()) };
            if !row.flags.has(Flags::WITHOUT_UNIT) {
                return Err(Fault::LogicalUnitNotSupported.into());
            }
            row.check(&cdb, len, false)?;
            match row.handler {
                Handler::Target(handler) => handler(&Request { cdb, context, unit }),
                Handler::Unit(_) => Err(Fault::LogicalUnitNotSupported.into()),
            }
        }
        Some(unit) => {
            let row = row?;
            row.check_offered(unit.lu)?;
            if unit.lu.operation() != Operation::None {
                check_operation(row, unit)?;
            }
            row.check(&cdb, len, unit.lu.is_thin())?;
            if !row.flags.has(Flags::DURING_ATTENTION)
                && let Some(attention) = unit.nexus.attentions().take_for(&unit.lu.attentions, row)
            {
                return Err(attention);
            }
            let state = unit.lu.access();
            if let Err(not_ready) = state.check_command(row.flags) {
                // Linux takes a failed READ CAPACITY for the size 0, and does not ask again when the LU returns.
                if state != AccessState::ManualInterventionRequired || !crate::opcode::is_read_capacity(bytes)
                {
                    return Err(not_ready);
                }
            }
            let access = unit.nexus.access();
            // Only the daemon that owns the LU reports RESERVATION CONFLICT: on other daemons the reservation state may
            // be stale.
            let refused = access != Access::Free && !row.reserved_for(&cdb).is_allowed(access);
            if refused && unit.lu.access() == AccessState::Serving {
                return Ok(Plan::reserve(ReserveRequest::Refused));
            }
            if row.flags.has(Flags::WRITES) {
                unit.check_writable()?;
            }
            match row.handler {
                Handler::Unit(handler) => handler(&cdb, unit),
                Handler::Target(handler) => handler(&Request { cdb, context, unit: Some(unit) }),
            }
        }
    }
}
