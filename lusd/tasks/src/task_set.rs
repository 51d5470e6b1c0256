//! The task set of one connection. It takes each SCSI command from its arrival to its response, and executes task
//! management functions. State that the connections of a session share is in [`session`](crate::session).
//!
//! ```text
//!                                                                ┌─ served here ─► Order, Behind, Role, Host, Gate ─► Running ──────┐
//!   command ─► Input ─────────► Quota ─► Memory ─► DataOut ─► route                                                                 ├─► end
//!                                                                └─ elsewhere ───► Retry, Order, Host, Behind ──────────► Forwarded ┘
//! ```
//!
//! A command has one record, `Task`, on either route. `pipeline` advances it to the first thing that it must wait for,
//! and `waiting` advances it again when that has changed. Each time, it passes the LU's barriers first. `local` and `remote`
//! start it, `outcome` takes its result, and `end` responds, unless `response_fence` holds the response.
//!
//! The rules for single waits are in `admission`, `buffers`, `qos`, `order`, `stale` and `writer`. `peer` admits the commands
//! of other daemons, `tmf` executes task management functions, and `abort` ends tasks early.
//!
//! Invariant: each task is ended exactly once, by [`Transport::respond`] or [`Transport::abandon`]. The transport
//! asserts this.

mod abort;
mod admission;
mod attention;
mod buffers;
mod context;
mod end;
mod event;
mod full_pool;
mod jobs;
mod local;
mod luns;
mod management;
mod nexus;
mod order;
mod outcome;
mod peer;
mod pipeline;
mod qos;
mod remote;
mod request_limit;
mod response_fence;
mod stale;
mod state;
mod stats;
mod table;
mod task;
mod tmf;
mod waiting;
mod watches;
mod window;
mod writer;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use lusd_block::shard::Shard;
use lusd_block::shard::inbox::Inbox;
use lusd_common::clock;
use lusd_sam::Transport;

pub use self::context::TaskContext;
pub use self::end::reject_bidirectional;
pub use self::event::{Disconnect, Event, Flow};
use self::event::{Lost, NoAccess};
use self::luns::LunTable;
use self::management::Management;
pub use self::nexus::ConnectionInfo;
use self::nexus::ItNexus;
use self::qos::Qos;
pub use self::state::Tasks;
use self::task::State;
use self::window::CommandWindow;
use crate::controller::Origin;
use crate::service::TaskService;
use crate::session::Membership;

impl Tasks {
    /// Creates the SCSI state for a connection that has just logged in.
    pub fn new(service: &TaskService, connection: ConnectionInfo) -> Self {
        Self::with_origin(service, connection, Origin::Scsi)
    }

    /// Like [`Tasks::new`], for a connection whose commands may come from an NVMe controller.
    pub fn with_origin(service: &TaskService, connection: ConnectionInfo, origin: Origin) -> Self {
        let luns = LunTable::new(connection.local_address, connection.source_address);
        let (nexus, now) = (ItNexus::new(connection, origin), clock::now());
        // The connections of a session share one window, and a peer daemon repeats refused commands itself.
        let may_shrink_window =
            !nexus.shares_session() && nexus.faces_host() && nexus.profile().can_shrink_window;
        let mut tasks = Self {
            nexus,
            luns,
            table: Default::default(),
            qos: Qos::default(),
            window: CommandWindow::new(may_shrink_window),
            order: Default::default(),
            jobs: Default::default(),
            management: Management::new(service.block.resets()),
            watches: Default::default(),
            unsent: Default::default(),
            first_late: Cell::new(now),
            paused_since: None,
            request_limit: request_limit::RequestLimit::default(),
            next_scan: now,
            next_search: now,
            next_report: None,
        };
        // Ignoring the error is safe: if the host lost access after its login was granted, the next reload of the LUNs
        // closes the connection.
        tasks.set_enforced(0);
        let _ = tasks.load_view(service, None);
        tasks.confirm_view();
        if let Some(membership) = tasks.nexus.membership() {
            membership.release_inherited();
            // Take the initial snapshot of the LUNs, against which changes are detected, only for a new session. In an
            // existing session, an older connection reports any changes to the host.
            if !membership.session.has_lun_snapshot() {
                membership.session.update_luns(tasks.luns.units());
            }
        }
        tasks
    }

