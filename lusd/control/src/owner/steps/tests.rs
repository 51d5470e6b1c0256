use std::collections::BTreeSet;

use lus_map::{Epoch, LuId};
use proptest::prelude::*;

use super::*;

fn addr(n: u32) -> ClientAddr {
    format!("10.0.0.1:0/{n}").parse().unwrap()
}

fn holder(daemon: &str, n: u32) -> Holder {
    Holder { daemon: daemon.parse().unwrap(), up_from: Epoch(u64::from(n)), addr: addr(n) }
}

fn locker(n: u32) -> LockHolder {
    LockHolder { client: format!("client.{n}"), cookie: "auto 1".to_owned(), addr: Some(addr(n)) }
}

const GOOD: ImageFacts = ImageFacts { exclusive_lock: true, non_primary: false, same_image: true };

fn record(state: LuState) -> LuRecord {
    LuRecord { lu_epoch: Epoch(4), version: 9, state, ..LuRecord::new(LuId(uuid::Uuid::from_u128(7))) }
}

/// The facts that daemon a, with RADOS client 2, knows during a takeover after it has read a record in `state`.
fn facts(state: LuState) -> Facts {
    Facts { record: Some(Some(record(state))), ..Facts::new(holder("a", 2), true, Epoch(0)) }
}

fn ours() -> Facts {
    facts(LuState::Serving { holder: holder("a", 2) })
}

fn fenced(n: u32) -> Fenced {
    Fenced { addr: addr(n), osd_epoch: 5 }
}

#[test]
fn takeover_starts_by_reading_and_claiming_the_record() {
    let mut f = Facts::new(holder("a", 2), true, Epoch(0));
    assert_eq!(f.next(), Step::ReadRecord);
    f.record = Some(None);
    assert_eq!(f.next(), Step::CreateRecord);
    for state in [LuState::New, LuState::Released] {
        let Step::Write(next) = facts(state).next() else { panic!() };
        assert_eq!((next.lu_epoch, next.state), (Epoch(5), LuState::Serving { holder: holder("a", 2) }));
    }
}

#[test]
fn previous_holder_is_fenced_before_the_record_is_claimed() {
    let old = holder("a", 1);
    let states = [
        LuState::Serving { holder: old.clone() },
        LuState::Lost { holder: old.clone() },
        LuState::Moving { from: old.clone(), to: "a".parse().unwrap() },
        LuState::Serving { holder: Holder { addr: old.addr.clone(), ..holder("b", 9) } },
    ];
    for state in states {
        let mut f = facts(state);
        assert_eq!(f.next(), Step::AskMap);
        f.holder_lives = Some(false);
        assert_eq!(f.next(), Step::Open);
        f.image = Some(GOOD);
        assert_eq!(f.next(), Step::ListLockers);
        f.lockers = Some(vec![locker(1)]);
        assert_eq!(f.next(), Step::Fence(addr(1)));
        f.note_fenced(fenced(7));
        assert_eq!(f.next(), Step::Fence(addr(1)), "another client's fence does not count");
        f.note_fenced(fenced(1));
        assert_eq!(f.next(), Step::SeeOsdMap);
        f.osdmap_seen = true;
        let Step::Write(next) = f.next() else { panic!("{:?}", f.next()) };
        assert_eq!((next.lu_epoch, next.version), (Epoch(5), 10));
        f.note_record(Some(next));
        assert_eq!(f.next(), Step::Break(locker(1)));
    }
}

#[test]
fn takeover_opens_the_image_and_waits_for_a_live_holder_to_release_the_lu() {
    let old = LuState::Moving { from: holder("b", 1), to: "a".parse().unwrap() };
    let mut f = facts(old.clone());
    f.holder_lives = Some(true);
    assert_eq!(f.next(), Step::Open);
    f.image = Some(ImageFacts { exclusive_lock: false, ..GOOD });
    assert_eq!(f.next(), Step::Wait(Obstacle::NoExclusiveLock), "reported before the release");
    f.image = Some(GOOD);
    assert_eq!(f.next(), Step::AwaitRelease);
    f.note_record(Some(record(LuState::Released)));
    assert!(matches!(f.next(), Step::Write(_)));
    f.note_record(Some(record(old)));
    assert_eq!(f.next(), Step::AskMap, "the holder's liveness is checked again");
    let volatile = Facts { has_image: false, holder_lives: Some(true), ..f };
    assert_eq!(volatile.next(), Step::AwaitRelease);
}

