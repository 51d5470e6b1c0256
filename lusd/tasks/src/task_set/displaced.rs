//! Forwards a command that was accepted for local execution, but had not started when its LU left this daemon.

use bytes::Bytes;
use lusd_block::memory::Charge;
use lusd_sam::{Cdb, ScsiCommand, TaskAttribute, TaskTag, Transport};
use lusd_scsi::AccessState;

use super::Tasks;
use super::forwarding::{ForwardedTask, LocalParts, not_here};
use super::table::TaskTable;
use super::task::{ScsiTask, TaskContext};
use crate::response::{check_condition, end_aborted, reject_unmapped, send_moved};

/// The parts of a command that neither its plan nor its transport keeps.
#[derive(Clone, Copy)]
struct Header {
    cdb: [u8; 16],
    length: u32,
    read: bool,
    write: bool,
}

/// What it takes to restore the local commands of a connection.
#[derive(Default)]
pub(super) struct Originals {
    /// Indexed by [`TaskTag::slot`]. `None` for a CDB of more than 16 bytes.
    headers: Vec<Option<Header>>,
    /// The parameter lists of reservation commands and MODE SELECT. Those of ended tasks are removed lazily.
    parameters: Vec<(TaskTag, Bytes)>,
}

impl Originals {
    #[inline]
    pub(super) fn save(&mut self, command: &ScsiCommand) {
        let &ScsiCommand { tag, read, write, expected_data_transfer_length: length, .. } = command;
        if self.headers.len() <= tag.slot() {
            self.headers.resize(tag.slot() + 1, None);
        }
        self.headers[tag.slot()] =
            command.cdb.as_slice().try_into().ok().map(|cdb| Header { cdb, length, read, write });
    }

    pub(super) fn save_parameters(&mut self, tag: TaskTag, data: Bytes, table: &TaskTable) {
        self.parameters.retain(|(other, _)| table.has(*other));
        self.parameters.push((tag, data));
    }

    pub(super) fn parameters(&self, tag: TaskTag) -> Bytes {
        self.parameters
            .iter()
            .find(|(other, _)| *other == tag)
            .map(|(_, data)| data.clone())
            .unwrap_or_default()
    }

    fn restore(&self, tag: TaskTag, proto: &impl Transport) -> Option<ScsiCommand> {
        let (Header { cdb, length, read, write }, task) = (self.headers[tag.slot()]?, proto.task(tag)?);
        Some(ScsiCommand {
            tag,
            command_id: task.command_id,
            lun: task.lun,
            cdb: Cdb::from_parts(&cdb, None),
            attribute: TaskAttribute::Simple,
            read,
            write,
            expected_data_transfer_length: length,
            unsolicited_length: 0,
            bidi_read_length: None,
            immediate: task.immediate,
            command_sn: task.command_sn,
            note: None,
        })
    }
}

impl Tasks {
    /// Sends a task after its LU. A peer's task returns to that peer instead.
    #[cold]
    pub(super) fn follow_lu(
        &mut self,
        ScsiTask { tag, lun, unit, stamp }: ScsiTask,
        data: Bytes,
        charge: Option<Charge>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let Some(slot) = self.luns.get_mapped(lun, &unit) else {
            return reject_unmapped(cx.proto, tag, &unit, 0);
        };
        // The next owner knows nothing of these aborts.
        if stamp.is_aborted(&unit) || slot.nexus.aborts() != stamp.aborts {
            return end_aborted(cx.proto, tag, &unit, self.forwarding.reports_abort(), 0);
        }
        if self.forwarding.is_from_peer() {
            return not_here(cx.proto, tag);
        }
        if self.forwarding.forwarder(&unit, &self.nexus, cx).is_none()
            && unit.scsi.access() != AccessState::Serving
        {
            let check = unit.scsi.not_serving_sense(Some(&slot.nexus));
            return check_condition(cx.proto, tag, &check, Some(&unit), 0);
        }
        // Later commands may already be at the next owner, and only the host can restore an order.
        let is_simple = self.order.is_idle() && !self.forwarding.has_ordered();
        let Some(command) = self.originals.restore(tag, cx.proto).filter(|_| is_simple) else {
            return send_moved(cx.proto, tag, &unit);
        };
        let forwarded = ForwardedTask::displaced(LocalParts { unit, command, data, charge, stamp }, cx.now);
        self.advance_forwarded(tag, forwarded, cx);
    }
}