    /// Handles one event.
    ///
    /// # Errors
    /// Returns an error if the connection must close.
    #[inline(always)]
    pub fn handle(
        &mut self,
        event: Event,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<Flow, Disconnect> {
        match event {
            Event::Woken => {
                if self.luns.is_stale(cx.service) {
                    self.reload_luns(cx)?;
                }
                self.begin_round(cx);
                self.outcomes(cx)?;
                // Waiting tasks get the memory that has just been freed before new commands do.
                self.charge_waiting(cx);
            }
            Event::Command(ref command) => return Ok(self.command(command, cx)),
            Event::DataOut { tag, data } => self.data_out(tag, data, cx),
            Event::DataOutFailed { tag, condition } => self.data_out_failed(tag, condition, cx),
            Event::TaskManagement(request) => {
                self.task_management(&request, cx);
                self.restore_dropped_attentions(cx.proto);
            }
            Event::SlowCopy { lun, destination } => self.watch_destination(lun, destination, cx),
            Event::Logout(others) => {
                self.management.await_logout(others);
                self.abort_tasks(|_| true, None, cx);
                self.complete_management(cx.proto);
            }
            Event::LogoutOther { command_id, others } => {
                self.management.await_logout_of_others(command_id, others);
                self.complete_management(cx.proto);
            }
            Event::AllRead => self.finish_round(cx)?,
            Event::Closing => self.outcomes(cx)?,
        }
        Ok(Flow::Taken)
    }

    /// Reloads the session's LUNs, ends the tasks that have lost access, and notifies the host.
    #[cold]
    fn reload_luns(&mut self, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), NoAccess> {
        self.load_view(cx.service, Some(cx.now))?;
        self.enforce_barriers(cx);
        self.confirm_view();
        // A forwarder tells its host itself.
        if let Some(membership) = self.nexus.membership().filter(|_| self.nexus.faces_host()) {
            self.luns.report_changes(&membership.session, cx.proto);
        }
        Ok(())
    }

    /// Reports the loaded view as enforced, unless an owner has yet to release a command or a copy's step that the view has ended.
    fn confirm_view(&self) {
        let has_remote_step = self.table.iter().any(|(_, state)| matches!(state, State::Cancelling(_)));
        if !has_remote_step && !self.attempts().any(|(_, attempt)| attempt.fault.get().is_some()) {
            self.set_enforced(self.luns.generation());
        }
    }

    fn set_enforced(&self, generation: u64) {
        if let Some(membership) = self.nexus.membership() {
            membership.handle().enforced.store(generation, SeqCst);
        }
    }

    /// Loads the host's LUNs and QoS limits from the current configuration of targets and LUNs (the view).
    fn load_view(&mut self, service: &TaskService, now: Option<Instant>) -> Result<(), NoAccess> {
        let throttle = self.luns.load(&self.nexus, service, now)?;
        self.qos.set_host_throttle(throttle);
        Ok(())
    }

    /// Continues the work that has waited for this wakeup.
    fn begin_round(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        // Handle aborts requested by this session's other connections first, or they would be mistaken for aborts by
        // another I_T nexus.
        if self.nexus.membership().is_some_and(|membership| !membership.mailbox.is_empty()) {
            self.process_messages(cx);
        }
        self.check_resets(cx);
        self.supervise_waits(cx);
        if self.next_search <= cx.now {
            self.record_slow_changes(cx.service, cx.now);
        }
        if !self.jobs.queued_changes.is_empty() {
            self.renew_queued_changes(cx);
        }
        if self.next_report.is_some_and(|due| due <= cx.now) {
            self.supervise_forwarded(cx);
        }
        if self.window.is_reduced() {
            self.window.grow(cx.now, cx.proto);
        }
        self.complete_management(cx.proto);
        if let Some(tag) = self.table.pausing
            && let Some((task, _)) = self.table.take(tag)
        {
            self.resume(task, cx);
        }
    }

    /// Runs after all available input has been read: reserves buffer memory for waiting tasks, responds to completed
    /// tasks and starts those that are no longer blocked.
    fn finish_round(&mut self, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), Lost> {
        self.paused_since.take_if(|_| self.table.pausing.is_none());
        self.charge_waiting(cx);
        self.outcomes(cx)?;
        self.retry_blocked(false, cx);
        if self.management.awaits_acknowledgement() {
            self.complete_management(cx.proto);
        }
        if cx.proto.wakes_others()
            && let Some(membership) = self.nexus.membership()
        {
            membership.wake_others();
        }
        if self.management.take_cold_reset() {
            cx.service.sessions.close_target(&self.nexus.port().target_name);
        }
        Ok(())
    }

    /// Responds to completed operations, after first checking which tasks other sessions have aborted.
    fn outcomes(&mut self, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), Lost> {
        if cx.inbox.is_revoked() {
            return Err(Lost);
        }
        self.check_resets(cx);
        while let Some((tag, outcome)) = cx.inbox.pop() {
            self.outcome(tag, outcome, cx)?;
        }
        Ok(())
    }

    /// Returns this connection's membership in its session.
    pub fn membership(&self) -> Option<&Membership> {
        self.nexus.membership()
    }

    /// Returns true while any command is waiting for a buffer.
    pub fn waits_for_memory(&self) -> bool {
        self.table.pausing.is_some() || self.table.lacks_memory
    }

    /// Returns when the connection must wake up to start the next task that QoS has delayed.
    #[inline]
    pub fn next_admission(&self) -> Option<Instant> {
        self.qos.next_admission()
    }

    /// Returns true if the connection needs no polling: no task or task management function is outstanding, and the
    /// command window is not reduced.
    #[inline]
    pub fn is_idle(&self, proto: &impl Transport) -> bool {
        proto.tasks_len() == 0
            && self.management.is_idle()
            && self.order.is_idle()
            && !self.window.is_reduced()
            && self.qos.is_idle()
            && self.watches.0.is_empty()
    }

    /// Returns true if the session allows other connections, which may wait for commands on this one.
    #[inline]
    pub fn shares_session(&self) -> bool {
        self.nexus.shares_session()
    }

    /// Returns true while any task is executing, locally or at a peer.
    pub fn is_executing(&self) -> bool {
        self.table.iter().any(|(_, state)| matches!(state, State::Running(_) | State::Forwarded))
    }

    /// Returns true while a logout of this connection is pending.
    pub fn is_logging_out(&self) -> bool {
        self.management.is_logging_out()
    }

    /// Returns true if responses are waiting to be sent, in which case the caller must call [`Tasks::record_sent`]
    /// after each socket write.
    #[inline]
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Records that `taken` bytes were written to the socket and `left` are still queued. Commands whose response is
    /// now fully sent are passed to the op tracker. A closing connection passes zero for `left`.
    pub fn record_sent(&mut self, service: &TaskService, taken: usize, left: usize) {
        self.unsent.record_sent(taken, left, &self.nexus.initiator().name, &self.luns, service);
    }

    /// Stops all multi-step commands (such as EXTENDED COPY) of a closing connection, and leaves its in-flight
    /// operations to finish without a response (see [`Shard::orphan`]).
    pub fn orphan_all(&mut self, shard: &Shard, inbox: &Rc<Inbox>) {
        self.jobs.stop(None);
        shard.orphan(inbox, None);
    }

    /// Cancels all commands and EXTENDED COPY I/O that this connection has forwarded to peer daemons. Once the future
    /// resolves, no peer starts any of that work. Await the future before the host can see the connection close.
    pub fn cancel_forwarded(&mut self) -> impl Future<Output = ()> + 'static {
        let mut tokens = std::mem::take(&mut self.jobs.cancelled_steps);
        tokens.extend(self.attempts().map(|(_, attempt)| attempt.cancel.clone()));
        tokens.iter().for_each(|cancel| cancel.cancel());
        async move {
            for cancel in tokens {
                cancel.wait_finished().await;
            }
        }
    }

    /// Marks the host's nexus with each LU as disconnected, after the connection from the forwarding daemon was lost.
    /// The host's own session with the forwarding daemon may still be alive.
    pub fn mark_peer_disconnected(&self) {
        self.luns.slots().for_each(|slot| slot.nexus.detach(&slot.unit.scsi));
    }

    /// Drops all tasks and nexuses, without responses, after the connection has closed.
    pub fn close(&mut self) {
        self.table = Default::default();
        self.management.drop_tickets();
        self.luns.clear();
        self.set_enforced(u64::MAX);
    }
}
