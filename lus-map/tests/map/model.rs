//! Property test over random histories: changes keep the invariants, replay reproduces the map, and revert reproduces
//! past maps.

use std::sync::{Arc, LazyLock};

use lus_map::change::daemon::{self, Register};
use lus_map::change::group::{self, LunsOnLeave, MapGroupLun, QuarantineContext};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun, UnmapLun};
use lus_map::change::portals::{self, RestrictionScope};
use lus_map::change::{self, Change, Refusal, flags, host, leader, placement, target};
use lus_map::events::events;
use lus_map::health::health;
use lus_map::{
    ApplyError, Backend, BlockSize, ClientAddr, DaemonId, Epoch, Flag, GroupName, ImageSpec, Increment,
    InstanceKey, Iqn, Key, LimitsUpdate, Logins, LuId, LuName, Lun, LusMap, Network, Origin, PlacementReason,
    Timestamp, Verdict,
};
use proptest::prelude::*;
use uuid::Uuid;

/// A requested change. Names come from small sets, so that requests often affect the same objects.
#[derive(Debug, Clone)]
enum Intent {
    CreateTarget(u8, bool),
    RemoveTarget(u8, bool),
    AddHost(u8, u8),
    RemoveHost(u8, u8, bool),
    AddLu {
        name: u8,
        image: u8,
        wwn: bool,
        block: bool,
    },
    RemoveLu(u8, bool),
    Resize(u8, u16),
    Access(u8, bool),
    /// Sets the QoS limits of the LU with the given number.
    Limit(u8, LimitsUpdate),
    LimitHost(u8, u8, LimitsUpdate),
    Map {
        target: u8,
        lu: u8,
        lun: Option<u8>,
        host: Option<u8>,
    },
    Unmap {
        target: u8,
        lu: u8,
        host: Option<u8>,
    },
    /// Adds hosts to a host group. The fields are the target, the group, and a bit mask of hosts.
    Join(u8, u8, u8),
    /// Restricts a host to the portals in 127.0.0.0/8. The fields are the target, the host, and whether to set or clear
    /// the restriction.
    BindHost(u8, u8, bool),
    BindGroup(u8, u8, bool),
    Quit(u8, u8, u8, bool),
    RemoveGroup(u8, u8, bool, bool),
    MapGroup {
        target: u8,
        group: u8,
        lu: u8,
        lun: Option<u8>,
        read_only: bool,
    },
    UnmapGroup {
        target: u8,
        group: u8,
        lu: u8,
    },
    Register {
        id: u8,
        nonce: u16,
        data: u8,
    },
    Opens {
        id: u8,
        back: u8,
        nonce: u16,
    },
    Closed {
        id: u8,
        which: u8,
    },
    Retire(u8, u8),
    Take(u8, u8),
    Resign(u8),
    /// Declares the daemons in the bit mask `mask` down. The change carries the current leader term minus `stale`.
    Verdicts {
        mask: u8,
        stale: u8,
    },
    Failover {
        stale: u8,
    },
    Rebalance {
        stale: u8,
    },
    In(u8),
    Out(u8),
    Drain(u8),
    Leave(u8, u8),
    Forget(u8, bool),
    Move {
        lu: u8,
        to: u8,
    },
    Pin {
        lu: u8,
        to: Option<u8>,
    },
    Unpin(u8),
    Flag(u8, bool),
    Fenced {
        id: u8,
        count: u8,
    },
    Place,
}

fn limits() -> impl Strategy<Value = LimitsUpdate> {
    let limit = |some: &[u64]| {
        proptest::option::of(prop::sample::select(
            some.iter().map(|some| Some(*some)).chain([None]).collect::<Vec<_>>(),
        ))
    };
    let burst = proptest::option::of(prop_oneof![Just(0u32), Just(60), Just(9999)]);
    let rates = || (limit(&[0, 10, 1000]), limit(&[1, 8 << 20, 1 << 40]));
    let directional = || (limit(&[10, 1000]), limit(&[8 << 20]));
    (rates(), directional(), directional(), burst).prop_map(
        |((iops, bandwidth), (read_iops, read_bandwidth), (write_iops, write_bandwidth), burst_s)| {
            LimitsUpdate { iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth, burst_s }
        },
    )
}

