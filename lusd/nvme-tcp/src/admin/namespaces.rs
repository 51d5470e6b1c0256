//! The namespaces and ANA states that one controller reports, and their changes.
//!
//! A namespace ID that now means another LU stays inactive until the host has completed a scan without it. Otherwise
//! writes for the old disk would reach the new one. A scan reads the active list, or identifies the IDs of the changed list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::lu::Unit;
use lusd_common::clock;
use lusd_nvme::log::{self, AnaGroup, AnaState};
use lusd_nvme::{Status, identify};
use lusd_scsi::Limits;
use lusd_tasks::forward::{PARTITION_TIMEOUT, PeerRouter};
use lusd_tasks::view::{NamespaceView, SubsystemView, View};

use crate::access::Refusal;
use crate::controller::Controller;

/// The ANA group of the namespaces that are not ready. It follows the groups of the daemons.
pub(super) const UNREADY_GROUP: u16 = lus_map::nvme::SLOT_MAX + 1;
/// How long Identify waits for the first size of a namespace. A daemon that has just started reads its images meanwhile.
const FIRST_SIZE_TIMEOUT: Duration = Duration::from_secs(5);

/// The part that a controller plays among the paths of its host.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum PathState {
    /// The controller is optimized for the namespaces that this daemon owns.
    Preferred,
    /// The host has an older controller at this daemon.
    #[default]
    Spare,
    /// The daemon is about to stop.
    Leaving,
}

/// An active namespace.
pub(super) struct Namespace {
    pub(super) unit: Arc<Unit>,
    blocks: u64,
    read_only: bool,
    has_copy: bool,
    uuid: [u8; 16],
    ana_group: u16,
}

impl Namespace {
    fn describe(&self) -> identify::Namespace {
        let scsi = &self.unit.scsi;
        identify::Namespace {
            blocks: scsi.blocks(),
            block_bytes: scsi.block_size().bytes() as u32,
            physical_block_bytes: scsi.block_size().bytes() << scsi.physical_block_exponent(),
            unsplit_bytes_max: scsi.limits().unsplit_bytes_max(),
            granularity_bytes: scsi.limits().optimal_granularity_bytes,
            optimal_bytes: scsi.limits().object_bytes.min(scsi.limits().transfer_bytes_max),
            object_bytes: scsi.limits().object_bytes,
            write_zeroes_bytes_max: scsi.limits().write_same_bytes_max,
            deallocate_bytes_max: scsi.limits().unmap_bytes_max,
            read_only: self.read_only,
            has_copy: self.has_copy,
            ana_group: self.ana_group.into(),
            uuid: self.uuid,
        }
    }

    fn attributes(&self) -> (u64, [bool; 2], [u8; 16], Limits) {
        (self.blocks, [self.read_only, self.has_copy], self.uuid, self.unit.scsi.limits())
    }
}

/// A listed namespace whose size is not known, usually because its pool does not answer.
///
/// No answer to Identify suits all hosts. Linux keeps its disk after Namespace Not Ready, but removes it if the namespace
/// is inactive. SPDK and FreeBSD skip an inactive namespace, but give up the whole controller after an error. Only Linux
/// reads the descriptors first, so the error is for hosts that have read them.
struct Sizeless {
    uuid: [u8; 16],
    deadline: Instant,
    has_read_descriptors: bool,
}

/// The namespaces of one controller.
#[derive(Default)]
pub(super) struct Namespaces {
    active: BTreeMap<u32, Namespace>,
    /// The namespaces whose image the daemon has not read yet. They are listed, or a host that reconnects would
    /// remove their disks.
    unready: BTreeSet<u32>,
    /// The unready namespaces, and the active ones without a size.
    sizeless: BTreeMap<u32, Sizeless>,
    /// The IDs that are inactive only because the host may take them for another LU.
    withheld: BTreeSet<u32>,
    /// The formerly active IDs that the host's latest scan has found missing.
    seen_missing: BTreeSet<u32>,
    /// The inactive IDs that the host has read in the Changed Namespace List. True once it has identified the ID too.
    reported_missing: BTreeMap<u32, bool>,
    /// The contents of the Changed Namespace List.
    changed: BTreeSet<u32>,
    own_group: u16,
    /// For each group whose daemon is reachable by others but not by this one, when that was first seen.
    partitioned_since: BTreeMap<u16, Instant>,
    /// The groups whose partition has lasted for [`PARTITION_TIMEOUT`].
    unreachable: BTreeSet<u16>,
    path_state: PathState,
    ana_changes: u64,
    /// True if a namespace has changed since the host was last told.
    pub(super) needs_notice: bool,
    /// True if an ANA state or group has changed since the host was last told.
    pub(super) needs_ana_notice: bool,
}