/// The record has an older LU epoch than the daemon has already served, as after a rollback of the map's pool.
#[test]
fn takeover_of_a_rolled_back_record_uses_an_lu_epoch_above_the_last_one_served() {
    let behind = |state| Facts { served: Epoch(9), ..facts(state) };
    let Step::Write(next) = behind(LuState::Released).next() else { panic!() };
    assert_eq!((next.lu_epoch, next.version), (Epoch(10), 10));
    // If the rolled-back record names the daemon's current RADOS client as the holder, the takeover does not proceed
    // with that client, and reports `FencedClient`.
    let lost = lus_map::RecordError::FencedClient { lu: next.lu, addr: addr(2) };
    let named = behind(LuState::Serving { holder: holder("a", 2) }).next();
    assert_eq!(named, Step::Wait(Obstacle::Record(lost)));
}

#[test]
fn lu_is_not_served_twice_under_one_lu_epoch() {
    assert_eq!(Facts { served: Epoch(3), ..ours() }.next(), Step::Open);
    assert!(matches!(Facts { served: Epoch(4), ..ours() }.next(), Step::Wait(Obstacle::Record(_))));
}

#[test]
fn takeover_never_fences_the_daemons_own_client() {
    for state in [
        LuState::Lost { holder: holder("a", 2) },
        LuState::Serving { holder: Holder { up_from: Epoch(1), ..holder("a", 2) } },
    ] {
        assert!(matches!(facts(state).next(), Step::Wait(Obstacle::Record(_))));
    }
    assert_eq!(ours().next(), Step::Open, "an earlier write of ours arrived after all");
}

#[test]
fn image_is_not_served_without_the_exclusive_lock_feature_as_non_primary_mirror_or_if_replaced() {
    for (image, obstacle) in [
        (ImageFacts { exclusive_lock: false, ..GOOD }, Obstacle::NoExclusiveLock),
        (ImageFacts { non_primary: true, ..GOOD }, Obstacle::NonPrimary),
        (ImageFacts { same_image: false, ..GOOD }, Obstacle::OtherImage),
    ] {
        let f = Facts { image: Some(image), acquired: true, confirmed: true, ..ours() };
        assert_eq!(f.next(), Step::Wait(obstacle.clone()));
        assert!(obstacle.needs_intervention());
    }
}

#[test]
fn takeover_acquires_a_free_image_lock_but_breaks_a_held_one_only_after_its_holder_is_fenced() {
    let f = Facts { image: Some(GOOD), ..ours() };
    assert_eq!(f.next(), Step::ListLockers);
    let with = |lockers: Vec<LockHolder>| Facts { lockers: Some(lockers), ..f.clone() };
    assert_eq!(with(vec![]).next(), Step::Acquire);
    assert_eq!(with(vec![locker(2)]).next(), Step::Acquire, "our own");
    let mut f = with(vec![locker(1)]);
    assert_eq!(f.next(), Step::LookUp(addr(1)));
    f.note_standing(LockerStatus::Foreign);
    assert_eq!(f.next(), Step::Wait(Obstacle::ForeignHolder(locker(1))));
    f.note_standing(LockerStatus::Abandoned);
    assert_eq!(f.next(), Step::Fence(addr(1)));
    f.note_fenced(fenced(1));
    assert_eq!(f.next(), Step::SeeOsdMap);
    f.osdmap_seen = true;
    assert_eq!(f.next(), Step::Break(locker(1)));
    f.note_unlocked();
    assert_eq!(f.next(), Step::ListLockers, "the lock has changed hands");
    f.note_broken();
    assert_eq!(f.next(), Step::Acquire);
    let mut f = with(vec![locker(3)]);
    f.note_standing(LockerStatus::Fenced);
    assert_eq!(f.next(), Step::SeeOsdMap);
    f.osdmap_seen = true;
    assert_eq!(f.next(), Step::Break(locker(3)));
    let mut f = with(vec![locker(4)]);
    f.note_standing(LockerStatus::Leaving);
    assert_eq!(f.next(), Step::AwaitUnlock(locker(4)));
    f.unlock_overdue = true;
    assert_eq!(f.next(), Step::Fence(addr(4)));
    f.note_broken();
    assert!(!f.unlock_overdue);
    let unknown = LockHolder { addr: None, ..locker(1) };
    let text = Obstacle::ForeignHolder(unknown.clone()).to_string();
    assert_eq!(with(vec![unknown.clone()]).next(), Step::Wait(Obstacle::ForeignHolder(unknown)));
    assert_eq!(text, "foreign lock holder of unknown address (client.1); LUS does not break its lock");
}

