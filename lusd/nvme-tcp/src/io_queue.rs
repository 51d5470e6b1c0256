//! An I/O queue: the task set that executes its commands, its namespaces, and aborts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::lu::Unit;
use lusd_block::memory::ConnectionMemory;
use lusd_block::shard::Shard;
use lusd_block::shard::inbox::Inbox;
use lusd_block::stale::limits::{STALL_BOUND, wait_max};
use lusd_common::clock;
use lusd_nvme::{Abort, COMMAND_TIMEOUT, NamespaceLimits, Queue, Status};
use lusd_sam::{Referenced, TaskInfo, TaskTag, TmfFunction, TmfRequest, Transport};
use lusd_scsi::{AccessState, InitiatorPort, Range, TaskManagementFunctions};
use lusd_tasks::controller::{Origin, queue_isid};
use lusd_tasks::registry::{ConnectionHandle, PortEpoch};
use lusd_tasks::service::TaskService;
use lusd_tasks::session::Session;
use lusd_tasks::task_set::{ConnectionInfo, Disconnect, Event, Flow, TaskContext, Tasks};

use crate::access::Path;
use crate::controller::{AbortRequest, Controller, Retry};

const _: () = assert!(COMMAND_TIMEOUT.as_millis() == wait_max(STALL_BOUND).as_millis());

/// How long the commands of an unresponsive LU may keep a queue full, while other namespaces need it.
const UNRESPONSIVE_FULL_TIMEOUT: Duration = Duration::from_secs(1);
/// The same if only some of the busy LUs are unresponsive, or if another daemon serves one, which hides the cause.
const FULL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between the checks of these timeouts.
const AGE_SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// An authenticated I/O queue.
pub(crate) struct IoQueue {
    id: u16,
    pub(crate) controller: Arc<Controller>,
    pub(crate) tasks: Tasks,
    pub(crate) memory: Rc<ConnectionMemory>,
    shard: Rc<Shard>,
    service: Arc<TaskService>,
    inbox: Rc<Inbox>,
    /// The ID of each active namespace in ascending order, with its limits or the status of its commands.
    namespaces: Vec<(u32, Result<NamespaceLimits, Status>)>,
    /// The controller's [reuses of namespace IDs](Controller::namespace_reuses) that are older than the queue, or known to it.
    reuses: BTreeMap<u32, u64>,
    /// The generation of the view and the version of the controller that `namespaces` reflects.
    loaded: Option<(u64, u64)>,
    /// The Abort commands that wait for the task set.
    aborts: Vec<AbortRequest>,
    /// When a scan first saw each outstanding task. `None` once the task has timed out.
    first_seen: HashMap<TaskTag, Option<Instant>>,
    next_age_scan: Instant,
}

impl IoQueue {
    pub(crate) fn new(
        id: u16,
        path: &Path,
        controller: Arc<Controller>,
        handle: &Arc<ConnectionHandle>,
        shard: Rc<Shard>,
        service: Arc<TaskService>,
    ) -> Self {
        let view = service.view();
        let connection = ConnectionInfo {
            initiator: InitiatorPort { name: path.host.clone(), isid: queue_isid(controller.id, id) },
            target: path.subsystem.clone(),
            port: PortEpoch { tag: view.group_tag, epoch: view.up_from, is_floating: false },
            task_management: TaskManagementFunctions::RFC_7143,
            membership: Some(Session::new(controller.id, 1).enter(0, handle)),
            via: None,
            local_address: Some(path.portal.ip()),
            source_address: Some(path.address),
        };
        let inbox = Inbox::new(handle.notify.clone());
        let _ = inbox.host.set(path.host.as_str().into());
        Self {
            id,
            tasks: Tasks::with_origin(&service, connection, Origin::Controller(controller.writes.clone())),
            reuses: controller.namespace_reuses(),
            controller,
            memory: ConnectionMemory::new(service.memory_for(None), service.buffers.connection),
            shard,
            service,
            inbox,
            namespaces: Vec::new(),
            loaded: None,
            aborts: Vec::new(),
            first_seen: HashMap::new(),
            next_age_scan: clock::now(),
        }
    }

    /// Passes an event to the task set.
    #[inline(always)]
    pub(crate) fn handle(
        &mut self,
        event: Event,
        proto: &mut Queue,
        now: Instant,
    ) -> Result<Flow, Disconnect> {
        let Self { tasks, shard, service, inbox, memory, .. } = self;
        // The task set dates a write by the controller's latest answered ping, which covers any time that the command
        // has spent in the network or unread in the socket.
        tasks.handle(event, &mut TaskContext { shard, service, inbox, memory, proto, now, since: now })
    }

