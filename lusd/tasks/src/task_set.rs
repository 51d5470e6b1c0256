//! The task set of one connection. It takes each SCSI command from its arrival to its response, and executes task
//! management functions. State that the connections of a session share is in [`session`](crate::session).
//!
//! ```text
//!   command ─┬─ LU served by another daemon ─► Forwarded ──────────────────────────────────────────────► response
//!            └─ plan ─┬─ no medium access ─────────────────────────────────────────────────────────────► response
//!                     └─ QoS ─► WaitDataOut ─► WaitBuffer ─► ordering ─► gate ─► Running ─► outcome ───► response
//!                                                                └─────────┴─► Parked, or Forwarded if the LU has left
//! ```
//!
//! A command skips the states that it does not need. The gate admits I/O to an LU only while this daemon owns it.
//!
//! Each field of [`Tasks`] is a component with private state, in a module of its own. The methods of `Tasks` only
//! coordinate the components: this file handles events, `local` executes commands, `remote` forwards them, `stale`
//! holds or refuses late changes, `waiting` supervises delayed commands, `displaced` lets them follow a move,
//! `writer` gets the writer role for NVMe controllers, and `tmf` executes task
//! management functions.
//!
//! Invariant: each task is ended exactly once, by [`Transport::respond`] or [`Transport::abandon`]. The transport
//! asserts this.

mod buffers;
mod capacity;
mod displaced;
mod event;
mod forwarding;
mod jobs;
mod local;
mod luns;
mod management;
mod nexus;
mod order;
mod qos;
mod remote;
mod response_fence;
mod stale;
mod stats;
mod table;
mod task;
mod tmf;
mod waiting;
mod window;
mod writer;

use crate::registry::PortEpoch;
use std::cell::Cell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Instant;

use lusd_block::shard::Shard;
use lusd_block::shard::inbox::Inbox;
use lusd_common::clock;
use lusd_sam::Transport;
use lusd_scsi::{InitiatorPort, TaskManagementFunctions};

use self::buffers::BufferWaits;
use self::displaced::Originals;
pub use self::event::{Disconnect, Event};
use self::forwarding::Forwarding;
use self::jobs::Jobs;
use self::luns::LunTable;
use self::management::Management;
use self::nexus::ItNexus;
use self::order::TaskOrder;
use self::qos::Qos;
use self::stats::Unsent;
use self::table::TaskTable;
pub use self::task::{Flow, TaskContext};
use self::task::{Lost, NoAccess};
use self::waiting::Watches;
use crate::controller::Origin;
use crate::forward::ForwardingPeer;
use crate::response::reject_unmapped;
use crate::service::TaskService;
use crate::session::Membership;

/// Describes a connection that has just logged in.
pub struct ConnectionInfo {
    /// The initiator port of the host, even if a peer forwards the host's commands.
    pub initiator: InitiatorPort,
    /// Name of the target.
    pub target: String,
    /// The target port that the host has connected to, even if a peer forwards the host's commands.
    pub port: PortEpoch,
    /// The task management functions that the transport supports.
    pub task_management: TaskManagementFunctions,
    /// The connection's membership in its session.
    pub membership: Option<Membership>,
    /// The peer daemon, if the connection carries forwarded commands.
    pub via: Option<ForwardingPeer>,
    /// Local address of the connection, for access control: a host may be allowed to use only certain portals.
    pub local_address: Option<IpAddr>,
    /// The host's address, for the address rules. `None` for a forwarded session, whose host is connected to the
    /// forwarding daemon and is checked there.
    pub source_address: Option<IpAddr>,
}

/// The SCSI state of one connection: its LUNs and its outstanding tasks.
pub struct Tasks {
    luns: LunTable,
    table: TaskTable,
    buffers: BufferWaits,
    qos: Qos,
    management: Management,
    jobs: Jobs,
    order: TaskOrder,
    forwarding: Forwarding,
    originals: Originals,
    watches: Watches,
    unsent: Unsent,
    nexus: ItNexus,
    /// No waiting change is late before this time, so commands need not look for one to keep their order with.
    first_late: Cell<Instant>,
}

impl Tasks {
    /// Creates the SCSI state for a connection that has just logged in.
    pub fn new(service: &TaskService, connection: ConnectionInfo) -> Self {
        Self::with_origin(service, connection, Origin::Scsi)
    }