#[test]
fn takeover_asks_a_non_lus_client_to_release_the_lock() {
    let mut f = Facts { image: Some(GOOD), lockers: Some(vec![locker(1)]), ..ours() };
    assert_eq!(f.next(), Step::LookUp(addr(1)));
    f.note_standing(LockerStatus::Intruding);
    assert_eq!(f.next(), Step::RequestLock(locker(1)));
    assert!(f.next().is_cancellable() && !f.next().calls_librbd());
    let overdue = Facts { standing: Some(LockerStatus::Foreign), unlock_overdue: true, ..f.clone() };
    assert_eq!(overdue.next(), Step::Wait(Obstacle::ForeignHolder(locker(1))));

    let mut agreed = f.clone();
    agreed.note_standing(LockerStatus::Releasing);
    assert_eq!(agreed.next(), Step::Acquire);

    f.note_unlocked();
    assert_eq!(f.next(), Step::ListLockers);
    f.lockers = Some(vec![locker(3)]);
    assert_eq!(f.next(), Step::LookUp(addr(3)), "the next locker may be a command");
    f.note_standing(LockerStatus::Abandoned);
    assert_eq!(f.next(), Step::Fence(addr(3)));
}

#[test]
fn lock_ownership_is_confirmed_before_serving() {
    let mut f = Facts { image: Some(GOOD), lockers: Some(vec![]), acquired: true, ..ours() };
    assert_eq!(f.next(), Step::Confirm);
    f.map_check = MapCheck::Due;
    assert_eq!(f.next(), Step::CheckMap);
    assert!(f.next().is_cancellable() && !f.next().calls_librbd());
    f.map_check = MapCheck::Passed;
    assert_eq!(f.next(), Step::Confirm, "the check can take long");
    f.confirmed = true;
    assert_eq!(f.next(), Step::Serve);
    let volatile = Facts { has_image: false, ..ours() };
    assert_eq!(volatile.next(), Step::Serve, "ram: and null: have no lock, but a record");
}

/// A minimal model of the cluster.
#[derive(Clone, Debug, Default)]
struct World {
    record: Option<LuRecord>,
    /// Client numbers on the blocklist.
    blocklist: BTreeSet<u32>,
    /// Version of the OSD map.
    osdmap: u32,
    /// The client that holds the image's lock.
    lock: Option<u32>,
    /// The RADOS client numbers of all daemons that were ever started, including crashed ones.
    known: BTreeSet<u32>,
    /// Clients of daemons that are up in the map.
    up: BTreeSet<u32>,
    /// Clients whose gate is open.
    open: BTreeSet<u32>,
    /// True once the timeout for a live holder's release has expired.
    release_timed_out: bool,
}

fn number(addr: &ClientAddr) -> u32 {
    addr.as_str().rsplit('/').next().unwrap().parse().unwrap()
}

/// A daemon that takes over or hands over the LU.
struct ModelDaemon {
    me: u32,
    facts: Facts,
    /// The epoch of the newest OSD map that the daemon's RADOS client has seen.
    osdmap_epoch: u32,
    foreign: Option<u32>,
}

/// The result of running a daemon's takeover steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Serves,
    /// The daemon waits for another client to release the LU's record or lock.
    Waits,
    /// The step limit was reached.
    Stopped,
}

impl ModelDaemon {
    fn new(world: &mut World, daemon: &str, me: u32, foreign: Option<u32>) -> Self {
        world.known.insert(me);
        world.up.insert(me);
        Self { me, facts: Facts::new(holder(daemon, me), true, Epoch(0)), osdmap_epoch: 0, foreign }
    }

