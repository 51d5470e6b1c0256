//! Checks the invariants whenever an operation takes effect in RADOS or a host gets a response.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lus_map::record::{RECORD_PREFIX, record_object};
use lus_map::{
    ClientAddr, Flag, Increment, InstanceKey, InstanceState, LuId, LuRecord, LuState, LusMap, MAP_OBJECT,
    Verdict, increment_key,
};

use crate::image::{BLOCKS, Image, Locker};
use crate::rados::{Client, State};
use crate::reservations::{History, NexusId};
use crate::sim::{Case, Sim, lock, report};
use crate::target::{Answer, Op};
use crate::world::lu_index;

/// How long an owner may serve after losing its lock. It checks every ten seconds, and RADOS may be slow.
const UNLOCKED_MAX: Duration = Duration::from_secs(90);

/// The kind of invariant violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// No order of the writes explains the reads that hosts saw.
    History,
    /// A command of a host that is alone on its disk failed.
    NeedlessRefusal,
    /// A daemon sent a PDU that RFC 7143 forbids.
    Protocol,
    /// A command starts after a barrier has ended it, or a later command misses one that had started.
    Barrier,
    /// A host's command succeeds although the host has not been told of a reset.
    UnreportedReset,
    /// A command gets no status, although nothing has aborted it.
    MissingStatus,
    /// A place in a command window, a buffer, a range lock or an operation remains when all commands have ended.
    Leftover,
    /// A daemon's buffers exceed their limit.
    MemoryLimit,
    /// A host gets other results through a forwarder than at the owner.
    PathsDiffer,
    /// Two instances or RADOS clients serve one LU in the same LU epoch.
    TwoOwners,
    /// A write of an earlier LU epoch takes effect on a block after a write of a later LU epoch.
    EpochRegression,
    /// An acknowledged write is missing, or was overwritten by an older write.
    LostWrite,
    /// A write is executed more often than its host has sent it.
    DuplicateWrite,
    /// A read returns data that is older than an acknowledged write.
    StaleRead,
    /// The responses to reservation commands and writes are not linearizable.
    Reservations,
    /// After all faults have ended, an LU or floating portal is not served, a daemon is not up, or there is no leader.
    Liveness,
    /// While a group of daemons is lost, the others do not take over in time, or one of them ends or resets its sessions.
    GroupFailover,
    /// The LUS map breaks its invariants, or its newest increment cannot be decoded or applied to the previous epoch.
    Map,
    /// An LU record is not a valid successor of the previous one.
    Record,
    /// The map marks a daemon down in a run with at most tolerable faults: delays, stalls and partial partitions.
    NeedlessVerdict,
    /// A client is fenced in a run without faults.
    NeedlessFence,
    /// A lock is broken whose holder may still write.
    BrokenUnfenced,
    /// An LU record names a new holder while the previous holder can still write.
    TakenUnfenced,
    /// A non-LUS client was fenced, or its lock was broken.
    Foreign,
    /// An image is opened by a client whose address is not in the map.
    UnrecordedClient,
    /// A client's address is removed from the map while the client can still write.
    RemovedUnfenced,
    /// An LU is released while commands are in flight.
    ReleasedInFlight,
    /// An owner serves without the lock for longer than [`UNLOCKED_MAX`].
    Unlocked,
    /// A daemon that is not the leader of the current term makes a map change that is reserved for the leader.
    Term,
    /// The failure detector declares a daemon down when it must not, for example itself or under `nofailover`.
    InvalidVerdict,
}

impl Kind {
    /// Returns true for violations that hosts or administrators can observe. The others are internal causes, which are
    /// usually detected first.
    pub(crate) fn is_externally_visible(self) -> bool {
        use Kind::{
            DuplicateWrite, EpochRegression, Foreign, Liveness, LostWrite, NeedlessFence, NeedlessVerdict,
            Reservations, StaleRead, TwoOwners, Unlocked,
        };
        matches!(
            self,
            TwoOwners
                | EpochRegression
                | LostWrite
                | DuplicateWrite
                | StaleRead
                | Reservations
                | Liveness
                | NeedlessVerdict
                | NeedlessFence
                | Foreign
                | Unlocked
        )
    }
}

