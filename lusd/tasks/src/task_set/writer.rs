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
use lusd_common::clock;
use lusd_sam::{DataOut, Transport};
use lusd_scsi::{CheckCondition, SenseFormat, SenseKey};
use tokio::sync::Notify;

use super::Tasks;
use super::luns::Slot;
use super::task::{ScsiTask, TaskContext};
use crate::controller::Controller;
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
    /// Waits until `controller` is the writer. Never completes once the controller has ended.
    async fn acquire(&self, controller: &Controller) {
        while !self.role.is_held() || controller.has_ended() {
            let proven = controller.proven(clock::now());
            acquire(controller, |request| self.role.execute(request, proven, &self.block)).await;
        }
    }

    /// Gets what a change lacks for `reason`, the role or a proof after `proven`, and then wakes its connection.
    pub(super) fn wake_when_ready(self, reason: &Outcome, proven: Instant, connection: Arc<Notify>) {
        let Some(controller) = self.controller.clone().filter(|_| !self.role.is_acquiring.replace(true))
        else {
            return;
        };
        let lacks_role = matches!(reason, Outcome::NotWriter);
        tokio::task::spawn_local(async move {
            let ready = async {
                if lacks_role {
                    self.acquire(&controller).await
                } else {
                    controller.proof_after(proven).await
                }
            };
            // After a timeout, the wakeup makes the waiting changes try again or expire.
            let _ = tokio::time::timeout(self.block.stall_bound, ready).await;
            self.role.is_acquiring.set(false);
            connection.notify_one();
        });
    }

    /// Queues a reservation change while the controller is the writer. The LU executes changes in order, so this one
    /// cannot follow a change by a later writer.
    pub(super) async fn queue(&self, unit: &Unit, request: PrRequest) -> Result<(), Outcome> {
        let until = request.deadline.into();
        let mut request = Some(request);
        loop {
            if let Some(controller) = &self.controller {
                tokio::time::timeout_at(until, self.acquire(controller)).await.map_err(|_| Outcome::Late)?;
                if let Some(PrRequest { change: Some(change), .. }) = &mut request {
                    change.proof.time = controller.proven(clock::now());
                }
            }
            // The request queue opens just before the gate, which still has the previous epoch then.
            if !unit.gate.is_serving() {
                return Err(Outcome::Reserved(Reply::Displaced));
            }
            let push = || {
                if let Some(request) = request.take() {
                    unit.pr_requests.push(request);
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
        task: ScsiTask,
        candidate: Candidate,
        request: RoleRequest,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        cx.proto.accept(task.tag, DataOut::None);
        let proven = task.stamp.proof.time;
        self.jobs.spawn(task.tag, cx.inbox, async move {
            let term = candidate.role.execute(request, proven, &candidate.block).await;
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