    /// Runs at most `steps` takeover steps.
    fn advance(&mut self, world: &mut World, steps: usize) -> Progress {
        for _ in 0..steps {
            let step = self.facts.next();
            assert!(!world.blocklist.contains(&self.me), "the running daemon was fenced: {step:?}");
            if let Some(progress) = self.take(world, step) {
                return progress;
            }
        }
        Progress::Stopped
    }

    fn take(&mut self, world: &mut World, step: Step) -> Option<Progress> {
        let (me, f) = (self.me, &mut self.facts);
        match step {
            Step::ReadRecord => f.note_record(world.record.clone()),
            Step::CreateRecord => {
                let first = LuRecord::new(LuId(uuid::Uuid::from_u128(7)));
                world.record = Some(first.clone());
                f.note_record(Some(first));
            }
            Step::AskMap => {
                let holder = f.record.as_ref().unwrap().as_ref().unwrap().state.holder().unwrap();
                let lives = world.up.contains(&number(&holder.addr)) && !world.release_timed_out;
                if !lives && world.record != *f.record.as_ref().unwrap() {
                    f.note_record(world.record.clone());
                    return None;
                }
                f.holder_lives = Some(lives);
            }
            Step::AwaitRelease => {
                let holder = f.record.as_ref().unwrap().as_ref().unwrap().state.holder().unwrap();
                let lives = world.up.contains(&number(&holder.addr)) && !world.release_timed_out;
                if world.record == *f.record.as_ref().unwrap() && lives {
                    return Some(Progress::Waits);
                }
                f.note_record(world.record.clone());
            }
            Step::AwaitUnlock(locker) => {
                let n = number(locker.addr.as_ref().unwrap());
                if world.lock == Some(n) && world.up.contains(&n) {
                    if !world.release_timed_out {
                        return Some(Progress::Waits);
                    }
                    f.unlock_overdue = true;
                } else {
                    f.note_unlocked();
                }
            }
            Step::Fence(addr) => {
                let n = number(&addr);
                assert_ne!(n, me);
                assert_ne!(Some(n), self.foreign, "a foreign client was fenced");
                assert!(!world.up.contains(&n) || world.release_timed_out, "a live daemon was fenced");
                world.blocklist.insert(n);
                world.up.remove(&n);
                world.osdmap += 1;
                f.note_fenced(Fenced { addr, osd_epoch: u64::from(world.osdmap) });
            }
            Step::SeeOsdMap => {
                self.osdmap_epoch = world.osdmap;
                f.osdmap_seen = true;
            }
            Step::Write(next) => {
                // The compare-and-set fails if the record has changed.
                if world.record != *f.record.as_ref().unwrap() {
                    f.note_record(world.record.clone());
                    return None;
                }
                let before = world.record.as_ref().unwrap();
                assert!(next.version == before.version + 1 && next.lu_epoch > before.lu_epoch);
                if let Some(holder) = before.state.holder() {
                    assert!(world.blocklist.contains(&number(&holder.addr)), "taken over without a fence");
                    assert_eq!(self.osdmap_epoch, world.osdmap, "our client has not seen the fence");
                }
                world.record = Some(next.clone());
                f.note_record(Some(next));
            }
            Step::Open => f.image = Some(GOOD),
            Step::ListLockers => f.lockers = Some(world.lock.map(locker).into_iter().collect()),
            Step::LookUp(addr) => f.note_standing(match number(&addr) {
                n if world.blocklist.contains(&n) => LockerStatus::Fenced,
                n if world.up.contains(&n) => LockerStatus::Leaving,
                n if world.known.contains(&n) => LockerStatus::Abandoned,
                _ => LockerStatus::Foreign,
            }),
            Step::Break(locker) => {
                let n = number(locker.addr.as_ref().unwrap());
                assert!(
                    world.blocklist.contains(&n) && self.osdmap_epoch == world.osdmap,
                    "a lock broken without a fence"
                );
                assert_eq!(world.record.as_ref().unwrap().state.holder().map(|h| number(&h.addr)), Some(me));
                // A request to break a lock names the lock's cookie, so it cannot remove another client's lock.
                if world.lock == Some(n) {
                    world.lock = None;
                    f.note_broken();
                } else {
                    f.note_unlocked();
                }
            }
            Step::Acquire => {
                assert!(world.lock.is_none_or(|n| n == me));
                world.lock = Some(me);
                f.acquired = true;
            }
            Step::CheckMap => f.map_check = MapCheck::Passed,
            Step::Confirm => f.confirmed = world.lock == Some(me),
            Step::Serve => {
                let record = world.record.as_ref().unwrap();
                assert_eq!(record.state.holder().map(|h| number(&h.addr)), Some(me));
                assert_eq!(world.lock, Some(me));
                let others = world.open.iter().filter(|n| !world.blocklist.contains(n) && **n != me);
                assert_eq!(others.count(), 0, "another daemon still serves");
                world.open.insert(me);
                return Some(Progress::Serves);
            }
            Step::RequestLock(_) => return Some(Progress::Waits),
            Step::Wait(obstacle) => {
                assert!(self.foreign.is_some(), "{obstacle}");
                return Some(Progress::Waits);
            }
        }
        None
    }

