//! A session's LUN table, and the notifications that the initiator gets when it changes.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use lus_map::change::attach::Scan;
use lus_map::host_test::is_scratch_name;
use lus_map::{LuId, LunKey};
use lusd_block::barrier::Arrival;
use lusd_block::job::TaskStamp;
use lusd_block::lu::Unit;
use lusd_block::qos::Throttle;
use lusd_block::stale::{Proof, User};
use lusd_block::stats::io::IoStats;
use lusd_sam::Transport;
use lusd_scsi::{
    CheckCondition, Lun, Nexus, NexusIdentity, NexusLu, Range, SenseFormat, SessionView, UnitAttention,
};

use super::event::NoAccess;
use super::nexus::ItNexus;
use crate::service::TaskService;
use crate::session::Session;
use crate::view::{TargetView, may_use};
use crate::writer::RoleHandle;

/// One LUN of a session: the mapped LU and the session's nexus with it.
pub(super) struct Slot {
    pub(super) unit: Arc<Unit>,
    pub(super) nexus: Rc<NexusLu>,
    /// Created on first use. Most LUNs of most hosts are idle.
    active: OnceCell<Box<ActiveSlot>>,
}

/// The state of a LUN that the session has used.
#[derive(Default)]
struct ActiveSlot {
    /// For an NVMe queue, the writer role of its host on the LU. Created by the first write.
    role: OnceCell<Rc<RoleHandle>>,
    /// I/O statistics, created when the first command completes.
    stats: OnceCell<Arc<IoStats>>,
    /// The entry in the LU's history of uses, and the time up to which it covers new uses. Created on first use.
    uses: OnceCell<(User, Cell<Option<Instant>>)>,
    /// See [`Slot::protection`].
    protection: RefCell<Option<Rc<Cell<bool>>>>,
}

impl Slot {
    #[inline]
    fn active(&self) -> &ActiveSlot {
        self.active.get_or_init(Box::default)
    }

    #[inline]
    pub(super) fn role(&self) -> &OnceCell<Rc<RoleHandle>> {
        &self.active().role
    }

    #[inline]
    pub(super) fn scsi(&self) -> lusd_scsi::Unit<'_> {
        lusd_scsi::Unit { lu: &self.unit.scsi, nexus: &self.nexus }
    }

    /// Returns the timestamps and the current reset and abort counters for a command with the proven time `proven` that is
    /// accepted `now`.
    #[inline]
    pub(super) fn stamp(&self, proven: Instant, now: Instant) -> TaskStamp {
        let arrival = Arrival { barriers: self.unit.barriers.last(), aborts: self.nexus.aborts(), time: now };
        TaskStamp::new(arrival, Proof::acknowledged(proven))
    }

    #[inline]
    fn uses(&self, nexus: &ItNexus) -> &(User, Cell<Option<Instant>>) {
        self.active()
            .uses
            .get_or_init(|| (self.unit.uses.user(&nexus.initiator().name, nexus.user_id()), Cell::new(None)))
    }

    /// Returns a flag that is set, and stays set, when the LUN or its LU becomes read-only.
    pub(super) fn protection(&self) -> Rc<Cell<bool>> {
        self.active().protection.borrow_mut().get_or_insert_default().clone()
    }

    /// Returns the connection's entry in the LU's history of uses.
    pub(super) fn user(&self, nexus: &ItNexus) -> &User {
        &self.uses(nexus).0
    }

    /// Records a use of the LU, before the command enters the gate.
    #[inline(always)]
    pub(super) fn record_use<'a>(&self, nexus: &ItNexus, blocks: impl FnOnce() -> &'a [Range], now: Instant) {
        let (user, covered) = self.uses(nexus);
        if covered.get().is_none_or(|until| now > until) {
            covered.set(Some(user.record(now)));
        }
        // A new watch is followed by a look at the history, so in this order the use reaches one of them.
        if self.unit.uses.is_watched() {
            self.unit.uses.touch(user, blocks());
        }
    }

    /// Returns the I/O statistics for `host` on this LUN, creating them on first use.
    #[inline(always)]
    pub(super) fn stats(&self, service: &TaskService, host: &str) -> &IoStats {
        self.active().stats.get_or_init(|| service.block.stats.open(&self.unit, host))
    }
}

