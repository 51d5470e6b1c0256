//! Daemon lifecycle in the map: registration, write-ahead recording of RADOS client addresses, shutdown and fencing.
//!
//! A RADOS client's address is recorded before the client opens an image. The address is removed in only two ways:
//! after a shutdown with no I/O in flight ([`remove_data_addrs`], [`retire`]), or by recording the OSD epoch at which
//! it was blocklisted ([`fenced`]). A new instance of a daemon inherits its predecessor's unfenced clients in
//! `to_fence`, in the same map change that replaces the predecessor.

mod portals;
mod self_isolation;
mod standing;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;

pub use portals::{announce, announce_nvme};
pub use self_isolation::{is_dispensable, rejoin, self_isolate};
pub use standing::{declare_down, drain, leave, mark_down, rm, set_in, set_out};

use super::leader;
use super::placement::{PLACED_PER_STEP_MAX, place};
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::{
    ADDRESSES_MAX, BASE_WRITER, DaemonInstance, FENCED_MAX, Fenced, InstanceState, PlacementReason,
    WEIGHT_DEFAULT, WRITER, is_line_text,
};
use crate::value::id::{ClientAddr, DaemonId, Epoch};

/// Maximum number of daemons in the map: four times the largest cluster that LUS's performance goals cover.
pub const DAEMONS_MAX: usize = 256;
const _: () = assert!(DAEMONS_MAX <= crate::model::nvme::SLOT_MAX as usize, "each daemon needs an NVMe slot");

/// The information that a daemon registers at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Register {
    /// The daemon's ID.
    pub id: DaemonId,
    /// The addresses on which the daemon accepts iSCSI connections.
    pub portals: Vec<SocketAddr>,
    /// The hostname of the daemon's node.
    pub hostname: String,
    /// The `lusd` version.
    pub version: String,
    /// Address of the RADOS client used for the map and the LUs' ownership records.
    pub control_addr: ClientAddr,
    /// Addresses of the RADOS clients used for images. None of them has opened an image yet.
    pub data_addrs: Vec<ClientAddr>,
    /// The address on which the daemon accepts connections from other daemons.
    pub peer: Option<SocketAddr>,
}

/// Registers a starting daemon as a new instance (run), identified by `(id, map.epoch() + 1)`. It replaces any older
/// instance of the daemon and must fence that instance's RADOS clients. Up to 2048 LUs without an owner are assigned to
/// daemons. Registering the same instance again is a no-op.
///
/// # Errors
/// [`Refusal::AddressTaken`], [`Refusal::Invalid`], [`Refusal::TooMany`].
pub fn register(map: &LusMap, origin: &Origin, request: &Register) -> Result<Change, Refusal> {
    validate(request)?;
    let own: Vec<&ClientAddr> = std::iter::once(&request.control_addr).chain(&request.data_addrs).collect();
    if own.iter().collect::<BTreeSet<_>>().len() != own.len() {
        return Err(Refusal::Invalid {
            what: "client addresses",
            why: "an address is listed twice".to_owned(),
        });
    }
    if let Some(daemon) = map.daemon(&request.id).filter(|daemon| is_same_instance(daemon, request)) {
        return Ok(Change::Already {
            message: format!("lus.{} is registered, up_from {}", request.id, daemon.up_from),
        });
    }
    own.iter().try_for_each(|addr| check_addr_unused(map, addr))?;
    let mut draft = Draft::new(map, origin);
    let mut instance = DaemonInstance {
        min_writer: BASE_WRITER,
        id: request.id.clone(),
        up_from: draft.epoch(),
        state: InstanceState::Up,
        portal_group_tag: portal_group_tag(map, &request.id)?,
        portals: request.portals.clone(),
        hostname: request.hostname.clone(),
        version: request.version.clone(),
        registered: origin.when,
        control_addr: Some(request.control_addr.clone()),
        data_addrs: request.data_addrs.clone(),
        to_fence: Vec::new(),
        fenced: Vec::new(),
        weight: WEIGHT_DEFAULT,
        out: false,
        downs: Vec::new(),
        leaving: false,
        ceph_portals: Vec::new(),
        peer: request.peer,
        writer: WRITER,
        portal_subnets: Vec::new(),
        settling_subnets: Vec::new(),
        nvme_portals: Vec::new(),
        locations: BTreeSet::new(),
    };
    for older in map.instances(&request.id) {
        instance.to_fence.extend(older.unfenced().cloned());
        instance.fenced.extend(older.fenced.iter().cloned());
        (instance.weight, instance.out) = (older.weight, older.out);
        instance.downs.clone_from(&older.downs);
        instance.locations.clone_from(&older.locations);
        // Discovery goes on listing these portals until the new instance has opened its own.
        instance.nvme_portals.clone_from(&older.nvme_portals);
        // If the daemon's previous run is still up in the map, it neither shut down cleanly nor was marked down. Count
        // the restart as a failure of the daemon.
        if older.state.is_up() && !older.predates(map.meta()) {
            instance.record_failure(origin.when);
        }
        draft.remove(Key::Daemon(older.key()));
    }
    if own.len() + instance.to_fence.len() > ADDRESSES_MAX {
        return Err(Refusal::TooMany { what: "unfenced clients of earlier instances", limit: ADDRESSES_MAX });
    }
    trim_fenced(&mut instance.fenced);
    place_on_registration(map, &mut draft, &instance);
    draft.put(&instance);
    let (id, up_from) = (&instance.id, instance.up_from);
    draft.finish(format!("register lus.{id}"), format!("lus.{id} registered, up_from {up_from}"))
}