    /// Returns the limits of an active namespace.
    #[inline]
    pub(crate) fn limits(&self, nsid: u32) -> Result<NamespaceLimits, Status> {
        let found = self.namespaces.binary_search_by_key(&nsid, |(id, _)| *id);
        found.map_or(Err(Status::INVALID_NAMESPACE), |at| self.namespaces[at].1)
    }

    /// Handles everything but new input: completions, changes of the view, aborts and timeouts.
    pub(crate) fn begin_round(&mut self, proto: &mut Queue, now: Instant) -> Result<(), Disconnect> {
        // Record the generation from before the task set's reload, and compare with the one after it. The namespaces are
        // then never older than the task set's LUNs.
        let (generation, version) = (self.service.block.generation(), self.controller.version());
        self.handle(Event::Woken, proto, now)?;
        if self.loaded != Some((self.service.block.generation(), version)) {
            self.loaded = Some((generation, version));
            self.load_namespaces(proto)?;
            proto.recheck_namespaces(|nsid| self.limits(nsid));
            proto.withhold_path_errors(self.controller.retry() == Retry::AfterReconnect);
            self.start_aborts(proto, now)?;
        }
        if now >= self.next_age_scan {
            self.report_slow_copies(proto, now)?;
            self.expire_commands(proto, now)?;
        }
        Ok(())
    }

    #[cold]
    fn load_namespaces(&mut self, proto: &mut Queue) -> Result<(), Disconnect> {
        let (view, path) = (self.service.view(), &self.controller.path);
        let target = view.targets.get(&path.subsystem).filter(|target| target.admits(&path.host));
        let target = target.filter(|target| !path.lacks_tls(target)).ok_or(Disconnect::NoAccess)?;
        let has_copy = target.subsystem.as_ref().is_some_and(|subsystem| subsystem.has_copy);
        // A chunk's write needs memory while its read still holds some. Admission keeps reads out of the last 32nd of the
        // daemon's memory, so a chunk should fit into that. For a very small daemon, see `Usage::is_small_for_copy`.
        let buffers = &self.service.buffers;
        proto.allow_copy(has_copy, buffers.connection.min(buffers.total / 32));
        self.namespaces = target
            .unready_of(&path.host)
            .map(|lun| (lun.number().into(), Err(Status::ANA_INACCESSIBLE)))
            .collect();
        for (lun, unit) in target.luns_of(&path.host) {
            let nsid = lun.number().into();
            if self.controller.bind_namespace(nsid, unit.id) {
                self.namespaces.push((nsid, Ok(limits_of(&unit))));
            }
        }
        self.namespaces.sort_unstable_by_key(|(nsid, _)| *nsid);
        for (nsid, count) in self.controller.namespace_reuses() {
            if self.reuses.insert(nsid, count) != Some(count) {
                proto.note_reused_namespace(nsid);
            }
        }
        Ok(())
    }

    #[cold]
    fn start_aborts(&mut self, proto: &mut Queue, now: Instant) -> Result<(), Disconnect> {
        for request in self.controller.take_aborts(self.id) {
            match proto.abort(request.cid) {
                Abort::NotFound => self.controller.finish_abort(request, false),
                Abort::Aborted => self.controller.finish_abort(request, true),
                Abort::Task(function) => {
                    self.aborts.push(request);
                    self.handle(Event::TaskManagement(function), proto, now)?;
                }
            }
        }
        Ok(())
    }

    /// Has the destinations of slow copies watched, so that writes to other blocks do not fail them.
    #[cold]
    fn report_slow_copies(&mut self, proto: &mut Queue, now: Instant) -> Result<(), Disconnect> {
        let Some(time) = now.checked_sub(self.shard.service.stall_bound / 3) else { return Ok(()) };
        for (lun, bytes) in proto.copy_destinations(time) {
            let destination = Range { offset: bytes.start, len: bytes.end - bytes.start };
            self.handle(Event::SlowCopy { lun, destination }, proto, now)?;
        }
        Ok(())
    }

    /// Completes the Abort commands for the command `cid`.
    pub(crate) fn finish_aborts(&mut self, cid: u16, aborted: bool) {
        for request in self.aborts.extract_if(.., |request| request.cid == cid) {
            self.controller.finish_abort(request, aborted);
        }
    }