    /// Like [`Tasks::new`], for a connection whose commands may come from an NVMe controller.
    pub fn with_origin(service: &TaskService, connection: ConnectionInfo, origin: Origin) -> Self {
        let ConnectionInfo {
            initiator,
            target,
            port,
            task_management,
            membership,
            via,
            local_address,
            source_address,
        } = connection;
        let forwarding = Forwarding::new(via, &initiator, &origin);
        let nexus = ItNexus::new(
            initiator,
            target,
            port,
            task_management,
            membership,
            origin,
            forwarding.peer().and_then(|via| via.session),
        );
        // QoS may shrink the command window only if that affects nothing else. The connections of a session share one
        // window but throttle independently, and a peer daemon's session carries several LUs.
        let may_shrink_window =
            !nexus.shares_session() && !forwarding.is_from_peer() && nexus.profile().can_shrink_window;
        let mut tasks = Self {
            luns: LunTable::new(local_address, source_address),
            table: TaskTable::default(),
            buffers: BufferWaits::default(),
            qos: Qos::new(may_shrink_window),
            management: Management::new(service.block.resets()),
            jobs: Jobs::default(),
            order: TaskOrder::default(),
            forwarding,
            originals: Originals::default(),
            watches: Watches::default(),
            unsent: Unsent::default(),
            nexus,
            first_late: Cell::new(clock::now()),
        };
        // Ignoring the error is safe: if the host lost access after its login was granted, the next reload of the LUNs
        // closes the connection.
        let _ = tasks.load_view(service);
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
                self.refresh(cx.service, cx.proto)?;
                self.resume(cx);
                self.outcomes(cx)?;
            }
            Event::Command(command) => return Ok(self.command(&command, cx)),
            Event::DataOut { tag, data } => self.data_out(tag, data, cx),
            Event::DataOutFailed { tag, condition } => self.data_out_failed(tag, &condition, cx.proto),
            Event::TaskManagement(request) => self.task_management(&request, cx),
            Event::Logout(others) => self.logout(others, cx),
            Event::LogoutOther { command_id, others } => {
                self.management.await_logout_of_others(command_id, others);
                self.complete_management(cx.proto);
            }
            Event::AllRead => self.finish_round(cx)?,
            Event::Closing => self.outcomes(cx)?,
        }
        Ok(Flow::Taken)
    }

    /// Reloads the session's LUNs if the configuration of targets and LUNs has changed, and notifies the host.
    ///
    /// # Errors
    /// Fails if the host no longer has access to the target.
    #[inline]
    fn refresh(&mut self, service: &TaskService, proto: &mut impl Transport) -> Result<(), NoAccess> {
        if self.luns.is_stale(service) { self.reload_luns(service, proto) } else { Ok(()) }
    }

    #[cold]
    fn reload_luns(&mut self, service: &TaskService, proto: &mut impl Transport) -> Result<(), NoAccess> {
        let addressed = self.waiting_lu().cloned();
        self.load_view(service)?;
        // A command that waits for memory has only its LUN, which may mean another LU now.
        if let Some(unit) = addressed
            && self.waiting_lu().is_some_and(|mapped| mapped.id != unit.id)
            && let Some((command, _)) = self.buffers.take_command()
        {
            reject_unmapped(proto, command.tag, &unit, 0);
        }
        if let Some(membership) = self.nexus.membership() {
            self.luns.report_changes(&membership.session, proto);
        }
        Ok(())
    }

    /// Loads the host's LUNs and QoS limits from the current configuration of targets and LUNs (the view).
    fn load_view(&mut self, service: &TaskService) -> Result<(), NoAccess> {
        let throttle = self.luns.load(&self.nexus, self.forwarding.peer(), service)?;
        self.qos.set_host_throttle(throttle);
        Ok(())
    }

    /// Retries all blocked work: tasks that could not be submitted yet, deferred READ CAPACITY, task management
    /// responses and commands waiting for a buffer.
    fn resume(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        // Handle aborts requested by this session's other connections first, or they would be mistaken for aborts by
        // another I_T nexus.
        if self.nexus.membership().is_some_and(|membership| !membership.mailbox.is_empty()) {
            self.process_messages(cx);
        }
        self.check_resets(cx);
        self.supervise_waits(cx);
        self.report_answers(cx);
        self.unpark(cx);
        self.qos.grow_window(&self.luns, &self.table, cx);
        self.charge_waiting(cx);
        self.management.expire_draining_tasks(&mut self.table, cx);
        forwarding::expire_copies(&self.table, cx);
        self.complete_read_capacity(cx);
        self.table.release_fenced(cx.proto);
        self.complete_management(cx.proto);
        if let Some((command, since)) = self.buffers.take_command() {
            self.dispatch(&command, since, cx);
        }
    }

    /// Runs after all available input has been read: reserves buffer memory for waiting tasks, responds to completed
    /// tasks and starts those that are no longer blocked.
    fn finish_round(&mut self, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), Lost> {
        self.buffers.finish_round();
        self.charge_waiting(cx);
        self.outcomes(cx)?;
        if self.table.take_has_held() {
            self.unpark(cx);
        }
        self.advance_order(cx);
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
        self.buffers.is_waiting()
    }

    /// Returns when the connection must wake up to start the next task that QoS has delayed.
    #[inline]
    pub fn next_admission(&self) -> Option<Instant> {
        self.qos.next_admission()
    }

    /// Returns true if the connection needs no polling: no task or task management function is outstanding, and the
    /// command window is not throttled.
    #[inline]
    pub fn is_idle(&self, proto: &impl Transport) -> bool {
        proto.tasks_len() == 0
            && self.management.is_idle()
            && self.order.is_idle()
            && self.buffers.command().is_none()
            && !self.qos.is_window_reduced()
            && self.qos.is_idle()
            && self.watches.is_empty()
    }

    /// Returns true if the session allows other connections, which may wait for commands on this one.
    #[inline]
    pub fn shares_session(&self) -> bool {
        self.nexus.shares_session()
    }

    /// Returns true while any task is executing, locally or at a peer.
    pub fn is_executing(&self) -> bool {
        self.table.iter().any(|(_, task)| task.is_executing())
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
        self.forwarding.track_cancelled_steps(self.jobs.stop(None));
        shard.orphan(inbox, None);
    }

    /// Cancels all commands and EXTENDED COPY I/O that this connection has forwarded to peer daemons. Once the future
    /// resolves, no peer starts any of that work. Await the future before the host can see the connection close.
    pub fn cancel_forwarded(&mut self) -> impl Future<Output = ()> + 'static {
        self.forwarding.cancel_all(&self.table)
    }

    /// Marks the host's nexus with each LU as disconnected, after the connection from the forwarding daemon was lost.
    /// The host's own session with the forwarding daemon may still be alive.
    pub fn mark_peer_disconnected(&self) {
        self.luns.slots().for_each(|slot| slot.nexus.detach(&slot.unit.scsi));
    }

    /// Drops all tasks and nexuses, without responses, after the connection has closed.
    pub fn close(&mut self) {
        self.table.clear();
        self.luns.clear();
    }
}