/// Whether `request` repeats a registration that already succeeded as `daemon`, although the caller never learned the
/// result. Comparing RADOS client addresses is enough, because two runs of a daemon never share a client.
fn is_same_instance(daemon: &DaemonInstance, request: &Register) -> bool {
    daemon.state.is_up()
        && daemon.control_addr.as_ref() == Some(&request.control_addr)
        && daemon.data_addrs == request.data_addrs
        && daemon.portals == request.portals
        && daemon.peer == request.peer
}

fn validate(request: &Register) -> Result<(), Refusal> {
    portals::validate(&request.portals)?;
    portals::validate(request.peer.as_slice())?;
    for (what, text) in [("host name", &request.hostname), ("version", &request.version)] {
        if !is_line_text(text) {
            return Err(Refusal::Invalid { what, why: "too long or unprintable".to_owned() });
        }
    }
    Ok(())
}

fn check_addr_unused(map: &LusMap, addr: &ClientAddr) -> Result<(), Refusal> {
    let holds = |daemon: &&DaemonInstance| {
        daemon.unfenced().chain(daemon.fenced.iter().map(|fenced| &fenced.addr)).any(|known| known == addr)
    };
    match map.daemons().find(holds) {
        Some(daemon) => Err(Refusal::AddressTaken { addr: addr.clone(), holder: daemon.id.clone() }),
        None => Ok(()),
    }
}

/// Returns the daemon's existing portal group tag, or the lowest free tag for a new daemon.
fn portal_group_tag(map: &LusMap, id: &DaemonId) -> Result<NonZeroU16, Refusal> {
    if let Some(older) = map.daemon(id) {
        return Ok(older.portal_group_tag);
    }
    if map.daemons().count() >= DAEMONS_MAX {
        return Err(Refusal::TooMany { what: "daemons", limit: DAEMONS_MAX });
    }
    let taken: BTreeSet<NonZeroU16> = map.daemons().map(|daemon| daemon.portal_group_tag).collect();
    (1..=u16::MAX)
        .filter_map(NonZeroU16::new)
        .find(|tag| !taken.contains(tag))
        .ok_or(Refusal::TooMany { what: "portal group tags", limit: usize::from(u16::MAX) })
}