/// A detected invariant violation.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) kind: Kind,
    pub(crate) at: Duration,
    pub(crate) detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:.3} s: {}", self.kind, self.at.as_secs_f64(), self.detail)
    }
}

#[derive(Default)]
struct Inner {
    map: Option<LusMap>,
    records: BTreeMap<String, LuRecord>,
    acked: Vec<[u64; BLOCKS]>,
    good: BTreeMap<(usize, u64), String>,
    written: BTreeMap<(usize, usize), u64>,
    /// The host writes that RADOS has applied, as (LU, block, sequence number).
    applied: BTreeSet<(usize, usize, u64)>,
    /// How many more times RADOS may apply a write because its host has resent it, by (LU, block, sequence number).
    repeats: BTreeMap<(usize, usize, u64), u32>,
    /// The writes that hosts have given up, as (LU, block, attempt).
    abandoned: BTreeSet<(usize, usize, u64)>,
    unlocked: BTreeMap<(usize, u64), Duration>,
    /// The number of commands in flight, by client address and LU.
    admitted: BTreeMap<(String, usize), Arc<AtomicU64>>,
    foreign: BTreeSet<String>,
    histories: Vec<History>,
    /// The LU records whose new owner has inherited registrations, each with the coverage counter to increment when
    /// that owner first changes the reservations.
    inherited: BTreeMap<String, Case>,
    verdicts: u32,
    acked_writes: u64,
}

/// The invariant checker of one run.
pub(crate) struct Oracle {
    sim: Arc<Sim>,
    /// True if no daemon fails in this run, so none may be declared down.
    forbids_verdicts: bool,
    /// Report only externally visible violations.
    visible_only: bool,
    inner: Mutex<Inner>,
}