    /// True if stuck commands fill the queue, which the host needs for another namespace. The queue cannot grow, so only
    /// path errors make room. Linux then reserves a share of the queue for each namespace in use.
    fn starves_a_namespace(&self, proto: &Queue, now: Instant) -> bool {
        let Some(since) = proto.full_since().filter(|since| now >= *since + UNRESPONSIVE_FULL_TIMEOUT) else {
            return false;
        };
        let (view, path) = (self.service.view(), &self.controller.path);
        let luns = view.targets.get(&path.subsystem).map(|target| target.luns_of(&path.host));
        let busy_ids: BTreeSet<u32> = proto.busy_namespaces().collect();
        let (busy, idle): (Vec<_>, Vec<_>) =
            luns.into_iter().flatten().partition(|(lun, _)| busy_ids.contains(&u32::from(lun.number())));
        // The commands of a responsive LU of this daemon wait for its gate, for QoS quota or for a ping.
        let is_stalled =
            |unit: &lusd_block::lu::Unit| unit.slow_ops.is_unresponsive() || unit.writes_wait_for_room();
        let may_be_stuck =
            busy.iter().any(|(_, unit)| is_stalled(unit) || unit.scsi.access() != AccessState::Serving);
        may_be_stuck
            && !idle.is_empty()
            && (now >= since + FULL_TIMEOUT || busy.iter().all(|(_, unit)| is_stalled(unit)))
    }

    /// Protects the controller's other namespaces. Aborts the tasks that have reached [`COMMAND_TIMEOUT`], because the host
    /// would soon reset the controller, and the newer half of those that starve a namespace. A write among them becomes
    /// an orphan.
    #[cold]
    fn expire_commands(&mut self, proto: &mut Queue, now: Instant) -> Result<(), Disconnect> {
        self.next_age_scan = now + AGE_SCAN_INTERVAL;
        let before = std::mem::take(&mut self.first_seen);
        if self.namespaces.len() < 2 || self.controller.retry() != Retry::AfterPathError {
            return Ok(());
        }
        let mut tasks: Vec<TaskInfo> = proto.tasks().collect();
        let mut kept = tasks.len();
        if self.starves_a_namespace(proto, now) {
            proto.release_refused();
            // The commands that the host would not repeat are the last to go.
            tasks.sort_unstable_by_key(|task| (proto.is_repeated_by_host(task.tag), task.command_sn.0));
            kept = kept.min(proto.command_window() as usize / 2);
        }
        for (rank, task) in tasks.into_iter().enumerate() {
            let mut seen = before.get(&task.tag).copied().unwrap_or(Some(now));
            let has_expired = |seen| now >= seen + COMMAND_TIMEOUT && proto.is_repeated_by_host(task.tag);
            if seen.take_if(|seen| rank >= kept || has_expired(*seen)).is_some()
                && proto.task(task.tag).is_some()
            {
                let function = TmfRequest {
                    command_id: task.command_id,
                    function: TmfFunction::AbortTask,
                    lun: task.lun,
                    referenced: Referenced::Task(task.tag),
                    referenced_command_id: task.command_id,
                    referenced_command_sn: task.command_sn,
                    command_sn: task.command_sn,
                    immediate: true,
                };
                self.handle(Event::TaskManagement(function), proto, now)?;
            }
            self.first_seen.insert(task.tag, seen);
        }
        Ok(())
    }

    /// True if no command or abort is outstanding. The task set may still need polling, as for an open QoS account.
    pub(crate) fn is_idle(&self, proto: &Queue) -> bool {
        proto.outstanding() == 0 && self.aborts.is_empty()
    }

    /// Ends an idle queue, and lets its controller continue.
    pub(crate) async fn leave(&mut self) {
        self.quiesce().await;
        self.controller.remove_queue(self.id);
    }

    /// Makes orphans of the queue's writes, here and at other owners, and drops all tasks.
    pub(crate) async fn quiesce(&mut self) {
        self.tasks.orphan_all(&self.shard, &self.inbox);
        self.tasks.cancel_forwarded().await;
        self.controller.queue_quiesced();
        self.inbox.close();
        self.tasks.record_sent(&self.service, 0, 0);
        self.tasks.close();
        if let Some(membership) = self.tasks.membership() {
            membership.leave();
        }
    }
}

fn limits_of(unit: &Unit) -> NamespaceLimits {
    let (block_bytes, limits) = (unit.scsi.block_size().bytes(), unit.scsi.limits());
    NamespaceLimits {
        disk: unit.id.0.as_u128(),
        block_bytes: block_bytes as u32,
        write_zeroes_blocks_max: (limits.write_same_bytes_max / block_bytes) as u32,
        deallocate_blocks_max: (limits.unmap_bytes_max / block_bytes) as u32,
    }
}
