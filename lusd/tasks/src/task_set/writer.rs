//! Applies the [writer role](crate::writer) to the commands of an NVMe queue, on the LU's owner. A write that may not
//! start waits if its controller belongs to this daemon, and otherwise returns to its forwarder with `NOT_WRITER`.

use std::rc::Rc;

use bytes::Bytes;
use lusd_block::shard::inbox::Outcome;
use lusd_sam::{DataOut, Transport};
use lusd_scsi::{CheckCondition, SenseFormat, SenseKey};

use super::context::TaskContext;
use super::local::running_job;
use super::luns::Slot;
use super::state::Tasks;
use super::task::{Intake, State, Task};
use crate::service::TaskService;
use crate::writer::{Candidate, RoleHandle, RoleRequest};

impl Tasks {
    /// Returns the queue's handle to the writer role of an LU, or `None` for a SCSI initiator.
    fn role<'a>(&self, slot: &'a Slot, service: &TaskService) -> Option<&'a Rc<RoleHandle>> {
        let (controller, host) = (self.nexus.origin().key()?.instance, &self.nexus.initiator().name);
        Some(slot.role().get_or_init(|| {
            Rc::new(service.writers.handle(&slot.unit, host, controller, slot.user(&self.nexus).clone()))
        }))
    }

    /// Returns `None` for a SCSI initiator.
    pub(super) fn candidate(&self, slot: &Slot, service: &TaskService) -> Option<Candidate> {
        Some(Candidate {
            role: self.role(slot, service)?.clone(),
            controller: self.nexus.origin().controller().cloned(),
            block: service.block.clone(),
        })
    }

    /// Returns true if the connection's changes need the writer role of an LU, and it does not have it.
    #[inline]
    pub(super) fn lacks_role(&self, slot: &Slot, cx: &TaskContext<'_, impl Transport>) -> bool {
        self.nexus.profile().abandons_whole_paths && !self.is_writer(slot, cx.service)
    }

    /// Returns true if the queue's controller is the writer of an LU.
    #[inline(never)]
    fn is_writer(&self, slot: &Slot, service: &TaskService) -> bool {
        self.role(slot, service).is_some_and(|role| role.is_held())
            && !self.nexus.origin().controller().is_some_and(|controller| controller.has_ended())
    }

    /// Executes the request of a peer's controller. The response's data is the term, if there is one.
    #[cold]
    pub(super) fn start_role_request(
        &mut self,
        task: &mut Task,
        candidate: Candidate,
        request: RoleRequest,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> State {
        cx.proto.accept(task.tag, DataOut::None);
        task.intake = Intake::Complete;
        let proven = task.stamp.proof.time;
        self.jobs.spawn(task.tag, cx.inbox, async move {
            let term = candidate.role.execute(request, proven, &candidate.block).await;
            Outcome::Data(term.map_or_else(Bytes::new, |term| Bytes::copy_from_slice(&term.to_be_bytes())))
        });
        running_job(true, cx)
    }

    /// Passes a unit attention to an NVMe front end as an event, and returns true. The caller then repeats the command.
    #[cold]
    pub(super) fn divert_attention(
        &self,
        task: &Task,
        check: &CheckCondition,
        proto: &mut impl Transport,
    ) -> bool {
        let is_diverted =
            check.code.key == SenseKey::UnitAttention && self.nexus.origin().controller().is_some();
        if is_diverted {
            proto.report(task.wire_lun(), &check.sense(SenseFormat::Fixed));
        }
        is_diverted
    }
}