    /// Runs `steps` of a handover to daemon `to`: 0 marks the record as moving, 1 closes the gate, 2 releases the
    /// record, and 3 releases the lock. `owner::handover` uses the same order.
    fn move_away(&self, world: &mut World, to: &str, steps: std::ops::Range<usize>) {
        for step in steps {
            let record = world.record.clone().unwrap();
            let me = self.facts.me.clone();
            match step {
                0 => world.record = Some(record.begin_move(&to.parse().unwrap()).unwrap()),
                1 => drop(world.open.remove(&self.me)),
                2 => world.record = Some(record.release(&me).unwrap()),
                _ => {
                    if world.lock == Some(self.me) {
                        world.lock = None;
                    }
                }
            }
        }
    }

    /// Abandons a takeover and releases the record and lock, as the owner's task does when the placement changes.
    fn release_claim(&mut self, world: &mut World) {
        if world.open.contains(&self.me) {
            self.move_away(world, "a", 0..MOVE_STEPS);
        } else if self.facts.has_claim() {
            world.record = Some(world.record.as_ref().unwrap().release(&self.facts.me).unwrap());
            world.lock = world.lock.filter(|n| *n != self.me);
        }
    }

    /// Kills the daemon and marks it down.
    fn crash(&self, world: &mut World) {
        world.up.remove(&self.me);
        world.open.remove(&self.me);
    }
}

/// Runs at most `steps` takeover steps as RADOS client `me`, then crashes the daemon. Returns true if it served the LU.
/// `foreign` is a non-LUS client that must not be fenced.
fn run(world: &mut World, daemon: &str, me: u32, steps: usize, foreign: Option<u32>) -> bool {
    let mut model = ModelDaemon::new(world, daemon, me, foreign);
    let progress = model.advance(world, steps);
    model.crash(world);
    progress == Progress::Serves
}

/// An upper bound for the steps of one takeover.
const STEPS_MAX: usize = 24;
/// The number of steps on the old owner's side of a handover.
const MOVE_STEPS: usize = 4;

#[test]
fn takeover_recovers_from_a_crash_after_any_step() {
    for first in 0..STEPS_MAX {
        for second in 0..STEPS_MAX {
            for third in 0..STEPS_MAX {
                let mut world = World::default();
                run(&mut world, "a", 1, first, None);
                run(&mut world, "b", 2, second, None);
                run(&mut world, "a", 3, third, None);
                assert!(run(&mut world, "a", 4, STEPS_MAX, None), "{world:?}");
            }
        }
    }
}

/// Calls `check` for every intermediate state of a handover: the new owner runs some takeover steps, the old owner runs
/// some handover steps, then the new owner runs some more. Every combination of step counts is tried.
fn for_each_handover_state(mut check: impl FnMut(World, ModelDaemon, ModelDaemon, usize)) {
    for old_steps in 0..=MOVE_STEPS {
        for new_steps in 0..STEPS_MAX {
            for before in 0..=new_steps {
                let mut world = World::default();
                let mut a = ModelDaemon::new(&mut world, "a", 1, None);
                assert_eq!(a.advance(&mut world, STEPS_MAX), Progress::Serves);
                let mut b = ModelDaemon::new(&mut world, "b", 2, None);
                b.advance(&mut world, before);
                a.move_away(&mut world, "b", 0..old_steps);
                b.advance(&mut world, new_steps - before);
                check(world, a, b, old_steps);
            }
        }
    }
}

