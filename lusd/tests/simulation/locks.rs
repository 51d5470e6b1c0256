//! A client takes an image's lock in the middle of a handover, as librbd does when it finds the lock free.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::lu;
use lus_map::change::operation::{Begin, begin};
use lus_map::operation::{Observed, Operation};
use lus_map::record::HANDOVER_TIMEOUT;
use lus_map::{ImageSpec, Migration};
use lusd_ceph::{Errno, Maintenance, OwnerNote};
use lusd_scsi::AccessState;
use tokio::time::{sleep, timeout};

use crate::daemon::Daemon;
use crate::image::Locker;
use crate::reservations::NexusId;
use crate::sim::Sim;
use crate::takeover;
use crate::target::{Answer, Message, Op};
use crate::world::{ProcessFault, World, lu_id, lu_name};

const SECOND: Duration = Duration::from_secs(1);

/// Records in the map that the `lus` command with the address `by` runs `operation`.
async fn record_command(world: &Arc<World>, operation: Operation, by: &str) {
    let request = Begin {
        lu: lu_id(0),
        operation,
        command: format!("lus lu {operation}"),
        by: by.parse().unwrap(),
        observed: Observed::default(),
        replaces: Vec::new(),
    };
    assert!(world.administer(|map, origin| begin(map, origin, &request)).await);
}

/// Returns the daemon that serves the LU.
fn serving(world: &World) -> Option<Arc<Daemon>> {
    world.nodes().iter().filter_map(|node| node.daemon()).find(|daemon| daemon.serves(0))
}

/// A handover of an LU in which another client takes the image's lock before the new owner does.
struct Handover {
    world: Arc<World>,
    owner: Arc<Daemon>,
    /// The address of the client that took the lock.
    locker: String,
}