fn place_on_registration(map: &LusMap, draft: &mut Draft<'_>, instance: &DaemonInstance) {
    let others = || map.daemons().filter(|daemon| daemon.is_eligible() && daemon.id != instance.id);
    let candidates = || {
        let new = Some(instance).filter(|new| new.is_eligible());
        others().chain(new)
    };
    for lu in map.unplaced().take(PLACED_PER_STEP_MAX) {
        let Some(owner) = map.lu(lu).and_then(|lu| map.choose_among(lu, candidates)) else { return };
        place(draft, *lu, owner, PlacementReason::Registered);
    }
}

pub(super) fn trim_fenced(fenced: &mut Vec<Fenced>) {
    let excess = fenced.len().saturating_sub(FENCED_MAX);
    fenced.drain(..excess);
}

/// Looks up the run (instance) of daemon `id` that registered at epoch `up_from`. Fails if the daemon has since
/// restarted or been removed.
pub(super) fn current<'a>(
    map: &'a LusMap,
    id: &DaemonId,
    up_from: Epoch,
) -> Result<&'a DaemonInstance, Refusal> {
    map.instance(id, up_from).ok_or_else(|| match map.daemon(id) {
        Some(newest) => Refusal::Superseded { id: id.clone(), up_from, newest: Some(newest.up_from) },
        None => Refusal::Superseded { id: id.clone(), up_from, newest: None },
    })
}

/// Looks up a daemon instance like `current`, but also fails if the instance is not up.
pub(super) fn current_up<'a>(
    map: &'a LusMap,
    id: &DaemonId,
    up_from: Epoch,
) -> Result<&'a DaemonInstance, Refusal> {
    let instance = current(map, id, up_from)?;
    if !instance.state.is_up() {
        return Err(Refusal::NotUp { id: id.clone(), up_from });
    }
    Ok(instance)
}

/// Rewrites this daemon instance's writer level (the newest map format that it supports) in its map entry. Older
/// versions of LUS drop that field when they modify the entry.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`].
pub fn record_writer_level(
    map: &LusMap,
    origin: &Origin,
    (id, up_from): (&DaemonId, Epoch),
) -> Result<Change, Refusal> {
    let instance = DaemonInstance { writer: WRITER, ..current_up(map, id, up_from)?.clone() };
    let mut draft = Draft::new(map, origin);
    draft.put(&instance);
    let message = format!("lus.{id} has writer level {WRITER}");
    draft.finish(message.clone(), message)
}

/// Records additional RADOS clients of a daemon. This must be committed before they open any image.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`], [`Refusal::AddressTaken`], [`Refusal::TooMany`].
pub fn add_data_addrs(
    map: &LusMap,
    origin: &Origin,
    (id, up_from): (&DaemonId, Epoch),
    addrs: &[ClientAddr],
) -> Result<Change, Refusal> {
    let mut instance = current_up(map, id, up_from)?.clone();
    for addr in addrs {
        if !instance.data_addrs.contains(addr) {
            check_addr_unused(map, addr)?;
            instance.data_addrs.push(addr.clone());
        }
    }
    if instance.unfenced().count() > ADDRESSES_MAX {
        return Err(Refusal::TooMany { what: "RADOS clients", limit: ADDRESSES_MAX });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&instance);
    let count = addrs.len();
    draft.finish(
        format!("lus.{id} opens {count} data clients"),
        format!("{count} clients recorded for lus.{id}"),
    )
}

/// Removes RADOS clients from a daemon's entry after they were shut down with no I/O in flight.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`], [`Refusal::NotOnRecord`].
pub fn remove_data_addrs(
    map: &LusMap,
    origin: &Origin,
    (id, up_from): (&DaemonId, Epoch),
    addrs: &[ClientAddr],
) -> Result<Change, Refusal> {
    let mut instance = current_up(map, id, up_from)?.clone();
    for addr in addrs {
        let Some(index) = instance.data_addrs.iter().position(|known| known == addr) else {
            return Err(Refusal::NotOnRecord { addr: addr.clone(), id: id.clone(), up_from });
        };
        instance.data_addrs.remove(index);
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&instance);
    let count = addrs.len();
    draft.finish(
        format!("lus.{id} closed {count} data clients"),
        format!("{count} clients removed from lus.{id}"),
    )
}