#[test]
fn handover_completes_without_fencing() {
    for_each_handover_state(|mut world, a, mut b, old_steps| {
        a.move_away(&mut world, "b", old_steps..MOVE_STEPS);
        assert_eq!(b.advance(&mut world, STEPS_MAX), Progress::Serves, "{world:?}");
        assert!(world.blocklist.is_empty() && world.record.unwrap().lu_epoch == Epoch(2));
    });
}

#[test]
fn handover_survives_a_crash_of_the_old_owner_at_any_step() {
    for_each_handover_state(|mut world, a, mut b, old_steps| {
        a.crash(&mut world);
        assert_eq!(b.advance(&mut world, STEPS_MAX), Progress::Serves, "{world:?}");
        let clean = old_steps == MOVE_STEPS;
        assert_eq!(
            world.blocklist.contains(&1),
            !clean,
            "fenced unless the release was complete: {old_steps}"
        );
    });
}

#[test]
fn handover_survives_a_crash_of_the_new_owner_at_any_step() {
    for_each_handover_state(|mut world, a, b, old_steps| {
        b.crash(&mut world);
        a.move_away(&mut world, "b", old_steps..MOVE_STEPS);
        let mut c = ModelDaemon::new(&mut world, "c", 3, None);
        assert_eq!(c.advance(&mut world, STEPS_MAX), Progress::Serves, "{world:?}");
        assert!(!world.blocklist.contains(&1), "the old owner released cleanly");
    });
}

#[test]
fn handover_survives_a_crash_of_both_owners_at_any_step() {
    for_each_handover_state(|mut world, a, b, _| {
        a.crash(&mut world);
        b.crash(&mut world);
        assert!(run(&mut world, "c", 3, STEPS_MAX, None), "{world:?}");
    });
}

#[test]
fn handover_can_be_cancelled_or_reversed_without_fencing() {
    for_each_handover_state(|mut world, mut a, mut b, old_steps| {
        b.release_claim(&mut world);
        if old_steps <= 2 {
            if old_steps > 0 {
                world.record = Some(world.record.as_ref().unwrap().cancel_move().unwrap());
            }
            world.open.insert(a.me);
            assert_eq!(world.record.as_ref().unwrap().lu_epoch, Epoch(1));
        } else {
            a.move_away(&mut world, "b", old_steps..MOVE_STEPS);
            a.facts = Facts::new(a.facts.me.clone(), true, Epoch(0));
            assert_eq!(a.advance(&mut world, STEPS_MAX), Progress::Serves);
        }
        assert!(world.blocklist.is_empty() && world.lock == Some(a.me), "{world:?}");
    });
}

#[test]
fn holder_that_does_not_release_is_fenced_after_the_timeout() {
    for_each_handover_state(|mut world, _, mut b, old_steps| {
        world.release_timed_out = true;
        assert_eq!(b.advance(&mut world, STEPS_MAX), Progress::Serves, "{world:?}");
        assert_eq!(world.blocklist.contains(&1), old_steps < MOVE_STEPS);
    });
}

proptest! {
    #[test]
    fn non_lus_clients_lock_is_never_broken_however_often_the_daemon_crashes_during_takeover(crashes in proptest::collection::vec(0..STEPS_MAX, 0..5), at in 0usize..5) {
        let mut world = World::default();
        let mut me = 1;
        for (n, steps) in crashes.iter().enumerate() {
            if n == at && world.lock.is_none() {
                world.lock = Some(99);
            }
            let foreign = (world.lock == Some(99)).then_some(99);
            run(&mut world, "a", me, *steps, foreign);
            me += 1;
        }
        let foreign = (world.lock == Some(99)).then_some(99);
        let serves = run(&mut world, "a", me, STEPS_MAX, foreign);
        prop_assert_eq!(serves, foreign.is_none());
        if foreign.is_some() {
            prop_assert_eq!(world.lock, Some(99));
        }
    }
}
