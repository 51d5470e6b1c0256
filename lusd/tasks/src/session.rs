//! State shared by the connections of one session, and the messages that they exchange. All connections of a session
//! run on the same shard.

pub(crate) mod response_order;
#[cfg(test)]
mod tests;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Instant;

use lus_map::LuId;
use lusd_block::lu::Unit;
use lusd_sam::{Serial, TaskInfo, Transport};
use lusd_scsi::{Lun, NexusLu};
use tokio::sync::Notify;

use self::response_order::ResponseOrder;
use crate::forward::Forwarder;
use crate::registry::ConnectionHandle;

/// The I_T_L nexus state for each LUN, sorted by LUN. Only the connections hold strong references to the nexus state, so a
/// nexus is lost when the session's last connection closes.
type Nexuses = Vec<(Lun, Weak<NexusLu>)>;

/// The LU and its size in bytes for each LUN.
type LunSnapshot = BTreeMap<Lun, (Arc<Unit>, u64)>;

/// Returns the shard's latest snapshot instead of `new` if they are equal. The hosts of a cluster see the same LUNs.
fn deduplicate(new: LunSnapshot) -> Rc<LunSnapshot> {
    thread_local! {
        static LATEST: RefCell<Weak<LunSnapshot>> = const { RefCell::new(Weak::new()) };
    }
    let key = |(lun, (unit, size)): (&Lun, &(Arc<Unit>, u64))| (*lun, Arc::as_ptr(unit), *size);
    let equal = LATEST.with_borrow(Weak::upgrade).filter(|old| old.iter().map(key).eq(new.iter().map(key)));
    let snapshot = equal.unwrap_or_else(|| Rc::new(new));
    LATEST.set(Rc::downgrade(&snapshot));
    snapshot
}

/// Changes to a session's LUNs since one of its connections last checked.
#[derive(Debug, Default)]
pub(crate) struct LunChanges {
    /// True if a LUN was added, removed or mapped to a different LU.
    pub(crate) inventory: bool,
    /// LUNs whose size has changed.
    pub(crate) resized: Vec<Lun>,
}

/// State shared by all connections of a session.
#[derive(Debug)]
pub struct Session {
    /// The session's identifier at the target.
    pub id: u16,
    /// The negotiated maximum number of connections.
    max_connections: u16,
    members: RefCell<Vec<Member>>,
    responses: RefCell<ResponseOrder>,
    /// True once the session has had two connections at a time.
    pub(crate) has_had_siblings: Cell<bool>,
    /// The initiator's address of a connection that has timed out beside others, and when. See [`Session::note_timeout`].
    timed_out: Cell<Option<(IpAddr, Instant)>>,
    /// The LUs to which the session has sent a RESERVE (6) or (10).
    pub(crate) reserved: RefCell<BTreeSet<LuId>>,
    /// Per-LU nexus state, shared by all connections.
    nexuses: RefCell<Nexuses>,
    /// The LUNs and sizes last reported to the initiator.
    seen: RefCell<Option<Rc<LunSnapshot>>>,
    /// ORDERED and HEAD OF QUEUE tasks of all connections. May include tasks that have ended.
    announced: RefCell<Vec<Weak<Announcement>>>,
    /// Forwarder for the session's commands, created on first use.
    pub(crate) forwarder: OnceCell<Rc<Forwarder>>,
    /// Forwarder for the session's EXTENDED COPY I/O, created on first use.
    pub(crate) copy_forwarder: OnceCell<Rc<Forwarder>>,
    /// Forwarder that announces the session's resets, created on first use.
    pub(crate) announcer: OnceCell<Rc<Forwarder>>,
}

#[derive(Debug)]
struct Member {
    connection_id: u16,
    handle: Arc<ConnectionHandle>,
    mailbox: Rc<SiblingMailbox>,
}

/// Queue of messages to one connection from the other connections of its session.
#[derive(Debug, Default)]
pub struct SiblingMailbox(RefCell<Vec<SiblingMessage>>);

impl SiblingMailbox {
    /// Removes and returns all queued messages.
    pub(crate) fn take(&self) -> Vec<SiblingMessage> {
        std::mem::take(&mut *self.0.borrow_mut())
    }

    /// Returns true if no message is queued.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Queues a message for the connection. A closed or blocked connection may not read its messages for a while, so
    /// messages about ORDERED or HEAD OF QUEUE tasks that have ended are pruned. The remaining messages are bounded by
    /// the per-connection task limit.
    fn put(&self, message: SiblingMessage) {
        let mut messages = self.0.borrow_mut();
        if messages.len() >= PRUNE_THRESHOLD {
            messages.retain(|message| !message.is_obsolete());
        }
        messages.push(message);
    }
}