impl Namespaces {
    pub(super) fn get(&self, nsid: u32) -> Option<&Namespace> {
        self.active.get(&nsid)
    }

    pub(super) fn describe_all(&self) -> impl Iterator<Item = identify::Namespace> {
        self.active.values().map(Namespace::describe)
    }

    /// Returns until when Identify should wait for a namespace to get a size, before it reports the namespace as inactive.
    pub(super) fn first_size_deadline(&self, nsid: u32) -> Option<Instant> {
        self.sizeless.get(&nsid).filter(|it| !it.has_read_descriptors).map(|it| it.deadline)
    }

    /// Returns a namespace's identification descriptors.
    pub(super) fn descriptors(&mut self, nsid: u32) -> Result<Vec<u8>, Status> {
        if let Some(sizeless) = self.sizeless.get_mut(&nsid) {
            sizeless.has_read_descriptors = true;
            return Ok(identify::descriptors(&sizeless.uuid));
        }
        Ok(identify::descriptors(&self.get(nsid).ok_or(Status::INVALID_NAMESPACE)?.uuid))
    }

    /// Returns a namespace's data structure. That of an inactive namespace is empty, which stands for all zeroes.
    pub(super) fn identify(&mut self, nsid: u32) -> Result<Vec<u8>, Status> {
        match (self.get(nsid).map(Namespace::describe), self.sizeless.get(&nsid)) {
            (Some(namespace), _) if namespace.blocks > 0 => return Ok(namespace.encode()),
            (_, Some(Sizeless { has_read_descriptors: false, .. })) => {}
            (None, None) => self.note_identified_missing(nsid),
            _ => return Err(Status::NAMESPACE_NOT_READY),
        }
        Ok(Vec::new())
    }

    fn note_identified_missing(&mut self, nsid: u32) {
        if let Some(is_identified) = self.reported_missing.get_mut(&nsid) {
            *is_identified = true;
            if self.withheld.contains(&nsid) {
                // Ask for the second scan, which finds the new namespace.
                self.note_change(nsid);
            }
        }
    }

    /// Reloads the namespaces, and records the differences. Fails if the host has lost its access.
    pub(super) fn load(&mut self, view: &View, controller: &Controller) -> Result<(), Refusal> {
        let ((target, subsystem), host) = (controller.path.authorize(view)?, &controller.path.host);
        let (mut before, was_withheld) =
            (std::mem::take(&mut self.active), std::mem::take(&mut self.withheld));
        self.own_group = view.group_tag;
        for (lun, unit) in target.luns_of(host) {
            let (nsid, Some(mapped)) = (u32::from(lun.number()), subsystem.namespaces.get(&lun)) else {
                continue;
            };
            if !controller.bind_namespace(nsid, unit.id) {
                self.withheld.insert(nsid);
                if !was_withheld.contains(&nsid) {
                    self.note_change(nsid);
                }
                continue;
            }
            let read_only = target.is_read_only(host, lun) || unit.scsi.is_write_protected();
            let new = Namespace {
                blocks: unit.scsi.blocks(),
                unit,
                read_only,
                has_copy: subsystem.has_copy,
                uuid: mapped.uuid,
                ana_group: mapped.ana_group,
            };
            let old = before.remove(&nsid);
            if old.as_ref().map(Namespace::attributes) != Some(new.attributes()) {
                self.note_change(nsid);
            }
            if old.is_some_and(|old| old.ana_group != new.ana_group) {
                self.note_ana_change();
            }
            self.seen_missing.remove(&nsid);
            self.reported_missing.remove(&nsid);
            self.active.insert(nsid, new);
        }
        let unready = target.unready_of(host).map(|lun| lun.number().into()).collect();
        for nsid in &std::mem::replace(&mut self.unready, unready) ^ &self.unready {
            self.note_change(nsid);
            self.note_ana_change();
        }
        before.into_keys().for_each(|nsid| self.note_change(nsid));
        self.load_sizeless(subsystem);
        Ok(())
    }

    fn load_sizeless(&mut self, subsystem: &SubsystemView) {
        let (mut before, deadline) = (std::mem::take(&mut self.sizeless), clock::now() + FIRST_SIZE_TIMEOUT);
        for (lun, &NamespaceView { uuid, .. }) in &subsystem.namespaces {
            let nsid = lun.number().into();
            if self.unready.contains(&nsid) || self.get(nsid).is_some_and(|it| it.blocks == 0) {
                let known = before.remove(&nsid).filter(|it| it.uuid == uuid);
                self.sizeless
                    .insert(nsid, known.unwrap_or(Sizeless { uuid, deadline, has_read_descriptors: false }));
            }
        }
    }

