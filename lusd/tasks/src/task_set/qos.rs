//! QoS admission under LU and host limits. A throttled task waits before it gets a read buffer or is asked for its data,
//! so it holds no memory except for unsolicited data. The tasks of one LU that need the same quota start in the order
//! of their arrival. Reads pass writes that wait for a write limit, and the reverse, unless an ORDERED task is involved.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::lu::Unit;
use lusd_block::qos::{Account, Cost, Throttle};
use lusd_sam::{TaskAttribute, TaskTag};
use lusd_scsi::{AccessState, opcode};
use smallvec::SmallVec;

use super::table::TaskTable;
use super::task::Task;

/// An account without debt is closed after this long without a command.
const ACCOUNT_IDLE_TIME: Duration = Duration::from_millis(250);

/// The QoS state of one connection.
#[derive(Default)]
pub(super) struct Qos {
    /// The host's throttle, if the host has limits.
    host_throttle: Option<Arc<Throttle>>,
    accounts: Vec<OpenAccount>,
    /// The throttled tasks, oldest first. Ended tasks are removed lazily.
    queue: Vec<Demand>,
    /// Earliest time at which an account gets more quota.
    next_admission: Option<Instant>,
}

struct OpenAccount {
    account: Account,
    is_urgent: bool,
    last_use: Instant,
}

/// The quota that one task needs.
pub(super) struct Demand {
    tag: TaskTag,
    unit: Arc<Unit>,
    cost: Cost,
    /// Lock updates and HEAD OF QUEUE tasks have accounts of their own, so that they do not wait behind other I/O.
    is_urgent: bool,
    /// True if the task must not pass the throttled tasks of its LU. It may have to wait for them anyway, because of a
    /// task attribute, and would meanwhile hold the buffer memory that they need.
    keeps_order: bool,
}

impl Demand {
    pub(super) fn of(task: &Task, cost: Cost, is_ordered: bool) -> Self {
        let is_urgent = task.attribute == TaskAttribute::HeadOfQueue || opcode::is_lock_update(&task.cdb);
        Self {
            tag: task.tag,
            unit: task.unit.clone(),
            cost,
            is_urgent,
            keeps_order: is_ordered && !is_urgent,
        }
    }

    /// Returns true if the task must stay behind one of the `older` throttled tasks.
    fn is_behind(&self, older: &[Self]) -> bool {
        self.keeps_order && older.iter().any(|other| Arc::ptr_eq(&other.unit, &self.unit))
    }

    /// Returns the throttles that charge for the task. Only the LU's owner enforces the LU's limits.
    fn throttles(&self, of_host: Option<&Arc<Throttle>>) -> impl Iterator<Item = Arc<Throttle>> + use<> {
        let of_lu = self.unit.throttle().filter(|_| self.unit.scsi.access() == AccessState::Serving);
        let cost = self.cost;
        of_host.cloned().into_iter().chain(of_lu).filter(move |throttle| throttle.applies_to(cost))
    }
}

fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    first.into_iter().chain(second).min()
}

impl Qos {
    pub(super) fn set_host_throttle(&mut self, throttle: Option<Arc<Throttle>>) {
        self.host_throttle = throttle;
    }

    /// Returns true if the LU or the host has limits.
    #[inline]
    pub(super) fn is_limited(&self, unit: &Unit) -> bool {
        unit.is_limited() || self.host_throttle.is_some()
    }

    /// Returns the earliest time at which a task delayed by QoS may start.
    #[inline]
    pub(super) fn next_admission(&self) -> Option<Instant> {
        self.next_admission
    }

    /// Returns true if no task is throttled and no account is open.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.accounts.is_empty() && self.queue.is_empty()
    }

    /// Charges a task of `host` to the limits and returns false, or queues it for [`Qos::take_admitted`] and returns true.
    pub(super) fn throttle(&mut self, demand: Demand, host: &str, now: Instant) -> bool {
        // The slot's last task has ended.
        self.queue.retain(|other| other.tag.slot() != demand.tag.slot());
        let is_next = self.queue.is_empty()
            || self.next_admission.is_some_and(|next| now < next)
            || !self.competes_with_queue(&demand);
        if is_next && !demand.is_behind(&self.queue) && self.try_charge(&demand, host, now) {
            return false;
        }
        self.queue.push(demand);
        true
    }

    /// Returns true if a new task may need the same quota as a throttled one.
    fn competes_with_queue(&self, demand: &Demand) -> bool {
        let has_queue = || self.queue.iter().any(|other| other.cost.direction == demand.cost.direction);
        demand.throttles(self.host_throttle.as_ref()).any(|throttle| {
            let limits = throttle.limits();
            limits.iops.is_some() || limits.bandwidth.is_some() || has_queue()
        })
    }

    /// Charges a task if all of its accounts have credit.
    fn try_charge(&mut self, demand: &Demand, host: &str, now: Instant) -> bool {
        let (mut used, mut delay) = (SmallVec::<[usize; 2]>::new(), None);
        for throttle in demand.throttles(self.host_throttle.as_ref()) {
            let is_urgent = demand.is_urgent;
            let found = self
                .accounts
                .iter()
                .position(|open| open.account.is_of(&throttle) && open.is_urgent == is_urgent);
            let at = found.unwrap_or_else(|| {
                self.accounts.push(OpenAccount { account: throttle.account(host), is_urgent, last_use: now });
                self.accounts.len() - 1
            });
            self.accounts[at].last_use = now;
            delay = earliest(delay, self.accounts[at].account.delay(demand.cost, now));
            used.push(at);
        }
        let is_charged = delay.is_none();
        for at in used.into_iter().filter(|_| is_charged) {
            self.accounts[at].account.spend(demand.cost);
            delay = earliest(delay, self.accounts[at].account.repay(now));
        }
        self.next_admission = earliest(self.next_admission, delay);
        is_charged
    }

    /// Charges and returns the throttled tasks that may go on, oldest first. Also closes idle accounts.
    pub(super) fn take_admitted(&mut self, table: &TaskTable, host: &str, now: Instant) -> Vec<TaskTag> {
        let mut admitted = Vec::new();
        if self.next_admission.is_some_and(|next| now < next) {
            return admitted;
        }
        self.next_admission = None;
        let mut queue = std::mem::take(&mut self.queue);
        queue.retain(|demand| table.has(demand.tag));
        // The tasks that stay are moved to the front, in their order.
        let mut kept = 0;
        for at in 0..queue.len() {
            if !queue[at].is_behind(&queue[..kept]) && self.try_charge(&queue[at], host, now) {
                admitted.push(queue[at].tag);
            } else {
                queue.swap(kept, at);
                kept += 1;
            }
        }
        queue.truncate(kept);
        self.queue = queue;
        self.accounts.retain_mut(|open| {
            let due = open.account.repay(now);
            self.next_admission = earliest(self.next_admission, due);
            due.is_some() || now < open.last_use + ACCOUNT_IDLE_TIME
        });
        admitted
    }
}
