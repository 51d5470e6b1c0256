//! Applies the [writer role](crate::writer) to the commands of an NVMe queue, on the LU's owner. A write that may not
//! start waits if its controller belongs to this daemon, and otherwise returns to its forwarder with `NOT_WRITER`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lusd_block::lu::Unit;
use lusd_block::reserve::{PrRequest, Reply};
use lusd_block::service::BlockService;
use lusd_block::shard::inbox::Outcome;
use lusd_block::work::Request;
use lusd_sam::{DataOut, TaskTag, Transport};
use lusd_scsi::{CheckCondition, SenseFormat, SenseKey};

use super::Tasks;
use super::luns::Slot;
use super::task::{ScsiTask, TaskContext};
use crate::controller::Controller;
use crate::response::{ResponseInfo, send_outcome};
use crate::service::TaskService;
use crate::writer::{RoleHandle, RoleRequest, Term, acquire};

/// The state that an async task needs to act on one queue's writer role.
pub(super) struct Candidate {
    role: Rc<RoleHandle>,
    /// `None` for a peer's controller.
    controller: Option<Arc<Controller>>,
    block: Arc<BlockService>,
}

impl Candidate {
    /// Waits until `controller` is the writer and its host has answered a recent ping, whose time is returned.
    async fn ready(&self, controller: &Controller) -> Instant {
        while !self.role.is_held() {
            acquire(controller, |request| self.role.execute(request, &self.block)).await;
        }
        controller.confirmed().await
    }

    /// Queues a reservation change while the controller is the writer. The LU executes changes in order, so this one
    /// cannot follow a change by a later writer.
    pub(super) async fn queue(&self, unit: &Unit, request: PrRequest) -> Result<(), Outcome> {
        let (mut deadline, until) = (request.deadline, request.deadline.into());
        let mut request = Some(request);
        loop {
            if let Some(controller) = &self.controller {
                let confirmed = tokio::time::timeout_at(until, self.ready(controller)).await;
                deadline = confirmed.map_err(|_| Outcome::Late)? + self.block.stall_bound;
            }
            // The request queue opens just before the gate, which still has the previous epoch then.
            if !unit.gate.is_serving() {
                return Err(Outcome::Reserved(Reply::Displaced));
            }
            let push = || {
                if let Some(request) = request.take() {
                    unit.pr_requests.push(PrRequest { deadline, ..request });
                }
            };
            match self.role.while_held(push) {
                Some(()) => return Ok(()),
                None if self.controller.is_none() => return Err(Outcome::NotWriter),
                None => {}
            }
        }
    }
}

impl Tasks {
    /// Returns the queue's handle to the writer role of an LU, or `None` for a SCSI initiator.
    fn role<'a>(&self, slot: &'a Slot, service: &TaskService) -> Option<&'a Rc<RoleHandle>> {
        let (controller, host) = (self.nexus.origin().key()?.instance, &self.nexus.initiator().name);
        Some(slot.role.get_or_init(|| Rc::new(service.writers.handle(&slot.unit, host, controller))))
    }

    /// Returns `None` for a SCSI initiator.
    pub(super) fn candidate(&self, slot: &Slot, service: &TaskService) -> Option<Candidate> {
        Some(Candidate {
            role: self.role(slot, service)?.clone(),
            controller: self.nexus.origin().controller().cloned(),
            block: service.block.clone(),
        })
    }

    /// Returns true if the queue's controller is the writer of an LU.
    #[inline(never)]
    pub(super) fn is_writer(&self, slot: &Slot, service: &TaskService) -> bool {
        self.role(slot, service).is_some_and(|role| role.is_held())
    }

    /// Dates a write from its controller's last answered ping. Returns false if the write must wait for another ping. A
    /// forwarded write has been dated by its forwarder.
    #[inline(never)]
    pub(super) fn date_write(&self, request: &mut Request, now: Instant) -> bool {
        let Some(controller) = self.nexus.origin().controller() else { return true };
        let Some(confirmed) = controller.confirmation(now) else { return false };
        request.entry.last_heard = confirmed;
        true
    }

    /// Handles a write that lacks the writer role or a recent ping.
    #[cold]
    pub(super) fn hold_write(
        &mut self,
        tag: TaskTag,
        unit: Arc<Unit>,
        request: Request,
        reply: ResponseInfo,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let Some(controller) = self.nexus.origin().controller().cloned() else {
            return send_outcome(cx.proto, tag, &unit, reply, Outcome::NotWriter);
        };
        let slot = self.luns.get_mapped(reply.lun, &unit);
        if let Some(candidate) = slot.and_then(|slot| self.candidate(slot, cx.service))
            && !candidate.role.is_acquiring.replace(true)
        {
            let notify = cx.inbox.notify.clone();
            tokio::task::spawn_local(async move {
                // After a timeout, the wakeup makes the parked writes fail with BUSY.
                let _ = tokio::time::timeout(candidate.block.stall_bound, candidate.ready(&controller)).await;
                candidate.role.is_acquiring.set(false);
                notify.notify_one();
            });
        }
        self.table.park(tag, unit, request, reply);
    }

    /// Executes the request of a peer's controller. The response's data is the term, if there is one.
    #[cold]
    pub(super) fn start_role_request(
        &mut self,
        task: ScsiTask,
        candidate: Candidate,
        request: RoleRequest,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        cx.proto.accept(task.tag, DataOut::None);
        self.jobs.spawn(task.tag, cx.inbox, async move {
            let term = candidate.role.execute(request, &candidate.block).await;
            Outcome::Data(term.map_or_else(Bytes::new, |term| Bytes::copy_from_slice(&term.to_be_bytes())))
        });
        self.set_job_running(task, true, size_of::<Term>() as u64, cx.now);
    }

    /// Passes a unit attention to an NVMe front end as an event, and returns true. The caller then repeats the command.
    #[cold]
    pub(super) fn divert_attention(
        &self,
        lun: u64,
        check: &CheckCondition,
        proto: &mut impl Transport,
    ) -> bool {
        let is_diverted =
            check.code.key == SenseKey::UnitAttention && self.nexus.origin().controller().is_some();
        if is_diverted {
            proto.report(lun, &check.sense(SenseFormat::Fixed));
        }
        is_diverted
    }
}