    fn note_change(&mut self, nsid: u32) {
        self.changed.insert(nsid);
        self.ana_changes += 1;
        self.needs_notice = true;
    }

    fn note_ana_change(&mut self) {
        self.ana_changes += 1;
        self.needs_ana_notice = true;
    }

    /// Makes the groups inaccessible to which this daemon cannot forward. After a path error Linux selects the same
    /// path again, so only an ANA state makes it use another.
    pub(super) fn check_partitions(&mut self, router: &dyn PeerRouter, now: Instant) {
        let mut is_partitioned = BTreeMap::new();
        for Namespace { unit, ana_group, .. } in self.active.values() {
            *is_partitioned.entry(*ana_group).or_insert_with(|| router.is_partitioned(&unit.id)) &=
                !unit.gate.is_serving();
        }
        let since = |group| (group, self.partitioned_since.get(&group).copied().unwrap_or(now));
        is_partitioned.retain(|_, is_partitioned| *is_partitioned);
        self.partitioned_since = is_partitioned.into_keys().map(since).collect();
        let lasting = self.partitioned_since.iter().filter(|(_, since)| now >= **since + PARTITION_TIMEOUT);
        let unreachable: BTreeSet<u16> = lasting.map(|(group, _)| *group).collect();
        if unreachable != self.unreachable {
            self.unreachable = unreachable;
            self.note_ana_change();
        }
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.path_state == PathState::Leaving
    }

    pub(super) fn set_path_state(&mut self, state: PathState) {
        if std::mem::replace(&mut self.path_state, state) != state {
            self.note_ana_change();
        }
    }

    /// Makes the present state the one against which changes are reported.
    pub(super) fn forget_changes(&mut self) {
        self.changed.clear();
        (self.needs_notice, self.needs_ana_notice) = (false, false);
    }

    /// Frees the IDs that the host's previous scan has removed, now that the host begins another.
    pub(super) fn begin_scan(&mut self, view: &View, controller: &Controller) {
        if !self.seen_missing.is_empty() {
            std::mem::take(&mut self.seen_missing)
                .into_iter()
                .for_each(|nsid| controller.release_namespace(nsid));
            // A loss of access ends the controller in its next round.
            let _ = self.load(view, controller);
        }
    }

    /// Returns the Active Namespace ID list, from the first ID above `after`.
    pub(super) fn list(&mut self, after: u32, controller: &Controller) -> Vec<u8> {
        let listed: BTreeSet<u32> = self.active.keys().chain(&self.unready).copied().collect();
        for nsid in controller.bound_namespaces() {
            if nsid > after
                && !listed.contains(&nsid)
                && self.seen_missing.insert(nsid)
                && self.withheld.contains(&nsid)
            {
                // Ask for the second scan, which finds the new namespace.
                self.note_change(nsid);
            }
        }
        identify::active_namespaces(after, listed)
    }

    /// Returns the Changed Namespace List, and empties it unless the host retains the event.
    pub(super) fn changed_log(
        &mut self,
        retain_event: bool,
        view: &View,
        controller: &Controller,
    ) -> Vec<u8> {
        let identified = self.reported_missing.extract_if(.., |_, is_identified| *is_identified);
        self.seen_missing.extend(identified.map(|(nsid, _)| nsid));
        self.begin_scan(view, controller);
        let missing = self.changed.iter().filter(|nsid| !self.active.contains_key(nsid));
        self.reported_missing.extend(missing.map(|nsid| (*nsid, false)));
        let page = log::changed_namespaces(self.changed.iter().copied());
        if !retain_event {
            self.changed.clear();
        }
        page
    }

    /// Returns the ANA log. A namespace is in the group of its owner, and other daemons serve it by forwarding.
    pub(super) fn ana_log(&self, groups_only: bool) -> Vec<u8> {
        let mut members = BTreeMap::from([(self.own_group, Vec::new())]);
        for (nsid, namespace) in &self.active {
            members.entry(namespace.ana_group).or_default().push(*nsid);
        }
        for nsid in &self.unready {
            members.entry(UNREADY_GROUP).or_default().push(*nsid);
        }
        let groups = members.into_iter().map(|(group, namespaces)| {
            let state = match self.path_state {
                _ if group == UNREADY_GROUP || self.unreachable.contains(&group) => AnaState::Inaccessible,
                PathState::Leaving => AnaState::Inaccessible,
                PathState::Preferred if group == self.own_group => AnaState::Optimized,
                PathState::Preferred | PathState::Spare => AnaState::NonOptimized,
            };
            AnaGroup { id: group.into(), state, namespaces }
        });
        log::ana(self.ana_changes, &groups.collect::<Vec<_>>(), groups_only)
    }
}
