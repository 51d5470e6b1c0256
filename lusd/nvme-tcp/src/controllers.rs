//! The daemon's I/O controllers: their IDs, each host's preferred one, and the recent history for `lus report`.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::SystemTime;

use lus_map::Timestamp;
use lusd_tasks::registry::{ConnectionHandle, Stop};
use lusd_tasks::view::View;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::access::{Path, Refusal};
use crate::controller::Controller;

/// Number of ended controllers, and of refusals, that are remembered.
const HISTORY_MAX: usize = 128;
/// Maximum number of controllers of one host in one subsystem: a quarter of the daemon's IDs.
const HOST_CONTROLLERS_MAX: usize = 64;
/// The distance between the first controller IDs of daemons that registered in successive epochs. It has no common factor
/// with the number of IDs.
const ID_STRIDE: usize = 97;

/// All I/O controllers of this daemon.
#[derive(Default)]
pub struct Controllers(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// The controllers of each subsystem, oldest first.
    subsystems: BTreeMap<String, Vec<Arc<Controller>>>,
    created: usize,
    ended: VecDeque<Value>,
    refused: VecDeque<Value>,
}

impl Controllers {
    /// Creates a controller with an ID from this daemon's range. If none is free, takes that of the oldest
    /// unauthenticated controller, so that strangers cannot use up the range.
    pub(crate) fn create(
        &self,
        path: &Path,
        admin: &Arc<ConnectionHandle>,
        view: &View,
    ) -> Result<Arc<Controller>, Refusal> {
        let ids = lus_map::nvme::controller_ids(view.group_tag);
        if path.is_discovery() {
            return Ok(Controller::new(*ids.start(), path.clone(), admin));
        }
        let mut table = self.0.lock();
        table.check_host_limit(path)?;
        let Table { subsystems, created, .. } = &mut *table;
        let all = subsystems.entry(path.subsystem.clone()).or_default();
        // IDs rotate, because a host that reconnects keeps its old ID meanwhile, and rejects a duplicate.
        // It also keeps the IDs of a removed daemon that had this range, so each instance begins elsewhere.
        let count = ids.len();
        let first = (view.up_from.0 % count as u64) as usize * ID_STRIDE;
        let mut candidates = ids.cycle().skip((first + *created) % count).take(count);
        let id = match candidates.find(|id| all.iter().all(|other| other.id != *id)) {
            Some(id) => id,
            None => {
                let oldest = all.iter().position(|other| other.session_id.get().is_none());
                let evicted = all.remove(oldest.ok_or(Refusal::ControllerIds)?);
                evicted.admin.request_stop(Stop::Evict);
                evicted.id
            }
        };
        *created += 1;
        let controller = Controller::new(id, path.clone(), admin);
        all.push(controller.clone());
        Ok(controller)
    }

    /// Marks a controller as authenticated. Fails if it has been evicted, or its host has reached the limit meanwhile.
    pub(crate) fn establish(&self, controller: &Controller, session_id: u16) -> Result<(), Refusal> {
        let table = self.0.lock();
        table.check_host_limit(&controller.path)?;
        if controller.admin.stop() == Stop::Evict || controller.session_id.set(session_id).is_err() {
            return Err(Refusal::Unavailable);
        }
        table.prefer_oldest(&controller.path);
        Ok(())
    }

    /// Replaces a controller that has ended with its successor, which counts as the host's newest.
    pub(crate) fn restart(&self, ended: &Arc<Controller>) -> Arc<Controller> {
        let (successor, mut table) = (ended.successor(), self.0.lock());
        if let Some(all) = table.subsystems.get_mut(&ended.path.subsystem) {
            all.retain(|other| !Arc::ptr_eq(other, ended));
            all.push(successor.clone());
            remember(&mut table.ended, describe(ended), ended.end_reason().unwrap_or_default());
        }
        table.prefer_oldest(&ended.path);
        successor
    }

    /// Finds the controller that an I/O queue on `path` asks for.
    pub(crate) fn find(&self, path: &Path, id: u16) -> Option<Arc<Controller>> {
        let table = self.0.lock();
        let found = table.of_host(path).find(|it| it.id == id && it.path.host_id == path.host_id);
        found.filter(|it| it.path.is_encrypted == path.is_encrypted).cloned()
    }