/// Records the clean shutdown of a daemon instance. Its RADOS clients for image I/O must be shut down with no I/O in
/// flight, and this change must be the last write of the client that it uses for the map. Unfenced clients inherited
/// from the daemon's earlier runs stay in the map.
///
/// # Errors
/// [`Refusal::Superseded`]; [`Refusal::NotUp`] if the instance was marked down, because its clients must then be
/// fenced.
pub fn retire(map: &LusMap, origin: &Origin, (id, up_from): (&DaemonId, Epoch)) -> Result<Change, Refusal> {
    let mut instance = current(map, id, up_from)?.clone();
    let message = format!("lus.{id} up_from {up_from} retired");
    match instance.state {
        InstanceState::Retired { .. } => return Ok(Change::Already { message }),
        InstanceState::Down { .. } => return Err(Refusal::NotUp { id: id.clone(), up_from }),
        InstanceState::Up => {}
    }
    let mut draft = Draft::new(map, origin);
    instance.state = InstanceState::Retired { down_at: draft.epoch() };
    instance.control_addr = None;
    instance.data_addrs.clear();
    leader::withdraw(map, &mut draft, &instance.key());
    draft.put(&instance);
    draft.finish(format!("retire lus.{id} up_from {up_from}"), message)
}

/// Records that the RADOS clients `addrs` are blocklisted as of `osd_epoch`, an OSD map epoch that the caller has seen.
/// Each address moves to its daemon's list of fenced clients. Unknown addresses are ignored.
///
/// # Errors
/// [`Refusal::Invalid`] for OSD epoch 0, [`Refusal::TooOld`].
pub fn fenced(
    map: &LusMap,
    origin: &Origin,
    addrs: &[ClientAddr],
    osd_epoch: u64,
) -> Result<Change, Refusal> {
    if osd_epoch == 0 {
        return Err(Refusal::Invalid { what: "OSD epoch", why: "it must be above 0".to_owned() });
    }
    let gone: BTreeSet<&ClientAddr> = addrs.iter().collect();
    let mut draft = Draft::new(map, origin);
    let mut count = 0;
    for daemon in map.daemons().filter(|daemon| daemon.unfenced().any(|addr| gone.contains(addr))) {
        let mut instance = daemon.clone();
        count += instance.mark_fenced(addrs, osd_epoch);
        draft.put(&instance);
    }
    if count == 0 {
        return Ok(Change::Already { message: "no such client is recorded".to_owned() });
    }
    let list: Vec<&str> = gone.iter().map(|addr| addr.as_str()).collect();
    draft.finish(
        format!("fenced at OSD epoch {osd_epoch}: {}", list.join(" ")),
        format!("{count} clients fenced"),
    )
}

impl DaemonInstance {
    /// Moves each of this daemon instance's RADOS clients that appears in `addrs` to the instance's list of fenced
    /// clients. Returns the number moved.
    pub(super) fn mark_fenced(&mut self, addrs: &[ClientAddr], osd_epoch: u64) -> usize {
        let hit: Vec<ClientAddr> = self.unfenced().filter(|addr| addrs.contains(addr)).cloned().collect();
        self.control_addr.take_if(|addr| hit.contains(addr));
        self.data_addrs.retain(|addr| !hit.contains(addr));
        self.to_fence.retain(|addr| !hit.contains(addr));
        let count = hit.len();
        self.fenced.extend(hit.into_iter().map(|addr| Fenced { addr, osd_epoch }));
        trim_fenced(&mut self.fenced);
        count
    }
}

impl LusMap {
    /// The OSD epoch at which a RADOS client was fenced, if the map still records the fence.
    pub fn fenced_at(&self, addr: &ClientAddr) -> Option<u64> {
        let fenced = self.daemons().flat_map(|daemon| &daemon.fenced);
        fenced.filter(|fenced| fenced.addr == *addr).map(|fenced| fenced.osd_epoch).next()
    }
}