/// The LUNs of a session, sorted by number.
pub(super) struct LunTable {
    slots: Vec<(Lun, Slot)>,
    /// The reused LUNs that stay hidden until the host scans them, sorted by number.
    unscanned: Vec<(Lun, LuId)>,
    /// The mapped LUNs whose LU this daemon has not set up yet, sorted by number.
    unready: Vec<Lun>,
    /// The entries of `unscanned` for which the host has sent commands through the device of an earlier disk.
    old_devices: Vec<(Lun, LuId)>,
    /// The LUNs that the host may not write to, sorted by number.
    protected: Vec<Lun>,
    /// The LUNs that were mapped or became writable after the login, sorted by number. Each has the time before which no
    /// change was meant for it.
    granted: Vec<(Lun, Instant)>,
    /// The latest of those times.
    last_granted: Option<Instant>,
    /// When a LUN was last unmapped or became read-only.
    last_revoked: Option<Instant>,
    /// Version number of the target and LUN configuration ([`View`](crate::view::View)) from which this table was
    /// loaded.
    generation: u64,
    /// Local address of the connection, for access control: a host may be allowed to use only certain portals.
    local_address: Option<IpAddr>,
    /// The host's address, which the address rules must allow. `None` for a forwarded session.
    source_address: Option<IpAddr>,
    /// True if a host's own session has a scratch disk of `lus host test`.
    pub(super) has_scratch_disk: bool,
}

/// Looks up `lun` in a sorted list. LUNs are usually numbered from 0 without gaps, so the number is first tried as an
/// index. With many sessions, each step of a binary search would be a cache miss.
#[inline]
fn find<T>(all: &[(Lun, T)], lun: Lun) -> Option<&T> {
    match all.get(usize::from(lun.number())) {
        Some((there, found)) if *there == lun => Some(found),
        _ => all.binary_search_by_key(&lun, |(there, _)| *there).ok().map(|at| &all[at].1),
    }
}

impl LunTable {
    /// Creates an empty table. Call [`LunTable::load`] to fill it.
    pub(super) fn new(local_address: Option<IpAddr>, source_address: Option<IpAddr>) -> Self {
        Self {
            slots: Vec::new(),
            unscanned: Vec::new(),
            unready: Vec::new(),
            old_devices: Vec::new(),
            protected: Vec::new(),
            granted: Vec::new(),
            last_granted: None,
            last_revoked: None,
            generation: 0,
            local_address,
            source_address,
            has_scratch_disk: false,
        }
    }

    #[inline]
    pub(super) fn get(&self, lun: Lun) -> Option<&Slot> {
        find(&self.slots, lun)
    }

    /// Returns the table entry for `lun` if the LUN is still mapped to `unit`.
    #[inline]
    pub(super) fn get_mapped(&self, lun: Lun, unit: &Arc<Unit>) -> Option<&Slot> {
        self.get(lun).filter(|slot| Arc::ptr_eq(&slot.unit, unit))
    }

    /// Returns true if `lun` is mapped, but this daemon has not set up its LU yet.
    pub(super) fn is_unready(&self, lun: Lun) -> bool {
        self.unready.binary_search(&lun).is_ok()
    }

    /// Returns true if `lun` was read-only, or its LU read-only or out of service, when the table was loaded.
    pub(super) fn is_protected(&self, lun: Lun) -> bool {
        self.protected.binary_search(&lun).is_ok()
    }

    /// Returns true if a change from `time` may have been sent for another disk, or before its host lost access.
    #[inline]
    pub(super) fn is_granted_after(&self, lun: Lun, time: Instant) -> bool {
        self.last_granted.is_some_and(|last| time < last)
            && find(&self.granted, lun).is_some_and(|granted| time < *granted)
    }