/// Length of a connection's message queue at which messages about ended tasks are pruned.
const PRUNE_THRESHOLD: usize = 64;

impl SiblingMessage {
    fn is_obsolete(&self) -> bool {
        matches!(self, Self::Ordering(sibling) if sibling.announcement.has_ended())
    }
}

/// A message from one connection of a session to another.
#[derive(Debug)]
pub(crate) enum SiblingMessage {
    /// Abort a set of tasks.
    Abort(Abort),
    /// The sending connection has received an ORDERED or HEAD OF QUEUE task, which may block the receiver's tasks.
    Ordering(SiblingTask),
    /// Look up tasks for QUERY TASK or QUERY TASK SET.
    Query(Query),
    /// Abort one task (ABORT TASK), if the receiving connection has that task.
    AbortOne(AbortOne),
    /// Get the initiator to acknowledge all statuses sent so far on the receiving connection, for a response fence.
    Acknowledge(CompletionGuard),
}

/// An ABORT TASK request that is passed to the session's other connections, because the connection that received it
/// does not have the task.
#[derive(Debug)]
pub(crate) struct AbortOne {
    pub(crate) command_id: u32,
    pub(crate) command_sn: Serial,
    pub(crate) found: Rc<Cell<bool>>,
    pub(crate) guard: CompletionGuard,
}

/// Asks a connection to abort tasks because another connection of the session received a task management function that
/// affects multiple tasks, such as ABORT TASK SET.
#[derive(Debug)]
pub(crate) struct Abort {
    /// The LU whose tasks are aborted, or `None` for all LUs.
    pub(crate) unit: Option<Arc<Unit>>,
    /// Deadline for outstanding Data-Out, or `None` to not wait for it.
    pub(crate) until: Option<Instant>,
    /// Only tasks before this command sequence number are aborted. `None` aborts all.
    pub(crate) before: Option<Serial>,
    pub(crate) guard: CompletionGuard,
}

/// The task attribute of a task that is not SIMPLE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The ORDERED attribute.
    Ordered,
    /// The HEAD OF QUEUE attribute.
    Head,
}

/// Describes an ORDERED or HEAD OF QUEUE task to the other connections of its session.
#[derive(Debug)]
pub(crate) struct Announcement {
    pub(crate) command_sn: Serial,
    pub(crate) unit: Arc<Unit>,
    pub(crate) kind: Kind,
    ended: Cell<bool>,
    /// Number of the session's other connections that still have tasks on the LU older than the announced one, or have
    /// not checked for such tasks yet.
    left: Rc<Cell<usize>>,
}

impl Announcement {
    /// Returns true if the announced task has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended.get()
    }
}

/// Held by the connection that runs an ORDERED or HEAD OF QUEUE task. Dropping the guard marks the task as ended and
/// wakes the session's other connections.
#[derive(Debug)]
pub struct AnnouncementGuard {
    announcement: Rc<Announcement>,
    session: Rc<Session>,
    /// [`ConnectionHandle::id`] of the connection that runs the task.
    handle_id: u64,
}

impl AnnouncementGuard {
    /// Returns true if no other connection of the session has a task on the LU that is older than the announced ORDERED
    /// or HEAD OF QUEUE task.
    pub(crate) fn is_next(&self) -> bool {
        self.announcement.left.get() == 0
    }
}

impl Drop for AnnouncementGuard {
    fn drop(&mut self) {
        self.announcement.ended.set(true);
        self.session.wake_all_but(self.handle_id);
    }
}

/// An ORDERED or HEAD OF QUEUE task that runs on another connection of the session.
#[derive(Debug)]
pub(crate) struct SiblingTask {
    pub(crate) announcement: Rc<Announcement>,
    /// Keeps the other connection's ORDERED task from starting. Held while this connection has older tasks on the LU.
    pub(crate) guard: Option<CompletionGuard>,
}

/// A lookup for any task on a LUN or, if `task` is set, for the task with that command identifier.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) lun: u64,
    pub(crate) task: Option<u32>,
    pub(crate) found: Rc<Cell<bool>>,
    pub(crate) _guard: Option<CompletionGuard>,
}

impl Query {
    /// Searches one connection's tasks. Returns true, and sets `found`, if a task matches.
    pub(crate) fn search(&self, proto: &impl Transport) -> bool {
        let matches_query =
            |task: TaskInfo| task.lun == self.lun && self.task.is_none_or(|wanted| task.command_id == wanted);
        let found = proto.tasks().any(matches_query);
        self.found.set(self.found.get() || found);
        found
    }
}