fn intent() -> impl Strategy<Value = Intent> {
    use Intent::*;
    let (small, tiny) = (0u8..6, 0u8..3);
    let stale = prop_oneof![4 => Just(0u8), 1 => Just(1u8)];
    prop_oneof![
        3 => (tiny.clone(), any::<bool>()).prop_map(|(t, open)| CreateTarget(t, open)),
        1 => (tiny.clone(), any::<bool>()).prop_map(|(t, force)| RemoveTarget(t, force)),
        4 => (tiny.clone(), small.clone()).prop_map(|(t, h)| AddHost(t, h)),
        1 => (tiny.clone(), small.clone(), any::<bool>()).prop_map(|(t, h, force)| RemoveHost(t, h, force)),
        10 => (0u8..12, 0u8..10, prop::bool::weighted(0.1), any::<bool>())
            .prop_map(|(name, image, wwn, block)| AddLu { name, image, wwn, block }),
        1 => (0u8..12, any::<bool>()).prop_map(|(name, force)| RemoveLu(name, force)),
        1 => (0u8..12, any::<u16>()).prop_map(|(name, size)| Resize(name, size)),
        1 => (0u8..12, any::<bool>()).prop_map(|(name, read_only)| Access(name, read_only)),
        2 => (0u8..12, limits()).prop_map(|(name, limits)| Limit(name, limits)),
        1 => (tiny.clone(), small.clone(), limits()).prop_map(|(t, h, limits)| LimitHost(t, h, limits)),
        8 => (tiny.clone(), 0u8..12, proptest::option::of(small.clone()), proptest::option::of(small.clone()))
            .prop_map(|(target, lu, lun, host)| Map { target, lu, lun, host }),
        2 => (tiny.clone(), 0u8..12, proptest::option::of(small.clone()))
            .prop_map(|(target, lu, host)| Unmap { target, lu, host }),
        4 => (tiny.clone(), 0u8..2, 0u8..64).prop_map(|(t, g, hosts)| Join(t, g, hosts)),
        2 => (tiny.clone(), 0u8..2, 0u8..64, any::<bool>()).prop_map(|(t, g, hosts, keep)| Quit(t, g, hosts, keep)),
        2 => (tiny.clone(), small.clone(), any::<bool>()).prop_map(|(t, h, some)| BindHost(t, h, some)),
        2 => (tiny.clone(), 0u8..2, any::<bool>()).prop_map(|(t, g, some)| BindGroup(t, g, some)),
        1 => (tiny.clone(), 0u8..2, any::<bool>(), any::<bool>()).prop_map(|(t, g, keep, force)| RemoveGroup(t, g, keep, force)),
        6 => (tiny.clone(), 0u8..2, 0u8..12, proptest::option::of(small.clone()), any::<bool>())
            .prop_map(|(target, group, lu, lun, read_only)| MapGroup { target, group, lu, lun, read_only }),
        2 => (tiny.clone(), 0u8..2, 0u8..12).prop_map(|(target, group, lu)| UnmapGroup { target, group, lu }),
        8 => (tiny.clone(), any::<u16>(), 0u8..3).prop_map(|(id, nonce, data)| Register { id, nonce, data }),
        2 => (tiny.clone(), 0u8..2, any::<u16>()).prop_map(|(id, back, nonce)| Opens { id, back, nonce }),
        1 => (tiny.clone(), any::<u8>()).prop_map(|(id, which)| Closed { id, which }),
        3 => (tiny.clone(), 0u8..2).prop_map(|(id, back)| Retire(id, back)),
        4 => (tiny.clone(), 0u8..2).prop_map(|(id, back)| Take(id, back)),
        1 => tiny.clone().prop_map(Resign),
        8 => (1u8..8, stale.clone()).prop_map(|(mask, stale)| Verdicts { mask, stale }),
        8 => stale.clone().prop_map(|stale| Failover { stale }),
        6 => stale.prop_map(|stale| Rebalance { stale }),
        2 => tiny.clone().prop_map(In),
        1 => tiny.clone().prop_map(Out),
        1 => tiny.clone().prop_map(Drain),
        1 => (tiny.clone(), 0u8..2).prop_map(|(id, back)| Leave(id, back)),
        1 => (tiny.clone(), any::<bool>()).prop_map(|(id, force)| Forget(id, force)),
        3 => (0u8..12, tiny.clone()).prop_map(|(lu, to)| Move { lu, to }),
        2 => (0u8..12, proptest::option::of(tiny.clone())).prop_map(|(lu, to)| Pin { lu, to }),
        1 => (0u8..12).prop_map(Unpin),
        1 => (tiny.clone(), any::<bool>()).prop_map(|(flag, set)| Flag(flag, set)),
        2 => (tiny, any::<u8>()).prop_map(|(id, count)| Fenced { id, count }),
        1 => Just(Place),
    ]
}

