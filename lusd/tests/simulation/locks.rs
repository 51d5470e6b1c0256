//! A client takes an image's lock in the middle of a handover, as librbd does when it finds the lock free.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::lu;
use lus_map::change::operation::{Begin, begin};
use lus_map::operation::{Observed, Operation};
use lus_map::record::HANDOVER_TIMEOUT;
use lus_map::{ImageSpec, Migration};
use lusd_ceph::Errno;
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
    let handover = Handover::start(None).await;
    handover.world.rados.state().images[0].cooperative = Some(handover.locker.clone());
    handover.assert_served_after(SECOND).await;
    assert!(!handover.is_fenced());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn hosts_wait_for_as_long_as_a_non_lus_client_keeps_the_lock() {
    let handover = Handover::start(None).await;
    for _ in 0..120 {
        sleep(SECOND).await;
        assert_eq!(handover.access().await, AccessState::Transitioning);
    }
    handover.unlock();
    handover.assert_served_after(6 * SECOND).await;
    assert!(!handover.is_fenced());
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
async fn client_that_took_the_lock_while_all_daemons_were_dead_or_frozen_is_asked_for_it() {
    for (daemons, is_frozen) in [(1, false), (2, false), (1, true)] {
        let (world, time) = (takeover::start(daemons, 1).await, 40 * SECOND);
        for node in world.nodes() {
            world.inject(
                &node,
                if is_frozen { ProcessFault::Stop { time } } else { ProcessFault::Crash { restart: time } },
            );
        }
        sleep(35 * SECOND).await;
        let vm = start_vm(&world);
        sleep(60 * SECOND).await;
        assert!(serving(&world).is_some(), "{daemons} {is_frozen}");
        assert!(!world.rados.state().is_fenced_permanently(&vm, world.sim.now()));
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn client_that_has_locked_a_released_lu_is_not_asked_for_the_lock() {
    let world = takeover::start(2, 1).await;
    assert!(world.administer(|map, origin| lu::release(map, origin, &lu_name(0))).await);
    sleep(5 * SECOND).await;
    let vm = start_vm(&world);
    assert!(world.administer(|map, origin| lu::reacquire(map, origin, &lu_name(0), None)).await);
    assert_left_alone(&world, &vm, AccessState::ManualInterventionRequired).await;
    world.rados.state().images[0].lock = None;
    sleep(6 * SECOND).await;
    assert!(serving(&world).is_some());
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
async fn client_that_freezes_after_agreeing_to_unlock_is_not_fenced_even_after_an_outage_of_the_daemons() {
    let handover = Handover::start(None).await;
    let world = &handover.world;
    world.rados.state().images[0].freezes_on_request = true;
    sleep(60 * SECOND).await;
    assert_eq!(handover.access().await, AccessState::Transitioning);
    for node in world.nodes() {
        world.inject(&node, ProcessFault::Crash { restart: 700 * SECOND });
    }
    sleep(760 * SECOND).await;
    handover.unlock();
    sleep(6 * SECOND).await;
    assert!(serving(world).is_some() && !handover.is_fenced());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn object_map_is_repaired_after_a_request_for_the_lock_even_if_the_daemon_that_asked_dies() {
    for dies in [false, true] {
        let handover = Handover::start(None).await;
        let world = &handover.world;
        world.rados.state().images[0].cooperative = Some(handover.locker.clone());
        world.rados.state().images[0].unlisted_objects = 3;
        while handover.has_lock() {
            sleep(Duration::from_millis(1)).await;
        }
        if dies {
            world.inject(&handover.owner.node, ProcessFault::Crash { restart: 600 * SECOND });
            sleep(30 * SECOND).await;
        }
        // The previous owner counts as serving until its successor has the lock.
        let served = async {
            while serving(world).is_none_or(|daemon| (daemon.me == handover.owner.me) == dies) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(60 * SECOND, served).await.expect("an owner");
        assert_eq!(world.rados.state().images[0].unlisted_objects, 0, "{dies}");
    }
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