/// Represents a pending request to another connection of the session. Dropping the guard marks the request as done and
/// wakes the requesting connection. For an abort, done means that the tasks have ended.
#[derive(Debug)]
pub(crate) struct CompletionGuard {
    pub(crate) left: Rc<Cell<usize>>,
    requester: Arc<Notify>,
}

impl CompletionGuard {
    fn new(left: &Rc<Cell<usize>>, requester: &Arc<Notify>) -> Self {
        left.set(left.get() + 1);
        Self { left: left.clone(), requester: requester.clone() }
    }
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        self.left.set(self.left.get() - 1);
        self.requester.notify_one();
    }
}

/// One connection's membership in its session.
#[derive(Debug)]
pub struct Membership {
    /// The session that the connection belongs to.
    pub session: Rc<Session>,
    pub(crate) mailbox: Rc<SiblingMailbox>,
    handle: Arc<ConnectionHandle>,
    /// Keeps the session's per-LU nexus state alive until this connection has loaded its own LUN table. The older
    /// connections, which hold the only other references, could close before then.
    inherited: RefCell<Vec<Rc<NexusLu>>>,
}

impl Session {
    /// Creates a session with no connections yet.
    pub fn new(id: u16, max_connections: u16) -> Rc<Self> {
        Rc::new(Self {
            id,
            max_connections,
            members: RefCell::default(),
            responses: RefCell::default(),
            has_had_siblings: Cell::new(false),
            timed_out: Cell::new(None),
            reserved: RefCell::default(),
            nexuses: RefCell::default(),
            seen: RefCell::default(),
            announced: RefCell::default(),
            forwarder: OnceCell::new(),
            copy_forwarder: OnceCell::new(),
            announcer: OnceCell::new(),
        })
    }

    /// Records that the connection from `address` has timed out. That has delayed the session's other connections.
    pub fn note_timeout(&self, address: IpAddr, now: Instant) {
        if self.has_several_connections() {
            self.timed_out.set(Some((address, now)));
        }
    }

    /// Returns that address once, to a connection that had input at `heard`, after the timeout. A host that was switched
    /// off has no such connection.
    pub fn take_timeout(&self, heard: Instant) -> Option<IpAddr> {
        self.timed_out.get().filter(|(_, time)| heard > *time)?;
        self.timed_out.take().map(|(address, _)| address)
    }

    /// Adds a connection to the session.
    pub fn enter(self: &Rc<Self>, connection_id: u16, handle: &Arc<ConnectionHandle>) -> Membership {
        let mailbox = Rc::<SiblingMailbox>::default();
        // Tell the new connection about outstanding ORDERED and HEAD OF QUEUE tasks. It has no older tasks, so those
        // tasks never have to wait for it, and it gets no guard to hold them back with.
        let live = |announcement: &Weak<Announcement>| {
            announcement.upgrade().filter(|announcement| !announcement.has_ended())
        };
        for announcement in self.announced.borrow().iter().filter_map(live) {
            mailbox.put(SiblingMessage::Ordering(SiblingTask { announcement, guard: None }));
        }
        let member = Member { connection_id, handle: handle.clone(), mailbox: mailbox.clone() };
        self.members.borrow_mut().push(member);
        self.has_had_siblings.update(|had| had || self.members.borrow().len() > 1);
        let inherited = self.nexuses.borrow().iter().filter_map(|(_, nexus)| nexus.upgrade()).collect();
        Membership {
            session: self.clone(),
            mailbox,
            handle: handle.clone(),
            inherited: RefCell::new(inherited),
        }
    }

    fn wake_all_but(&self, id: u64) {
        for member in self.members.borrow().iter().filter(|member| member.handle.id != id) {
            member.handle.notify.notify_one();
        }
    }

    /// Returns true if a connection with this ID may join. An existing connection with the same ID does not count,
    /// because it would be reinstated.
    pub fn has_room_for(&self, connection_id: u16) -> bool {
        let others =
            self.members.borrow().iter().filter(|member| member.connection_id != connection_id).count();
        others < usize::from(self.max_connections)
    }

    /// Returns true if the session may have more than one connection.
    pub(crate) fn allows_multiple_connections(&self) -> bool {
        self.max_connections > 1
    }