impl Handover {
    /// Starts a handover, and gives the image's lock to another client as soon as the old owner releases it. That
    /// client is a `lus` command whose `operation` is recorded in the map, or a non-LUS client if `operation` is
    /// `None`.
    async fn start(operation: Option<Operation>) -> Self {
        let world = World::new(Sim::new(1, &[], false), 2, 1, 0, true, false).await;
        for node in world.nodes() {
            world.launch(&node, None);
            sleep(SECOND).await;
        }
        sleep(8 * SECOND).await;
        let locker = world.external_client().addr.to_string();
        if let Some(operation) = operation {
            record_command(&world, operation, &locker).await;
        } else {
            world.oracle.add_foreign(&locker);
        }
        let daemons = world.nodes().into_iter().filter_map(|node| node.daemon());
        let [owner] = &daemons.filter(|daemon| !daemon.serves(0)).collect::<Vec<_>>()[..] else {
            panic!("one of the two daemons serves the disk")
        };
        assert!(world.administer(|map, origin| lu::move_to(map, origin, &lu_name(0), &owner.me.id)).await);
        let unlocked = async {
            while world.rados.state().images[0].lock.is_some() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(10 * SECOND, unlocked).await.expect("the old owner releases the lock");
        world.rados.state().images[0].lock =
            Some(Locker { client: "client.7".to_owned(), cookie: "auto 7".to_owned(), addr: locker.clone() });
        Self { owner: owner.clone(), world, locker }
    }

    /// The access state that the new owner reports to hosts.
    async fn access(&self) -> AccessState {
        let mut connection = self.owner.login(NexusId { host: 0, path: 0 }, None).await.expect("a login");
        assert!(connection.commands.try_send(Message::Command { tag: 1, lu: 0, op: Op::Access }).is_ok());
        match connection.answers.recv().await {
            Some((_, Answer::Access(state))) => state,
            other => panic!("{other:?}"),
        }
    }

    /// Like `start`, for a non-LUS client that has asked the old owner for a flatten.
    async fn start_in_flatten() -> Self {
        let handover = Self::start(None).await;
        let note = (OwnerNote::Requester(Maintenance::Flatten), "7".to_owned());
        handover.world.rados.state().images[0].notes.0.push(note);
        handover
    }

    fn has_lock(&self) -> bool {
        self.world.rados.state().images[0].lock.as_ref().is_some_and(|lock| lock.addr == self.locker)
    }

    fn unlock(&self) {
        assert!(self.has_lock(), "the lock was broken");
        self.world.rados.state().images[0].lock = None;
    }

    fn is_fenced(&self) -> bool {
        self.world.rados.state().is_fenced_permanently(&self.locker, self.world.sim.now())
    }

    /// Asserts that the new owner serves the LU after `time`, and that no invariant was violated.
    async fn assert_served_after(&self, time: Duration) {
        sleep(time).await;
        assert_eq!(self.access().await, AccessState::Serving);
        assert_eq!(self.world.sim.violation().map(|violation| violation.to_string()), None);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn new_owner_fences_a_live_daemon_that_is_slow_to_unlock_only_after_the_handover_timeout() {
    for unlocks in [true, false] {
        let mut handover = Handover::start(None).await;
        let map = handover.world.map();
        let old_owner = map.daemons().find(|daemon| daemon.id != handover.owner.me.id).expect("two daemons");
        handover.locker = old_owner.data_addrs.first().expect("a data client").to_string();
        handover.world.rados.state().images[0].lock.as_mut().expect("a lock").addr = handover.locker.clone();
        sleep(HANDOVER_TIMEOUT - 2 * SECOND).await;
        assert!(handover.has_lock() && !handover.is_fenced());
        if unlocks {
            handover.unlock();
        }
        sleep(10 * SECOND).await;
        assert_eq!((handover.access().await, handover.is_fenced()), (AccessState::Serving, !unlocks));
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn new_owner_gets_the_lock_from_a_non_lus_client_that_releases_it_on_request() {
    let handover = Handover::start_in_flatten().await;
    handover.world.rados.state().images[0].cooperative = Some(handover.locker.clone());
    handover.assert_served_after(SECOND).await;
    assert!(!handover.is_fenced());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn hosts_wait_for_as_long_as_a_non_lus_client_keeps_the_lock() {
    let handover = Handover::start_in_flatten().await;
    for _ in 0..120 {
        sleep(SECOND).await;
        assert_eq!(handover.access().await, AccessState::Transitioning);
    }
    handover.unlock();
    handover.assert_served_after(6 * SECOND).await;
    assert!(!handover.is_fenced());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn client_that_has_locked_a_released_lu_is_not_asked_for_the_lock_even_after_a_failover() {
    let handover = Handover::start(None).await;
    let world = &handover.world;
    assert!(world.administer(|map, origin| lu::release(map, origin, &lu_name(0))).await);
    sleep(5 * SECOND).await;
    world.rados.state().images[0].cooperative = Some(handover.locker.clone());
    assert!(world.administer(|map, origin| lu::reacquire(map, origin, &lu_name(0), None)).await);
    sleep(20 * SECOND).await;
    assert!(handover.has_lock());
    world.inject(&handover.owner.node, ProcessFault::Crash { restart: 600 * SECOND });
    sleep(20 * SECOND).await;
    handover.unlock();
    sleep(6 * SECOND).await;
    assert!(world.nodes().iter().filter_map(|node| node.daemon()).any(|daemon| daemon.serves(0)));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn new_owner_fences_a_flatten_command_that_takes_the_lock_during_a_handover() {
    let handover = Handover::start(Some(Operation::Flatten)).await;
    handover.assert_served_after(3 * SECOND).await;
    assert!(handover.is_fenced() && !handover.has_lock());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn failover_of_a_clone_fences_its_flatten_command_although_that_has_no_lock() {
    for is_clone in [true, false] {
        let world = takeover::start(2, 1).await;
        world.rados.state().images[0].is_clone = is_clone;
        let command = world.external_client().addr.to_string();
        record_command(&world, Operation::Flatten, &command).await;
        world.inject(&serving(&world).expect("an owner").node, ProcessFault::Crash { restart: 600 * SECOND });
        sleep(5 * SECOND).await;
        assert!(serving(&world).is_some());
        assert_eq!(world.rados.state().is_fenced_permanently(&command, world.sim.now()), is_clone);
    }
}

/// librbd would break the lock itself, and shorten the fence to an hour.
#[tokio::test(flavor = "local", start_paused = true)]
async fn new_owner_does_not_ask_for_a_lock_that_it_has_failed_to_break() {
    let world = takeover::start(2, 1).await;
    let lock = || world.rados.state().images[0].lock.clone();
    let former = lock();
    world.rados.state().images[0].break_error = Some(Errno::EIO);
    world.inject(&serving(&world).expect("an owner").node, ProcessFault::Crash { restart: 600 * SECOND });
    sleep(90 * SECOND).await;
    assert!(lock() == former && serving(&world).is_none());
    world.rados.state().images[0].break_error = None;
    sleep(90 * SECOND).await;
    assert!(serving(&world).is_some());
    assert_eq!(world.sim.violation().map(|violation| violation.to_string()), None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn new_owner_waits_without_fencing_for_a_snapshot_command_that_holds_the_lock_briefly() {
    let handover = Handover::start(Some(Operation::Snapshot)).await;
    sleep(SECOND / 2).await;
    handover.unlock();
    handover.assert_served_after(SECOND / 2).await;
    assert!(!handover.is_fenced());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn new_owner_fences_a_snapshot_command_that_does_not_release_the_lock() {
    let handover = Handover::start(Some(Operation::Snapshot)).await;
    handover.assert_served_after(5 * SECOND).await;
    assert!(handover.is_fenced() && !handover.has_lock());
}

/// Gives the lock to a new client that would release it on request, as a VM does. Returns its address.
fn start_vm(world: &Arc<World>) -> String {
    let addr = world.external_client().addr.to_string();
    world.oracle.add_foreign(&addr);
    world.rados.state().images[0].lock =
        Some(Locker { client: "client.8".to_owned(), cookie: "auto 8".to_owned(), addr: addr.clone() });
    world.rados.state().images[0].cooperative = Some(addr.clone());
    addr
}

/// Asserts that `vm` keeps the lock and that hosts see `access`, also after a move to each daemon.
async fn assert_left_alone(world: &Arc<World>, vm: &str, access: AccessState) {
    sleep(60 * SECOND).await;
    for node in world.nodes() {
        let daemon = node.daemon().expect("a running daemon");
        world.administer(|map, origin| lu::move_to(map, origin, &lu_name(0), &daemon.me.id)).await;
        sleep(3 * SECOND).await;
        assert_eq!(world.rados.state().images[0].lock.as_ref().map(|lock| &*lock.addr), Some(vm));
        assert_eq!(daemon.unit(0).expect("a published LU").scsi.access(), access);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn client_that_took_the_lock_while_all_daemons_were_dead_or_frozen_keeps_it() {
    for (daemons, is_frozen) in [(1, false), (2, false), (1, true)] {
        let (world, time) = (takeover::start(daemons, 1).await, 40 * SECOND);
        for node in world.nodes() {
            world.inject(
                &node,
                if is_frozen { ProcessFault::Stop { time } } else { ProcessFault::Crash { restart: time } },
            );
        }
        sleep(35 * SECOND).await;
        assert_left_alone(&world, &start_vm(&world), AccessState::Transitioning).await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn client_that_takes_the_lock_during_a_handover_keeps_it_unless_it_has_requested_maintenance() {
    let Handover { world, .. } = Handover::start_in_flatten().await;
    assert_left_alone(&world, &start_vm(&world), AccessState::Transitioning).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn hosts_do_not_wait_for_a_locked_lu_that_was_never_served() {
    let world = World::new(Sim::new(1, &[], false), 2, 1, 0, true, false).await;
    let vm = start_vm(&world);
    for node in world.nodes() {
        world.launch(&node, None);
        sleep(SECOND).await;
    }
    assert_left_alone(&world, &vm, AccessState::ManualInterventionRequired).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn fence_of_a_client_that_freezes_after_agreeing_to_unlock_is_recorded() {
    let Handover { world, owner, locker } = Handover::start_in_flatten().await;
    world.rados.state().images[0].freezes_on_request = true;
    sleep(10 * SECOND).await;
    assert!(owner.serves(0));
    assert!(world.map().fenced_at(&locker.parse().unwrap()).is_some());
}

/// Leaves the note of a daemon that is asking `locker` for the lock.
fn note_request(world: &World, locker: &str) {
    let note = format!("{locker} {}", world.sim.timestamp().0);
    world.rados.state().images[0].notes.0.push((OwnerNote::Releasing, note));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn client_whose_eviction_may_have_expired_while_no_daemon_ran_is_fenced() {
    for (outage, is_lock_broken, is_fenced) in [(700, true, true), (700, false, true), (60, true, false)] {
        let Handover { world, locker, .. } = Handover::start(None).await;
        note_request(&world, &locker);
        for node in world.nodes() {
            world.inject(&node, ProcessFault::Crash { restart: outage * SECOND });
        }
        world.rados.state().images[0].lock.take_if(|_| is_lock_broken);
        sleep((outage + 60) * SECOND).await;
        assert!(world.nodes().iter().filter_map(|node| node.daemon()).any(|daemon| daemon.serves(0)));
        assert_eq!(
            world.rados.state().is_fenced_permanently(&locker, world.sim.now()),
            is_fenced,
            "{outage} s"
        );
        assert_eq!(world.map().fenced_at(&locker.parse().unwrap()).is_some(), is_fenced, "{outage} s");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn orderly_stop_during_a_request_for_the_lock_fences_nobody_later() {
    for (is_cooperative, delay_ms) in [(true, 0), (true, 10), (false, 500)] {
        let handover = Handover::start_in_flatten().await;
        let world = &handover.world;
        world.rados.state().images[0].cooperative = is_cooperative.then(|| handover.locker.clone());
        while is_cooperative && handover.has_lock() {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(delay_ms)).await;
        for daemon in world.nodes().iter().filter_map(|node| node.daemon()) {
            daemon.terminate.notify_one();
        }
        sleep(30 * SECOND).await;
        assert!(world.nodes().iter().all(|node| node.process().is_none_or(|process| process.is_dead())));
        // The flatten ends, and its client closes the image.
        world.rados.state().images[0].lock = None;
        sleep(600 * SECOND).await;
        world.launch(&handover.owner.node, None);
        sleep(20 * SECOND).await;
        assert!(handover.owner.node.daemon().is_some_and(|daemon| daemon.serves(0)));
        assert!(!handover.is_fenced(), "cooperative: {is_cooperative}, stopped after {delay_ms} ms");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn note_of_a_crashed_daemon_does_not_fence_a_client_that_keeps_the_lock_for_long() {
    let handover = Handover::start(None).await;
    let almost_expired = handover.world.sim.timestamp().0 - 580_000_000;
    let note = (OwnerNote::Releasing, format!("{} {almost_expired}", handover.locker));
    handover.world.rados.state().images[0].notes.0.push(note);
    sleep(40 * SECOND).await;
    handover.unlock();
    handover.assert_served_after(6 * SECOND).await;
    assert!(!handover.is_fenced());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn hosts_wait_for_a_client_that_has_locked_the_new_image_of_a_migration() {
    let handover = Handover::start(None).await;
    let world = &handover.world;
    let migration = Migration {
        to: ImageSpec::new("ssd", "", "new").unwrap(),
        data_pool: None,
        held: None,
        from: ImageSpec::new("rbd", "", "old").unwrap(),
        from_id: "old".to_owned(),
        from_pool_id: None,
        by: world.external_client().addr.parse().unwrap(),
        abort: None,
    };
    let seen = world.map().lu(&lu_id(0)).cloned().expect("the LU");
    assert!(world.administer(|map, origin| lu::migrate(map, origin, &seen, &migration, false)).await);
    sleep(10 * SECOND).await;
    world.rados.state().images[0].notes.0.clear();
    sleep(20 * SECOND).await;
    assert_eq!(handover.access().await, AccessState::Transitioning);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn next_owner_records_the_short_fence_that_a_crashed_daemon_has_left() {
    for is_lock_broken in [true, false] {
        let Handover { world, owner, locker } = Handover::start(None).await;
        world.external_client().blocklist_add(&locker, 3600 * SECOND).await;
        // An older daemon's note has no time.
        world.rados.state().images[0].notes.0.push((OwnerNote::Releasing, locker.clone()));
        world.inject(&owner.node, ProcessFault::Crash { restart: 5 * SECOND });
        world.rados.state().images[0].lock.take_if(|_| is_lock_broken);
        sleep(30 * SECOND).await;
        assert!(world.nodes().iter().filter_map(|node| node.daemon()).any(|daemon| daemon.serves(0)));
        assert!(world.map().fenced_at(&locker.parse().unwrap()).is_some());
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn only_daemon_asks_a_flatten_for_the_lock_after_a_restart() {
    let world = takeover::start(1, 1).await;
    let note = (OwnerNote::Requester(Maintenance::Flatten), "8".to_owned());
    world.rados.state().images[0].notes.0.push(note);
    world.inject(&world.nodes()[0], ProcessFault::Crash { restart: 40 * SECOND });
    sleep(35 * SECOND).await;
    start_vm(&world);
    sleep(20 * SECOND).await;
    assert!(world.nodes()[0].daemon().is_some_and(|daemon| daemon.serves(0)));
}