fn target_name(n: u8) -> Iqn {
    format!("iqn.2026-11.io.lus:t{n}").parse().unwrap()
}

fn host_name(n: u8) -> Iqn {
    format!("iqn.1993-08.org.debian:01:h{n}").parse().unwrap()
}

fn group_name(n: u8) -> GroupName {
    format!("g{n}").parse().unwrap()
}

/// Returns 127.0.0.0/8, which contains every test portal, if `some` is true, and otherwise an empty list.
fn networks(some: bool) -> &'static [Network] {
    static LOOPBACK: LazyLock<[Network; 1]> = LazyLock::new(|| ["127.0.0.0/8".parse().unwrap()]);
    if some { &*LOOPBACK } else { &[] }
}

fn luns(keep: bool) -> LunsOnLeave {
    if keep { LunsOnLeave::Keep } else { LunsOnLeave::Unmap }
}

/// The names of the hosts for the two lowest set bits of `bits`. A request with more hosts would usually name one that
/// is not in the map, and be refused.
fn hosts_of(bits: u8) -> Vec<Iqn> {
    (0..6).filter(|n| bits & 1 << n != 0).take(2).map(host_name).collect()
}

/// LUs 0 to 7 are RBD images, and the others are RAM disks.
fn lu_name(n: u8) -> LuName {
    let text = if n < 8 { format!("rbd/image{n}") } else { format!("ram:r{n}") };
    text.parse().unwrap()
}

fn daemon_id(n: u8) -> DaemonId {
    format!("d{n}").parse().unwrap()
}

fn addr(nonce: u16) -> ClientAddr {
    format!("127.0.0.1:0/{nonce}").parse().unwrap()
}

fn origin(epoch: Epoch) -> Origin {
    Origin::new(Uuid::from_u128(epoch.0.into()), Timestamp(20_000_000 * epoch.0), "client.test")
}

/// The daemon's `up_from` epoch minus `back`. A nonzero `back` gives a stale or nonexistent instance.
fn start(map: &LusMap, id: &DaemonId, back: u8) -> Epoch {
    map.daemon(id).map_or(Epoch(1), |daemon| Epoch(daemon.up_from.0.saturating_sub(back.into())))
}

fn instance(map: &LusMap, id: u8, back: u8) -> InstanceKey {
    let id = daemon_id(id);
    InstanceKey { up_from: start(map, &id, back), id }
}

/// Returns `origin` with the leader term of `stale` terms ago.
fn led(map: &LusMap, origin: &Origin, stale: u8) -> Origin {
    origin.clone().with_leader_term(map.meta().leader_term.saturating_sub(stale.into()))
}