impl Oracle {
    pub(crate) fn new(sim: Arc<Sim>, lus: usize, forbids_verdicts: bool, visible_only: bool) -> Arc<Self> {
        let inner =
            Inner { acked: vec![[0; BLOCKS]; lus], histories: vec![History::new(); lus], ..Inner::default() };
        Arc::new(Self { sim, forbids_verdicts, visible_only, inner: Mutex::new(inner) })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    fn report(&self, kind: Kind, detail: fmt::Arguments<'_>) {
        if kind.is_externally_visible() || !self.visible_only {
            self.sim.report(kind, detail);
        }
    }

    pub(crate) fn rados_note(&self, line: impl FnOnce() -> String) {
        self.sim.note(line);
    }

    /// Returns the newest stored map, even if no daemon has read it yet.
    pub(crate) fn map(&self) -> Option<LusMap> {
        self.inner().map.clone()
    }

    pub(crate) fn acked_writes(&self) -> u64 {
        self.inner().acked_writes
    }

    pub(crate) fn verdicts(&self) -> u32 {
        self.inner().verdicts
    }

    pub(crate) fn add_foreign(&self, addr: &str) {
        self.inner().foreign.insert(addr.to_owned());
    }

    pub(crate) fn foreign(&self) -> BTreeSet<String> {
        self.inner().foreign.clone()
    }

    /// Returns the data client addresses of all daemons that are up.
    pub(crate) fn live_data_clients(&self) -> Vec<ClientAddr> {
        let inner = self.inner();
        let up = inner.map.iter().flat_map(LusMap::daemons).filter(|daemon| daemon.state.is_up());
        up.flat_map(|daemon| daemon.data_addrs.clone()).collect()
    }

    /// Returns the indexes of the LUs whose records name the RADOS client `addr` as their holder.
    pub(crate) fn held_by(&self, addr: &str) -> Vec<usize> {
        let inner = self.inner();
        let named = inner
            .records
            .values()
            .filter(|record| record.state.holder().is_some_and(|holder| holder.addr.as_str() == addr));
        named.map(|record| lu_index(&record.lu)).collect()
    }

    /// Returns true if `next` has the same LU epoch as the stored LU record, but different reservations.
    pub(crate) fn changes_reservations(&self, next: &LuRecord) -> bool {
        let differs = |now: &LuRecord| now.lu_epoch == next.lu_epoch && now.reservations != next.reservations;
        self.inner().records.get(&record_object(&next.lu)).is_some_and(differs)
    }

    /// Remembers the in-flight command counter of `image`, to check that it is zero when the LU is released.
    pub(crate) fn serves_through(&self, image: &Image) {
        self.inner().admitted.insert((image.client.addr.to_string(), image.lu), image.admitted.clone());
    }

    /// Checks a map write by `client`: the map's invariants, the leader's term, removed addresses, and daemons declared
    /// down.
    pub(crate) fn map_written(&self, state: &State, client: &Client) {
        let Some(object) = state.objects.get(MAP_OBJECT) else { return };
        let mut inner = self.inner();
        let epoch =
            object.xattrs.get(lus_map::EPOCH_XATTR).map(|raw| String::from_utf8_lossy(raw).into_owned());
        let Some(epoch) = epoch.and_then(|text| text.parse().ok()).map(lus_map::Epoch) else {
            return self.report(Kind::Map, format_args!("no epoch"));
        };
        if inner.map.as_ref().is_some_and(|map| map.epoch() == epoch) {
            // The map epoch is unchanged, so the write only renewed the leader's lease and needs no check.
            return;
        }
        let raw = object.omap.get(&increment_key(epoch)).map(|raw| &raw[..]).unwrap_or_default();
        let increment = match Increment::decode(epoch, raw) {
            Ok(increment) => increment,
            Err(error) => return self.report(Kind::Map, format_args!("{error}")),
        };
        self.sim.note(|| format!("map e{epoch} by {}: {}", increment.origin.who, increment.why));
        let before = inner.map.take();
        let after = match &before {
            Some(before) => before.apply(&increment),
            None => LusMap::create(&increment),
        };
        let after = match after {
            Ok(after) => after,
            Err(error) => return self.report(Kind::Map, format_args!("{error}")),
        };
        if let Err(violations) = after.check() {
            self.report(Kind::Map, format_args!("{}", violations[0]));
        }
        if let Some(before) = &before {
            self.check_leader_term(before, &after, &increment, client);
            self.check_removed_addresses(before, &after, state);
            inner.verdicts += self.count_down_verdicts(before, &after);
        }
        inner.map = Some(after);
    }

    fn check_leader_term(&self, before: &LusMap, after: &LusMap, increment: &Increment, client: &Client) {
        let Some(term) = increment.origin.leader_term else { return };
        let leader = after.leader().map(|leader| (leader.term, leader.instance()));
        let control =
            leader.as_ref().and_then(|(_, key)| before.instance(&key.id, key.up_from)?.control_addr.clone());
        let is_leader = control.is_some_and(|addr| addr.as_str() == &*client.addr);
        if leader.as_ref().map(|(of, _)| *of) != Some(term) || !is_leader {
            self.report(
                Kind::Term,
                format_args!("{} writes '{}' in term {term}", client.addr, increment.why),
            );
        }
    }

    fn check_removed_addresses(&self, before: &LusMap, after: &LusMap, state: &State) {
        let of = |map: &LusMap| -> BTreeSet<ClientAddr> {
            map.daemons().flat_map(|daemon| daemon.unfenced()).cloned().collect()
        };
        for addr in of(before).difference(&of(after)) {
            let cannot_write =
                state.is_safely_fenced(addr.as_str(), self.sim.now()) || state.ended.contains(addr.as_str());
            if !cannot_write {
                self.report(Kind::RemovedUnfenced, format_args!("{addr} at map e{}", after.epoch()));
            }
        }
    }

    fn count_down_verdicts(&self, before: &LusMap, after: &LusMap) -> u32 {
        let mut count = 0;
        for daemon in before.daemons().filter(|daemon| daemon.state.is_up()) {
            let now = after.instance(&daemon.id, daemon.up_from);
            if now.is_some_and(|now| matches!(now.state, InstanceState::Down { .. })) {
                count += 1;
                if self.forbids_verdicts {
                    self.report(Kind::NeedlessVerdict, format_args!("lus.{}", daemon.id));
                }
            }
        }
        count
    }

    /// Checks a write of the LU record `name`: its version and epoch are valid, a replaced holder is fenced, and a
    /// released LU has no command in flight.
    pub(crate) fn record_written(&self, state: &State, name: &str, client: &Client) {
        let Some(object) = state.objects.get(name) else { return };
        let Some(lu) = name.strip_prefix(RECORD_PREFIX).and_then(|id| id.parse::<LuId>().ok()) else {
            return;
        };
        let record = match LuRecord::decode(&lu, &object.data) {
            Ok(record) => record,
            Err(error) => return self.report(Kind::Record, format_args!("{name}: {error}")),
        };
        self.sim.note(|| {
            format!("{name} e{} v{} by {}: {}", record.lu_epoch, record.version, client.addr, record.state)
        });
        let mut inner = self.inner();
        let before = inner.records.insert(name.to_owned(), record.clone());
        let Some(before) = before else { return };
        let (was, is) = (before.state.holder(), record.state.holder());
        let other_holder = is.is_some() && was != is;
        if other_holder && !record.reservations.registrations.is_empty() {
            let case = if was.is_some() { Case::ChangeAfterFailover } else { Case::ChangeAfterMove };
            inner.inherited.insert(name.to_owned(), case);
        } else if record.reservations != before.reservations
            && let Some(case) = inner.inherited.remove(name)
        {
            self.sim.count(case);
        }
        if record.version != before.version + 1
            || record.lu_epoch < before.lu_epoch
            || (other_holder && record.lu_epoch <= before.lu_epoch)
        {
            self.report(Kind::Record, format_args!("{name}: {record:?} after {before:?}"));
        }
        if let Some(was) = was
            && other_holder
            && !state.is_safely_fenced(was.addr.as_str(), self.sim.now())
        {
            self.report(Kind::TakenUnfenced, format_args!("{name}: from {was}"));
        }
        if let (LuState::Released, Some(was)) = (&record.state, was) {
            let admitted = inner
                .admitted
                .get(&(was.addr.to_string(), lu_index(&lu)))
                .map_or(0, |admitted| admitted.load(SeqCst));
            if admitted > 0 {
                self.report(Kind::ReleasedInFlight, format_args!("{name}: {admitted} in flight"));
            }
        }
    }

    /// Checks that a client which opens an image for writing is recorded in the map.
    pub(crate) fn opened(&self, client: &Client, lu: usize) {
        let inner = self.inner();
        if inner.foreign.contains(&*client.addr) {
            return;
        }
        let known = inner.map.as_ref().is_some_and(|map| {
            let mut all =
                map.daemons().flat_map(|d| d.unfenced().chain(d.fenced.iter().map(|fenced| &fenced.addr)));
            all.any(|addr| addr.as_str() == &*client.addr)
        });
        if !known {
            self.report(Kind::UnrecordedClient, format_args!("{} opens lu{lu}", client.addr));
        }
    }

    pub(crate) fn lock_broken(&self, state: &State, lu: usize, locker: &Locker) {
        self.sim.note(|| format!("lock of lu{lu} broken: {}", locker.addr));
        if self.inner().foreign.contains(&locker.addr) {
            self.report(Kind::Foreign, format_args!("lock of lu{lu}"));
        } else if !state.is_safely_fenced(&locker.addr, self.sim.now()) {
            self.report(Kind::BrokenUnfenced, format_args!("lu{lu}: {}", locker.addr));
        }
    }

    /// Checks that a write which RADOS applies is not from an older LU epoch, applied too often, or older than
    /// acknowledged data. `number` is the sequence number that it writes.
    pub(crate) fn applied(&self, lu: usize, block: usize, number: u64, epoch: u64, client: &str) {
        let mut inner = self.inner();
        let newest = inner.written.entry((lu, block)).or_insert(epoch);
        if epoch < *newest {
            self.report(
                Kind::EpochRegression,
                format_args!("lu{lu} block {block}: e{epoch} by {client} after e{newest}"),
            );
        }
        *newest = epoch.max(*newest);
        if !inner.applied.insert((lu, block, number)) {
            match inner.repeats.get_mut(&(lu, block, number)) {
                Some(left @ 1..) => *left -= 1,
                _ => self
                    .report(Kind::DuplicateWrite, format_args!("lu{lu} block {block}: {number} by {client}")),
            }
        }
        let acked = inner.acked[lu][block];
        if number < acked {
            self.report(
                Kind::LostWrite,
                format_args!("lu{lu} block {block}: {number} by {client} over {acked}"),
            );
        }
    }

    /// Records that a host has given up a command.
    pub(crate) fn abandon(&self, lu: usize, op: Op) {
        if let Op::Write { block, attempt, .. } = op {
            self.inner().abandoned.insert((lu, block, attempt));
        }
    }

    pub(crate) fn is_abandoned(&self, lu: usize, block: usize, attempt: u64) -> bool {
        self.inner().abandoned.contains(&(lu, block, attempt))
    }

    /// Records that a host resends the write of sequence number `number`, so that RADOS may apply it one more time.
    pub(crate) fn repeats(&self, lu: usize, block: usize, number: u64) {
        *self.inner().repeats.entry((lu, block, number)).or_default() += 1;
    }

    /// Records that a host got GOOD for a write, and checks that the data is stored.
    pub(crate) fn acked(&self, state: &State, lu: usize, block: usize, number: u64) {
        let mut inner = self.inner();
        let is = state.images[lu].blocks[block];
        if is < number {
            self.report(
                Kind::LostWrite,
                format_args!("lu{lu} block {block}: {number} acknowledged, {is} stored"),
            );
        }
        let acked = &mut inner.acked[lu][block];
        *acked = number.max(*acked);
        inner.acked_writes += 1;
    }

    /// Returns the highest sequence number that was written to `block` with GOOD status.
    pub(crate) fn newest(&self, lu: usize, block: usize) -> u64 {
        self.inner().acked[lu][block]
    }

    /// Checks that the sequence number that a read returned (`number`) is not below `least`, the block's highest
    /// acknowledged sequence number when the read began.
    pub(crate) fn check_read(&self, lu: usize, block: usize, number: u64, least: u64) {
        if number < least {
            self.report(
                Kind::StaleRead,
                format_args!("lu{lu} block {block}: {number}, {least} is acknowledged"),
            );
        }
    }

    /// Records that a host has sent a command whose response depends on the reservations.
    pub(crate) fn sent(&self, lu: usize, nexus_id: NexusId, op: Op) {
        self.inner().histories[lu].submit(nexus_id, op);
    }

    /// Checks a command's response against the reservation history. `None` means that the host gave up.
    pub(crate) fn answered(&self, lu: usize, nexus_id: NexusId, op: Op, answer: Option<Answer>) {
        match (op, answer) {
            (Op::Out(_), None) => self.sim.count(Case::ChangeUnanswered),
            (Op::Write { .. }, Some(Answer::Conflict)) => self.sim.count(Case::WriteRefused),
            _ => {}
        }
        let describe = || format!("lu{lu}: {op:?} of {nexus_id:?} gets {answer:?}");
        if matches!(op, Op::Out(_)) {
            self.sim.note(describe);
        }
        if let Err(pr_state) = self.inner().histories[lu].complete(nexus_id.host, answer) {
            self.report(Kind::Reservations, format_args!("{} after {pr_state:?}", describe()));
        }
    }

    /// How many changes of an LU's reservations were never answered.
    pub(crate) fn unanswered_changes(&self, lu: usize) -> usize {
        self.inner().histories[lu].unanswered()
    }

    /// Checks, for each successful I/O, that only one instance and RADOS client serve `lu` in `epoch`, and that the
    /// client has not lacked the lock for longer than [`UNLOCKED_MAX`].
    pub(crate) fn check_ownership(
        &self,
        state: &State,
        lu: usize,
        epoch: u64,
        instance_name: &str,
        client: &str,
    ) {
        let mut inner = self.inner();
        let of_epoch = inner.good.entry((lu, epoch)).or_insert_with(|| format!("{instance_name} {client}"));
        if *of_epoch != format!("{instance_name} {client}") {
            self.report(
                Kind::TwoOwners,
                format_args!("lu{lu} e{epoch}: {of_epoch}, and {instance_name} {client}"),
            );
        }
        let holds = state.images[lu].lock.as_ref().is_some_and(|lock| lock.addr == client);
        if holds {
            inner.unlocked.remove(&(lu, epoch));
            return;
        }
        let now = self.sim.now();
        let since = *inner.unlocked.entry((lu, epoch)).or_insert(now);
        if now - since > UNLOCKED_MAX {
            self.report(Kind::Unlocked, format_args!("lu{lu} e{epoch} by {instance_name}"));
        }
    }

    /// Checks at the end of a run that no acknowledged write is lost and no non-LUS client was fenced. With
    /// `no_fences`, any fence is a violation.
    pub(crate) fn check_final_state(&self, state: &State, no_fences: bool) {
        let inner = self.inner();
        for (lu, blocks) in inner.acked.iter().enumerate() {
            for (block, acked) in blocks.iter().enumerate() {
                let is = state.images[lu].blocks[block];
                if is < *acked {
                    self.report(
                        Kind::LostWrite,
                        format_args!("lu{lu} block {block}: {is} at the end, {acked} acknowledged"),
                    );
                }
            }
        }
        if let Some(addr) = state.fences.iter().find(|addr| inner.foreign.contains(*addr)) {
            self.report(Kind::Foreign, format_args!("{addr} was fenced"));
        }
        if let Some(addr) = state.fences.first().filter(|_| no_fences) {
            self.report(Kind::NeedlessFence, format_args!("{addr}"));
        }
    }

    /// Reports a violation if daemon `me` declares a daemon down that it must not: itself, the last one, one that is
    /// only slow, or any while `me` is down or `nofailover` is set.
    pub(crate) fn check_verdicts(&self, me: &InstanceKey, map: &LusMap, verdicts: &[Verdict]) {
        let Some(first) = verdicts.first() else { return };
        let up = map.daemons().filter(|daemon| daemon.state.is_up()).count();
        let wrong = match () {
            () if verdicts.iter().any(|verdict| verdict.daemon == me.id) => "the verdict is about itself",
            () if !map.instance(&me.id, me.up_from).is_some_and(|daemon| daemon.state.is_up()) => {
                "the reporter is not up"
            }
            () if map.is_set(Flag::NoFailover) => "under nofailover",
            () if verdicts.len() >= up => "no daemon would remain up",
            () if self.forbids_verdicts => "the daemon is only slow",
            () => return,
        };
        self.report(Kind::InvalidVerdict, format_args!("{me} reports {first}: {wrong}"));
    }

    pub(crate) fn report_liveness(&self, detail: &str) {
        report!(self.sim, Liveness, "{detail}");
    }
}