    /// Returns true if some LUN has been unmapped or has become read-only since `time`.
    pub(super) fn is_revoked_since(&self, time: Instant) -> bool {
        self.last_revoked.is_some_and(|last| last >= time)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(Lun, Slot)> {
        self.slots.iter()
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.slots.iter().map(|(_, slot)| slot)
    }

    pub(super) fn clear(&mut self) {
        self.slots.clear();
    }

    pub(super) fn units(&self) -> impl Iterator<Item = (Lun, &Arc<Unit>)> {
        self.slots.iter().map(|(lun, slot)| (*lun, &slot.unit))
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns true if the configuration of targets and LUNs may have changed since the table was loaded.
    #[inline]
    pub(super) fn is_stale(&self, service: &TaskService) -> bool {
        service.block.generation() != self.generation
    }

    /// Loads the host's LUNs from the current configuration (the view). Returns
    /// the host's QoS throttle. `now` is `None` at the login.
    ///
    /// # Errors
    /// Fails if the host no longer has access to the target.
    pub(super) fn load(
        &mut self,
        it_nexus: &ItNexus,
        service: &TaskService,
        now: Option<Instant>,
    ) -> Result<Option<Arc<Throttle>>, NoAccess> {
        let via = it_nexus.peer.as_ref().map(|peer| &peer.via);
        // Read the configuration's version number (generation) before the configuration itself (the view), so that the
        // configuration is at least as new as the recorded number.
        let generation = service.block.generation();
        let view = service.view();
        let target = view
            .targets
            .get(&it_nexus.port().target_name)
            .filter(|target| target.admits(&it_nexus.initiator().name));
        let may_use = |target: &&TargetView| {
            may_use(&view, target, &it_nexus.initiator().name, via, self.local_address)
        };
        let target = target.filter(may_use).ok_or(NoAccess)?;
        if let Some(source) = self.source_address {
            target.check_source(&it_nexus.initiator().name, source).map_err(|_| NoAccess)?;
        }
        let mut wanted = target.luns_of(&it_nexus.initiator().name);
        // A forwarder hides these LUNs itself, because only it knows the host's portal.
        self.unscanned = target
            .unscanned(&it_nexus.initiator().name, self.local_address)
            .filter(|_| via.is_none())
            .collect();
        self.old_devices.retain(|entry| self.unscanned.contains(entry));
        for (lun, _) in &self.unscanned {
            wanted.remove(lun);
        }
        self.unready = target.unready_of(&it_nexus.initiator().name).collect();
        self.unready.retain(|lun| !wanted.contains_key(lun) && find(&self.unscanned, *lun).is_none());
        self.unready.sort_unstable();
        self.unready.dedup();
        self.generation = generation;
        // The forwarding daemon has already applied the host's QoS limits.
        let throttle = target.throttles.get(&it_nexus.initiator().name).filter(|_| via.is_none());
        let before = self.slots.len();
        self.slots.retain(|(lun, slot)| wanted.get(lun).is_some_and(|unit| Arc::ptr_eq(unit, &slot.unit)));
        let is_protected = |(lun, unit): &(&Lun, &Arc<Unit>)| {
            target.is_read_only(&it_nexus.initiator().name, **lun)
                || unit.scsi.is_read_only()
                || unit.is_out_of_service()
        };
        let protected = wanted.iter().filter(is_protected).map(|(lun, _)| *lun).collect();
        self.note_access(wanted.keys().copied(), protected, self.slots.len() < before, now, via.is_some());
        let mut kept =
            std::mem::replace(&mut self.slots, Vec::with_capacity(wanted.len())).into_iter().peekable();
        let nexus =
            Nexus { initiator: it_nexus.registrant(), target_port: it_nexus.port().relative_target_port };
        let identity = Arc::new(NexusIdentity {
            copies_for: via.and_then(|via| via.copies_for).map(|host| host.nexus(&nexus.initiator.name)),
            session: via.and_then(|via| via.session).map(|session| session.as_u128()),
            nexus,
        });
        for (lun, unit) in wanted {
            let (membership, read_only) =
                (it_nexus.membership(), target.is_read_only(&it_nexus.initiator().name, lun));
            let slot = kept.next_if(|(there, _)| *there == lun).map(|(_, slot)| slot).unwrap_or_else(|| {
                let first = it_nexus.profile().has_unit_attentions.then_some(UnitAttention::PowerOn);
                let make =
                    || NexusLu::with_identity(&unit.scsi, identity.clone(), first).with_read_only(read_only);
                let nexus = match membership {
                    Some(membership) => membership.session.nexus(lun, &unit, make),
                    None => Rc::new(make()),
                };
                Slot { unit, nexus, active: OnceCell::new() }
            });
            slot.nexus.set_read_only(read_only);
            self.slots.push((lun, slot));
        }
        self.has_scratch_disk = via.is_none() && self.slots().any(|slot| is_scratch_name(&slot.unit.name));
        Ok(throttle.cloned())
    }

    /// Records which LUNs gain or lose write access. The table has only the LUNs that stay. A peer names the LU of each
    /// command, so its commands need to be newer only than the last loss.
    fn note_access(
        &mut self,
        mapped: impl Iterator<Item = Lun>,
        protected: Vec<Lun>,
        has_unmapped: bool,
        now: Option<Instant>,
        is_peer: bool,
    ) {
        if has_unmapped || protected.iter().any(|lun| !self.is_protected(*lun)) {
            self.last_revoked = now;
        }
        for active in protected.iter().filter_map(|lun| self.get(*lun)?.active.get()) {
            active.protection.take().inspect(|flag| flag.set(true));
        }
        let time = if is_peer { self.last_revoked } else { now };
        let granted = mapped.filter(|lun| protected.binary_search(lun).is_err()).filter_map(|lun| {
            let was_writable = self.get(lun).is_some() && !self.is_protected(lun);
            Some((lun, if was_writable { *find(&self.granted, lun)? } else { time? }))
        });
        self.granted = granted.collect();
        self.last_granted = self.granted.iter().map(|(_, time)| *time).max();
        self.protected = protected;
    }

    /// Notes a command that was rejected for lack of an LU. At a hidden LUN, it shows that the host has an old device.
    /// No later INQUIRY then counts as a scan, because `smartctl` and `sg_inq` send the same one through that device.
    #[cold]
    pub(super) fn note_rejected(&mut self, lun: Option<Lun>, cdb: &[u8]) {
        if let Some(lun) = lun.filter(|_| !lusd_scsi::opcode::is_discovery(cdb))
            && let Some(&lu) = find(&self.unscanned, lun)
            && !self.old_devices.contains(&(lun, lu))
        {
            self.old_devices.push((lun, lu));
        }
    }

    /// Returns the scan to record, if `cdb` is the host's probe of a hidden LUN.
    #[cold]
    pub(super) fn as_scan(&self, lun: Option<Lun>, cdb: &[u8], nexus: &ItNexus) -> Option<Scan> {
        let lun = lun.filter(|_| lusd_scsi::opcode::is_scan_inquiry(cdb))?;
        let lu = find(&self.unscanned, lun).copied().filter(|lu| !self.old_devices.contains(&(lun, *lu)))?;
        let key = LunKey {
            target: nexus.port().target_name.parse().ok()?,
            lun: lus_map::Lun::new(lun.number())?,
            host: Some(nexus.initiator().name.parse().ok()?),
        };
        Some(Scan { key, lu, portal: self.local_address?.to_canonical() })
    }

    /// Raises a unit attention if the LUN inventory has changed since the session last checked. Inventory and size
    /// changes are also sent as asynchronous events (RFC 7143 11.9.1), since an idle host would not notice them before
    /// its next command.
    pub(super) fn report_changes(&self, session: &Session, proto: &mut impl Transport) {
        let changes = session.update_luns(self.units());
        if changes.inventory {
            let attention = UnitAttention::ReportedLunsDataHasChanged;
            self.slots().for_each(|slot| slot.nexus.establish(attention));
            // Use LUN 0, which answers REPORT LUNS even if no LU is mapped there.
            send_async_event(proto, 0, attention, SenseFormat::Fixed);
        }
        for lun in changes.resized {
            let format = self.get(lun).map_or(SenseFormat::Fixed, |slot| slot.unit.scsi.sense_format());
            let lun = u64::from_be_bytes(lun.to_wire());
            send_async_event(proto, lun, UnitAttention::CapacityDataHasChanged, format);
        }
    }
}

impl SessionView for LunTable {
    fn visit(&self, each: &mut dyn FnMut(Lun, Option<&NexusLu>)) {
        let mut unready = self.unready.iter().peekable();
        for (lun, slot) in &self.slots {
            while let Some(earlier) = unready.next_if(|unready| *unready < lun) {
                each(*earlier, None);
            }
            each(*lun, Some(&slot.nexus));
        }
        unready.for_each(|lun| each(*lun, None));
    }
}

/// Sends a unit attention as an asynchronous event. The caller establishes the unit attention itself.
fn send_async_event(proto: &mut impl Transport, lun: u64, attention: UnitAttention, format: SenseFormat) {
    let sense = CheckCondition::new(attention.code()).sense(format);
    proto.report(lun, &sense);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_in_a_lun_list_with_gaps_returns_the_entry_of_that_lun_or_none() {
        let lun = |number| Lun::new(number).unwrap();
        for given in 0..64 {
            let is_given = |number: &u16| given >> number & 1 == 1;
            let all: Vec<_> = (0..6).filter(is_given).map(|number| (lun(number), number)).collect();
            for number in 0..8 {
                assert_eq!(find(&all, lun(number)).copied(), Some(number).filter(is_given), "{all:?}");
            }
            assert_eq!(find(&all, Lun::REPORT_LUNS), None);
        }
    }
}