fn compute_change(map: &LusMap, intent: &Intent) -> Result<Change, Refusal> {
    let o = &origin(map.epoch().next());
    let quarantine = QuarantineContext { logins: &Logins::default(), deleted: false };
    match *intent {
        Intent::CreateTarget(t, open) => target::create(map, o, &target_name(t), open),
        Intent::RemoveTarget(t, force) => target::remove(map, o, &target_name(t), force),
        Intent::AddHost(t, h) => host::add(map, o, &target_name(t), &host_name(h)),
        Intent::RemoveHost(t, h, force) => host::remove(map, o, &target_name(t), &host_name(h), force),
        Intent::AddLu { name, image, wwn, block } => {
            let backend = match lu_name(name) {
                LuName::Rbd(spec) => Backend::Rbd { image: spec, image_id: format!("id{image}") },
                LuName::Ram(name) => Backend::Ram { name, size_bytes: 4096 * (u64::from(image) + 1) },
                LuName::Null(name) => Backend::Null { name, size_bytes: 4096 },
            };
            let mut request = AddLu::new(LuId(Uuid::from_u128(u128::from(o.when.0))), backend);
            request.wwn = wwn.then(|| "5000000000000001".parse().unwrap());
            request.block_size = if block { BlockSize::B4096 } else { BlockSize::B512 };
            lu::add(map, o, &request)
        }
        Intent::RemoveLu(name, force) => lu::remove(map, o, &lu_name(name), force),
        Intent::Resize(name, size) => lu::resize_volatile(map, o, &lu_name(name), u64::from(size) * 512),
        Intent::Access(name, read_only) => lu::set_read_only(map, o, &lu_name(name), read_only),
        Intent::Limit(name, ref limits) => lu::limit(map, o, &lu_name(name), limits),
        Intent::LimitHost(t, h, ref limits) => host::limit(map, o, &target_name(t), &host_name(h), limits),
        Intent::Map { target, lu, lun, host } => {
            let lun = lun.and_then(|lun| Lun::new(lun.into()));
            let host = host.map(host_name);
            let request = MapLun {
                target: target_name(target),
                lu: lu_name(lu),
                lun,
                host,
                deleted: false,
                read_only: false,
            };
            lun::map(map, o, &request, &Logins::default())
        }
        Intent::Unmap { target, lu, host } => {
            let host = host.map(host_name);
            lun::unmap(map, o, &UnmapLun { target: target_name(target), lu: lu_name(lu), lun: None, host })
        }
        Intent::Join(t, g, hosts) => {
            group::add(map, o, &target_name(t), &group_name(g), &hosts_of(hosts), quarantine)
        }
        Intent::BindHost(t, h, some) => {
            portals::bind(map, o, &target_name(t), &RestrictionScope::Host(host_name(h)), networks(some))
        }
        Intent::BindGroup(t, g, some) => {
            portals::bind(map, o, &target_name(t), &RestrictionScope::Group(group_name(g)), networks(some))
        }
        Intent::Quit(t, g, hosts, keep) => {
            group::leave(map, o, (&target_name(t), &group_name(g)), &hosts_of(hosts), luns(keep))
        }
        Intent::RemoveGroup(t, g, keep, force) => {
            group::remove(map, o, (&target_name(t), &group_name(g)), luns(keep), force)
        }
        Intent::MapGroup { target, group, lu, lun, read_only } => {
            let (target, group, lu) = (target_name(target), group_name(group), lu_name(lu));
            let lun = lun.and_then(|lun| Lun::new(lun.into()));
            group::map_lun(map, o, &MapGroupLun { target, group, lu, lun, read_only }, quarantine)
        }
        Intent::UnmapGroup { target, group, lu } => {
            group::unmap_lun(map, o, (&target_name(target), &group_name(group)), &lu_name(lu), None)
        }
        Intent::Register { id, nonce, data } => {
            let request = Register {
                id: daemon_id(id),
                portals: vec![([127, 0, 0, 1], 3260 + u16::from(id)).into()],
                hostname: "host".to_owned(),
                version: "0.1.0".to_owned(),
                control_addr: addr(nonce),
                data_addrs: (1..=data).map(|n| addr(nonce.wrapping_add(n.into()))).collect(),
                peer: None,
            };
            daemon::register(map, o, &request)
        }
        Intent::Opens { id, back, nonce } => {
            let id = daemon_id(id);
            daemon::add_data_addrs(map, o, (&id, start(map, &id, back)), &[addr(nonce)])
        }
        Intent::Closed { id, which } => {
            let id = daemon_id(id);
            let addrs: Vec<ClientAddr> = map.daemon(&id).map(|d| d.data_addrs.clone()).unwrap_or_default();
            let picked = addrs.get(usize::from(which) % addrs.len().max(1)).cloned();
            daemon::remove_data_addrs(map, o, (&id, start(map, &id, 0)), picked.as_slice())
        }
        Intent::Retire(id, back) => {
            let id = daemon_id(id);
            daemon::retire(map, o, (&id, start(map, &id, back)))
        }
        Intent::Take(id, back) => leader::take(map, o, &instance(map, id, back)),
        Intent::Resign(id) => leader::resign(map, o, &instance(map, id, 0)),
        Intent::Verdicts { mask, stale } => {
            let verdicts = (0..3).filter(|n| mask & 1 << n != 0).map(|n| {
                let InstanceKey { id, up_from } = instance(map, n, 0);
                Verdict { daemon: id, up_from, reason: "test".to_owned() }
            });
            daemon::declare_down(map, &led(map, o, stale), &verdicts.collect::<Vec<_>>())
        }
        Intent::Failover { stale } => placement::failover(map, &led(map, o, stale)),
        Intent::Rebalance { stale } => placement::rebalance(map, &led(map, o, stale)),
        Intent::In(id) => daemon::set_in(map, o, &daemon_id(id)),
        Intent::Out(id) => daemon::set_out(map, o, &daemon_id(id)),
        Intent::Drain(id) => daemon::drain(map, o, &daemon_id(id)),
        Intent::Leave(id, back) => {
            let id = daemon_id(id);
            daemon::leave(map, o, (&id, start(map, &id, back)))
        }
        Intent::Forget(id, force) => daemon::rm(map, o, &daemon_id(id), force),
        Intent::Move { lu, to } => lu::move_to(map, o, &lu_name(lu), &daemon_id(to)),
        Intent::Pin { lu, to } => lu::pin(map, o, &lu_name(lu), to.map(daemon_id).as_ref()),
        Intent::Unpin(lu) => lu::unpin(map, o, &lu_name(lu)),
        Intent::Flag(flag, set) => {
            let flag = Flag::ALL[usize::from(flag)];
            if set { flags::set(map, o, flag) } else { flags::unset(map, o, flag) }
        }
        Intent::Fenced { id, count } => {
            let unfenced = map.daemon(&daemon_id(id)).map(|d| d.unfenced().cloned().collect::<Vec<_>>());
            let addrs: Vec<ClientAddr> =
                unfenced.unwrap_or_default().into_iter().take(count.into()).collect();
            daemon::fenced(map, o, &addrs, 1 + u64::from(count))
        }
        Intent::Place => placement::place_unplaced(map, o),
    }
}