    /// Records the session's current LUNs and returns the changes since the last call. Only the first connection that
    /// calls this sees a given change, and that connection notifies the initiator.
    pub(crate) fn update_luns<'a>(&self, luns: impl Iterator<Item = (Lun, &'a Arc<Unit>)>) -> LunChanges {
        let now: LunSnapshot =
            luns.map(|(lun, unit)| (lun, (unit.clone(), unit.scsi.capacity_bytes()))).collect();
        let mut changes = LunChanges::default();
        let mut seen = self.seen.borrow_mut();
        if let Some(before) = &*seen {
            changes.inventory = before.keys().any(|lun| !now.contains_key(lun));
            for (lun, (unit, size)) in &now {
                match before.get(lun) {
                    Some((held, _)) if !Arc::ptr_eq(held, unit) => changes.inventory = true,
                    None => changes.inventory = true,
                    Some((_, before)) if before != size => changes.resized.push(*lun),
                    Some(_) => {}
                }
            }
        }
        *seen = Some(deduplicate(now));
        changes
    }

    /// Returns true once the session has a snapshot of its LUNs, against which later LUN changes are detected.
    pub(crate) fn has_lun_snapshot(&self) -> bool {
        self.seen.borrow().is_some()
    }

    /// Returns the session's nexus with `unit`, creating it with `make` if no connection has one.
    pub(crate) fn nexus(&self, lun: Lun, unit: &Arc<Unit>, make: impl FnOnce() -> NexusLu) -> Rc<NexusLu> {
        let mut nexuses = self.nexuses.borrow_mut();
        let at = nexuses.binary_search_by_key(&lun, |(there, _)| *there).unwrap_or_else(|at| {
            nexuses.insert(at, (lun, Weak::new()));
            at
        });
        let held = &mut nexuses[at].1;
        held.upgrade().filter(|nexus| nexus.is_with(&unit.scsi)).unwrap_or_else(|| {
            let nexus = Rc::new(make());
            *held = Rc::downgrade(&nexus);
            nexus
        })
    }
}

impl Membership {
    /// Drops the temporary references that kept the session's per-LU nexus state alive during login. Called once the
    /// connection has loaded its own LUN table.
    pub(crate) fn release_inherited(&self) {
        self.inherited.take();
    }

    /// Returns the session's other connections, or only the one with the given connection ID.
    pub fn others(&self, connection_id: Option<u16>) -> Vec<Arc<ConnectionHandle>> {
        let members = self.session.members.borrow();
        let others = members.iter().filter(|member| member.handle.id != self.handle.id);
        others
            .filter(|member| connection_id.is_none_or(|connection_id| member.connection_id == connection_id))
            .map(|m| m.handle.clone())
            .collect()
    }

    /// Returns this connection's handle.
    pub(crate) fn handle(&self) -> &ConnectionHandle {
        &self.handle
    }

    /// Wakes the session's other connections.
    pub fn wake_others(&self) {
        self.session.wake_all_but(self.handle.id);
    }

    /// Sends a message to each other connection. `left` counts the connections that have not handled it yet.
    pub(crate) fn broadcast(
        &self,
        left: &Rc<Cell<usize>>,
        message: impl Fn(CompletionGuard) -> SiblingMessage,
    ) {
        for member in self.session.members.borrow().iter().filter(|m| m.handle.id != self.handle.id) {
            member.mailbox.put(message(CompletionGuard::new(left, &self.handle.notify)));
            member.handle.notify.notify_one();
        }
    }

    /// Announces an ORDERED or HEAD OF QUEUE task to the other connections, including those that join while it runs.
    /// Returns `None` if the session allows only one connection.
    pub(crate) fn announce(
        &self,
        command_sn: Serial,
        unit: &Arc<Unit>,
        kind: Kind,
    ) -> Option<AnnouncementGuard> {
        if !self.session.allows_multiple_connections() {
            return None;
        }
        let left = Rc::new(Cell::new(0));
        let (unit, ended) = (unit.clone(), Cell::new(false));
        let announcement = Rc::new(Announcement { command_sn, unit, kind, ended, left: left.clone() });
        self.broadcast(&left, |guard| {
            let guard = (kind == Kind::Ordered).then_some(guard);
            SiblingMessage::Ordering(SiblingTask { announcement: announcement.clone(), guard })
        });
        let mut announced = self.session.announced.borrow_mut();
        announced.retain(|announcement| announcement.strong_count() > 0);
        announced.push(Rc::downgrade(&announcement));
        Some(AnnouncementGuard { announcement, session: self.session.clone(), handle_id: self.handle.id })
    }

    /// Removes this connection from the session. Returns true if it was the last one.
    pub fn leave(&self) -> bool {
        let mut members = self.session.members.borrow_mut();
        members.retain(|member| member.handle.id != self.handle.id);
        let is_last = members.is_empty();
        drop(members);
        self.wake_others();
        is_last
    }
}