    /// Ends a controller as [`Controller::end`] does, and prefers the host's next one.
    pub(crate) fn end(&self, controller: &Controller, reason: String, stop: Stop) -> bool {
        let is_first = controller.end(reason, stop);
        self.0.lock().prefer_oldest(&controller.path);
        is_first
    }

    /// Frees the ID of a controller whose admin queue has closed.
    pub(crate) fn remove(&self, controller: &Arc<Controller>) {
        let mut table = self.0.lock();
        let Some(all) = table.subsystems.get_mut(&controller.path.subsystem) else { return };
        all.retain(|other| !Arc::ptr_eq(other, controller));
        if all.is_empty() {
            table.subsystems.remove(&controller.path.subsystem);
        }
        if let Some(reason) = controller.end_reason() {
            remember(&mut table.ended, describe(controller), reason);
        }
    }

    pub(crate) fn record_refusal(&self, path: &Path, refusal: &Refusal) {
        remember(&mut self.0.lock().refused, describe_path(path), &refusal.to_string());
    }

    fn live(&self) -> Vec<Arc<Controller>> {
        let table = self.0.lock();
        let all = table.subsystems.values().flatten();
        all.filter(|it| it.session_id.get().is_some() && it.end_reason().is_none()).cloned().collect()
    }

    /// Returns the number of controllers, and of their I/O queues.
    pub fn counts(&self) -> (usize, usize) {
        let live = self.live();
        (live.len(), live.iter().map(|controller| controller.queue_count()).sum())
    }

    /// Returns the host names that are connected with two host IDs, each with the addresses of both.
    pub fn duplicate_names(&self) -> BTreeMap<String, [IpAddr; 2]> {
        let (live, mut first, mut duplicates) = (self.live(), BTreeMap::new(), BTreeMap::new());
        for path in live.iter().map(|controller| &controller.path) {
            let other = *first.entry(&path.host).or_insert(path);
            if other.host_id != path.host_id {
                duplicates.insert(path.host.clone(), [other.address, path.address]);
            }
        }
        duplicates
    }

    /// Lists the controllers, those that have ended recently, and the recent refusals.
    pub fn to_json(&self) -> Value {
        let live: Value = self.live().iter().map(|controller| describe(controller)).collect();
        let table = self.0.lock();
        json!({"controllers": live, "ended": table.ended, "refused": table.refused})
    }
}

impl Table {
    /// Returns the authenticated controllers with the host and subsystem of `path`, oldest first.
    fn of_host<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = &'a Arc<Controller>> {
        let all = self.subsystems.get(&path.subsystem).into_iter().flatten();
        all.filter(|it| it.path.host == path.host && it.session_id.get().is_some())
    }

    fn check_host_limit(&self, path: &Path) -> Result<(), Refusal> {
        match self.of_host(path).count() {
            count @ HOST_CONTROLLERS_MAX.. => Err(Refusal::HostControllers(count)),
            _ => Ok(()),
        }
    }

    /// Lets only one controller of a host report optimized paths. With two, the host would alternate between them, and
    /// each change of the writer costs a ping.
    fn prefer_oldest(&self, path: &Path) {
        for (rank, controller) in self.of_host(path).filter(|it| it.end_reason().is_none()).enumerate() {
            if controller.is_preferred.swap(rank == 0, SeqCst) != (rank == 0) {
                controller.admin.notify.notify_one();
            }
        }
    }
}

fn describe_path(path: &Path) -> Value {
    json!({
        "initiator": path.host, "target": path.subsystem, "address": path.address, "portal": path.portal,
        "tls": path.is_encrypted,
    })
}

fn describe(controller: &Controller) -> Value {
    let mut json = describe_path(&controller.path);
    json["controller_id"] = json!(controller.id);
    json["tsih"] = json!(controller.session_id.get());
    json["io_queues"] = json!(controller.queue_count());
    json["preferred"] = json!(controller.is_preferred.load(SeqCst));
    json
}

fn remember(history: &mut VecDeque<Value>, mut entry: Value, reason: &str) {
    let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    entry["time"] = json!(Timestamp(u64::try_from(since_1970.as_micros()).unwrap_or(u64::MAX)));
    entry["reason"] = json!(reason);
    if history.len() == HISTORY_MAX {
        history.pop_front();
    }
    history.push_back(entry);
}