fn first() -> (LusMap, Increment) {
    let increment = change::create(Uuid::from_u128(1), &origin(Epoch(1)));
    (LusMap::create(&increment).unwrap(), increment)
}

/// Checks that a recorded RADOS client is dropped only by fencing, a clean close or a forced removal.
fn check_clients_stay_recorded(old: &LusMap, new: &LusMap, intent: &Intent) -> Result<(), TestCaseError> {
    let unfenced =
        |map: &LusMap| -> Vec<ClientAddr> { map.daemons().flat_map(|d| d.unfenced().cloned()).collect() };
    let kept = unfenced(new);
    for gone in unfenced(old).into_iter().filter(|addr| !kept.contains(addr)) {
        let clean = matches!(intent, Intent::Retire(..) | Intent::Closed { .. } | Intent::Forget(_, true));
        let fenced = new.daemons().any(|d| d.fenced.iter().any(|fenced| fenced.addr == gone));
        prop_assert!(clean || fenced, "{gone} is forgotten");
    }
    Ok(())
}

/// Checks that each new leader increments the term, and that leader-only changes require the current term.
fn check_leader_terms(old: &LusMap, new: &LusMap, increment: &Increment) -> Result<(), TestCaseError> {
    let (before, after) = (old.meta().leader_term, new.meta().leader_term);
    let another = new.leader().is_some_and(|leader| old.leader() != Some(leader));
    prop_assert_eq!(another, after == before + 1);
    prop_assert!(another || after == before);
    if let Some(term) = increment.origin.leader_term.filter(|_| !another) {
        prop_assert_eq!((term, old.leader().map(|leader| leader.term)), (before, Some(before)));
        if before > 0 {
            let mut late = increment.clone();
            late.origin.leader_term = Some(before - 1);
            let refused = matches!(old.apply(&late), Err(ApplyError::StaleTerm { .. }));
            prop_assert!(refused, "{:?}", late);
        }
    }
    let mut without_term = increment.clone();
    without_term.origin.leader_term = None;
    let down = new.daemons().any(|daemon| {
        let was_up = old.instance(&daemon.id, daemon.up_from).is_some_and(|daemon| daemon.state.is_up());
        was_up && matches!(daemon.state, lus_map::InstanceState::Down { .. })
    });
    let automatic_move = new.placements().any(|placement| {
        let moved = old.placement(&placement.lu).is_some_and(|old| old.owner != placement.owner);
        moved && matches!(placement.reason, PlacementReason::Failover | PlacementReason::Rebalanced)
    });
    let refused = matches!(old.apply(&without_term), Err(ApplyError::LeaderOnly { .. }));
    prop_assert_eq!(refused, down || automatic_move);
    Ok(())
}

/// Checks that an LU has one owner, which changes only on a request that moves LUs. The new owner must be eligible, and
/// must be the pinned daemon if that is eligible.
fn check_owner_changes(old: &LusMap, new: &LusMap, intent: &Intent) -> Result<(), TestCaseError> {
    let keys: Vec<Key> = new.raw_entries().map(|(key, _)| key).collect();
    let placed = keys.iter().filter(|key| matches!(key, Key::Placement(_))).count();
    prop_assert_eq!(placed, new.placements().count());
    for placement in new.placements() {
        let Some(before) = old.placement(&placement.lu).filter(|old| old.owner != placement.owner) else {
            continue;
        };
        let owner = new.daemon(&placement.owner).unwrap();
        prop_assert!(owner.is_eligible(), "{placement:?}");
        prop_assert_eq!((placement.since, placement.moved), (new.epoch(), new.modified()));
        if let Some(pin) = placement.pin.as_ref().and_then(|pin| new.daemon(pin)) {
            prop_assert!(*pin == *owner || !pin.is_eligible(), "{placement:?}");
        }
        let up = old.daemon(&before.owner).is_some_and(|daemon| daemon.state.is_up());
        match intent {
            Intent::Verdicts { .. } => prop_assert!(up && !old.is_set(Flag::NoFailover)),
            Intent::Failover { .. } => prop_assert!(!up && !old.is_set(Flag::NoFailover)),
            Intent::Rebalance { .. } => prop_assert!(up && !old.is_set(Flag::NoMove)),
            Intent::Drain(id) | Intent::Leave(id, _) | Intent::Forget(id, _) => {
                prop_assert_eq!(&before.owner, &daemon_id(*id));
            }
            Intent::Move { to, .. } => prop_assert_eq!(&placement.owner, &daemon_id(*to)),
            Intent::Pin { to, .. } => prop_assert_eq!(Some(placement.owner.clone()), to.map(daemon_id)),
            other => prop_assert!(false, "{other:?} moved a unit"),
        }
    }
    // After a failover, a down daemon owns no LUs unless no daemon is eligible.
    if matches!(intent, Intent::Verdicts { .. } | Intent::Failover { .. }) {
        let left = new.placements().filter(|p| new.daemon(&p.owner).is_some_and(|d| !d.state.is_up()));
        let judged = |owner: &DaemonId| old.daemon(owner).is_some_and(|daemon| daemon.state.is_up());
        let left = left.filter(|p| matches!(intent, Intent::Failover { .. }) || judged(&p.owner)).count();
        prop_assert!(left == 0 || !new.daemons().any(|daemon| daemon.is_eligible()));
    }
    let ups = |map: &LusMap| map.daemons().filter(|daemon| daemon.state.is_up()).count();
    prop_assert!(
        ups(new) > 0 || !matches!(intent, Intent::Verdicts { .. }),
        "the last daemon was declared down"
    );
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_keep_invariants_and_can_be_replayed_and_reverted(intents in proptest::collection::vec(intent(), 1..160)) {
        let (mut map, created) = first();
        let mut increments = vec![created];
        let mut maps = vec![map.clone()];
        for intent in &intents {
            let change = compute_change(&map, intent);
            // Change functions are deterministic.
            prop_assert_eq!(&change, &compute_change(&map, intent));
            let Ok(Change::Make { increment, .. }) = change else { continue };
            let next = map.apply(&increment).unwrap();
            prop_assert_eq!(next.check(), Ok(()));
            check_clients_stay_recorded(&map, &next, intent)?;
            check_leader_terms(&map, &next, &increment)?;
            check_owner_changes(&map, &next, intent)?;
            // Compute the same request on the changed map. Most requests must now change nothing or be refused.
            let again = compute_change(&next, intent);
            if let Ok(Change::Make { increment, .. }) = &again {
                use Intent::{Closed, Fenced, Rebalance, Take};
                // Only these requests may change the map again when repeated. For example, a rebalance may move more
                // LUs.
                let more = matches!(intent, Fenced { .. } | Closed { .. } | Take(..) | Rebalance { .. });
                prop_assert!(more, "{increment:?}");
            }
            // An increment cannot be applied twice.
            prop_assert!(next.apply(&increment).is_err());
            let tables = (map.diff(&next), next.diff(&map));
            prop_assert_eq!(tables.0.lus.added.len(), tables.1.lus.removed.len());
            prop_assert_eq!(tables.0.is_empty(), false);
            increments.push(increment);
            maps.push(next.clone());
            map = next;
        }

        // Replaying the encoded increments reproduces the map.
        let stored: Vec<Vec<u8>> = increments.iter().map(Increment::encode).collect();
        let mut replayed: Option<LusMap> = None;
        for (n, raw) in stored.iter().enumerate() {
            let increment = Increment::decode(Epoch(n as u64 + 1), raw).unwrap();
            prop_assert_eq!(increment.encode(), raw.clone());
            replayed = Some(match replayed {
                None => LusMap::create(&increment).unwrap(),
                Some(map) => map.apply(&increment).unwrap(),
            });
        }
        prop_assert_eq!(replayed.as_ref(), Some(&map));

        // Events are ordered and include every leader change, and the health checks do not panic.
        let logged = events(&increments).unwrap();
        prop_assert!(logged.is_sorted_by_key(|event| event.epoch));
        let leaders = logged.iter().filter(|event| event.reason.starts_with("became leader, ")).count();
        prop_assert_eq!(leaders as u64, map.meta().leader_term);
        health(&map, map.lus().map(|lu| (lu.id, None)), map.modified());

        // Decoding all entries reproduces the map.
        let entries: Vec<(String, &[u8])> = map.raw_entries().map(|(key, raw)| (key.to_string(), raw)).collect();
        let whole = LusMap::decode(map.epoch(), map.modified(), entries.iter().map(|(k, raw)| (k.as_str(), *raw)));
        let whole = whole.unwrap();
        prop_assert_eq!(&whole, &map);
        prop_assert!(whole.diff(&map).is_empty());

        // Reverting the increments reproduces each past map.
        let mut past = map.clone();
        for n in (1..increments.len()).rev() {
            past = past.revert(&increments[n], increments[n - 1].origin.when).unwrap();
            prop_assert_eq!(&past, &maps[n - 1]);
        }

        // A diff across many epochs turns the old set of LUs into the new one.
        let (old, new) = (Arc::new(maps[maps.len() / 2].clone()), &map);
        let diff = old.diff(new);
        let mut ids: Vec<LuId> = old.lus().map(|lu| lu.id).collect();
        ids.retain(|id| !diff.lus.removed.iter().any(|(gone, _)| gone == id));
        ids.extend(diff.lus.added.iter().map(|(id, _)| *id));
        ids.sort();
        prop_assert_eq!(ids, new.lus().map(|lu| lu.id).collect::<Vec<_>>());
    }
}

#[test]
fn same_image_name_in_another_namespace_is_a_different_image() {
    let (map, _) = first();
    let spec = |namespace| ImageSpec::new("rbd", namespace, "a").unwrap();
    let add = |map: &LusMap, n: u128, namespace| {
        let backend = Backend::Rbd { image: spec(namespace), image_id: "1".to_owned() };
        lu::add(map, &origin(map.epoch().next()), &AddLu::new(LuId(Uuid::from_u128(n)), backend))
    };
    let Ok(Change::Make { increment, .. }) = add(&map, 1, "") else { panic!() };
    let map = map.apply(&increment).unwrap();
    assert!(matches!(add(&map, 2, "ns"), Ok(Change::Make { .. })));
    assert!(matches!(add(&map, 2, ""), Ok(Change::Already { .. })));
}
