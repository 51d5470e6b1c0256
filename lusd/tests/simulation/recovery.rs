//! The end of an outage of Ceph causes no failover and no fence, and its length counts against nobody.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::{flags, lu, operation};
use lus_map::{Backend, Flag, ImageSpec, Migration};
use lus_map_store::ObjectEvent;
use lusd_scsi::AccessState;
use tokio::time::{Instant, sleep, timeout};

use crate::image::header;
use crate::overload::Subject;
use crate::rados::Client;
use crate::sim::lock;
use crate::takeover;
use crate::world::{ProcessFault, World, lu_id, lu_name};

const SECOND: Duration = Duration::from_secs(1);

fn fences(world: &World) -> usize {
    world.rados.state().fences.len()
}

async fn until(is_reached: impl Fn() -> bool) {
    let poll = async {
        while !is_reached() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(30 * SECOND, poll).await.expect("the state is reached");
}

/// Moves the only LU of two daemons. Returns the old owner, with the client that has the lock, and the new one.
async fn start_move(is_suspect: bool) -> [Subject; 2] {
    let world = takeover::start(2, 1).await;
    let mut both = [0, 1].map(|index| Subject::of(world.clone(), index));
    both.sort_by_key(|subject| !subject.daemon.serves(0));
    both[0].data.addr = world.rados.state().images[0].lock.as_ref().expect("a lock").addr.as_str().into();
    world.administer(|map, origin| operation::suspect(map, origin, &[lu_id(0)], is_suspect)).await;
    assert!(
        world.administer(|map, origin| lu::move_to(map, origin, &lu_name(0), &both[1].daemon.me.id)).await
    );
    both
}

/// Cuts three daemons off from Ceph for `seconds`. Returns the daemon `late`, which stays cut off.
async fn outage(seconds: u32, late: usize) -> Subject {
    let world = takeover::start(3, 6).await;
    let mut nodes = world.nodes();
    nodes.iter().for_each(|node| node.machine.link.shut());
    sleep(seconds * SECOND).await;
    nodes.remove(late);
    nodes.iter().for_each(|node| node.machine.link.open());
    Subject::of(world, late)
}

/// Stalls the OSDs for a minute, in which no daemon may fail commands for the first LU.
async fn stall_without_errors(world: &Arc<World>) {
    world.rados.stall(false);
    for _ in 0..60 {
        sleep(SECOND).await;
        for daemon in world.nodes().iter().filter_map(|node| node.daemon()) {
            let access = daemon.unit(0).expect("a published LU").scsi.access();
            assert_ne!(access, AccessState::ManualInterventionRequired);
        }
    }
    world.rados.resume_osds();
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_that_reconnects_last_stays_up_and_keeps_its_sessions() {
    for (seconds, delay) in [(2, 4), (60, 50)] {
        for late in 0..3 {
            let (subject, case) = (outage(seconds, late).await, format!("{seconds} s, daemon {late}"));
            assert_eq!(subject.down_within(delay).await, None, "{case}");
            assert!(!subject.daemon.service.block.is_isolated(), "{case}");
            subject.daemon.node.machine.link.open();
            assert_eq!(subject.down_within(10).await, None, "{case}");
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_that_never_reconnects_is_declared_down() {
    for (seconds, limit) in [(3, 15), (40, 65)] {
        for late in 0..3 {
            assert!(
                outage(seconds, late).await.down_within(limit).await.is_some(),
                "{seconds} s, daemon {late}"
            );
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_that_reconnects_last_keeps_its_sessions_if_the_map_changes_without_concerning_it() {
    for late in 0..3 {
        let subject = outage(40, late).await;
        sleep(10 * SECOND).await;
        assert!(subject.world.administer(|map, origin| flags::set(map, origin, Flag::NoOut)).await);
        assert_eq!(subject.down_within(20).await, None, "daemon {late}");
        assert!(!subject.daemon.service.block.is_isolated(), "daemon {late}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_whose_new_clients_fail_too_is_declared_down_soon_after_the_outage() {
    for late in 0..3 {
        let subject = outage(40, late).await;
        *lock(&subject.daemon.links.unreachable_since) = Some(Instant::now() - 35 * SECOND);
        assert_eq!(subject.down_within(14).await, None, "the outage does not count for daemon {late}");
        assert!(subject.down_within(8).await.is_some(), "daemon {late}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn outage_does_not_delay_the_failover_of_a_daemon_that_dies_or_is_cut_off_after_its_recovery() {
    for late in 0..3 {
        let subject = outage(40, late).await;
        sleep(10 * SECOND).await;
        subject.world.inject(&subject.daemon.node, ProcessFault::Stop { time: 600 * SECOND });
        assert!(subject.down_within(4).await.is_some(), "dead daemon {late}");

        let subject = outage(40, late).await;
        subject.daemon.node.machine.link.open();
        sleep(10 * SECOND).await;
        subject.daemon.node.machine.link.shut();
        assert!(subject.down_within(5).await.is_some(), "cut-off daemon {late}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_stays_up_if_its_data_client_reconnects_long_after_its_control_client() {
    // Without LUs, the client has no other operation whose reply would show progress.
    let subject = Subject::of(takeover::start(2, 0).await, 1);
    subject.world.rados.state().throttle(&subject.data.addr, 90 * SECOND);
    sleep(2 * SECOND).await;
    subject.world.rados.state().throttle(&subject.data.addr, Duration::ZERO);
    subject.world.rados.stall(false);
    sleep(60 * SECOND).await;
    subject.world.rados.resume_osds();
    assert_eq!(subject.down_within(90).await, None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn owner_keeps_its_client_if_only_the_cookie_of_its_lock_has_changed() {
    let Subject { world, daemon, .. } = Subject::of(takeover::start(1, 1).await, 0);
    let before = fences(&world);
    world.rados.state().images[0].has_new_cookie = true;
    sleep(30 * SECOND).await;
    assert_eq!((daemon.serves(0), fences(&world)), (true, before));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn outage_during_a_handover_does_not_get_the_old_owner_fenced() {
    let [old, Subject { world, daemon, .. }] = start_move(false).await;
    let before = fences(&world);
    world.rados.state().throttle(&old.data.addr, SECOND / 3);
    until(|| world.rados.state().watchers(&header(0)).len() == 2).await;
    sleep(SECOND / 5).await;
    old.daemon.node.machine.link.shut();
    stall_without_errors(&world).await;
    sleep(3 * SECOND).await;
    old.daemon.node.machine.link.open();
    until(|| daemon.serves(0)).await;
    assert_eq!(fences(&world), before);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn outage_while_a_suspect_image_is_acquired_is_not_taken_for_a_hang() {
    let [old, Subject { world, daemon, .. }] = start_move(true).await;
    until(|| world.rados.state().images[0].lock.as_ref().is_some_and(|lock| *lock.addr != *old.data.addr))
        .await;
    stall_without_errors(&world).await;
    until(|| daemon.serves(0)).await;
}

/// Pauses the only LU for a migration. Returns the command's client, and the number of fences so far.
async fn pause_for_migration() -> (Arc<World>, Client, usize) {
    let world = takeover::start(2, 1).await;
    // A rebalance would start the timeout again at another daemon.
    world.administer(|map, origin| flags::set(map, origin, Flag::NoMove)).await;
    let (seen, before) = (world.map().lu(&lu_id(0)).expect("an LU").clone(), fences(&world));
    let Backend::Rbd { image, image_id } = seen.backend.clone() else { panic!("an image") };
    let command = world.external_client();
    let migration = Migration {
        to: ImageSpec::new("ssd", "", "new").unwrap(),
        data_pool: None,
        held: None,
        from: image,
        from_id: image_id,
        from_pool_id: None,
        by: command.addr.parse().unwrap(),
        abort: None,
    };
    assert!(world.administer(|map, origin| lu::migrate(map, origin, &seen, &migration, true)).await);
    until(|| world.rados.state().images[0].lock.is_none()).await;
    sleep(2 * SECOND).await;
    (world, command, before)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn stalled_destination_extends_the_pause_of_a_migration_while_its_command_runs() {
    let (world, command, before) = pause_for_migration().await;
    let objects = crate::daemon::store_of(&world, &command, None).objects();
    let mut watch = objects.watch(&format!("lu.{}", lu_id(0)), 5 * SECOND).await.expect("a watch");
    world.rados.state().is_destination_stalled = true;
    let answer = async {
        while let ObjectEvent::Notify(_, acknowledge) = watch.next().await {
            acknowledge(command.addr.as_bytes());
        }
    };
    assert!(timeout(60 * SECOND, answer).await.is_err());
    assert_eq!(fences(&world), before, "the command has time left");
    drop(watch);
    until(|| world.nodes().iter().filter_map(|node| node.daemon()).any(|daemon| daemon.serves(0))).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn outage_does_not_end_the_pause_of_a_migration() {
    let (world, _, before) = pause_for_migration().await;
    stall_without_errors(&world).await;
    sleep(8 * SECOND).await;
    assert_eq!(fences(&world), before, "the command has time left");
    sleep(12 * SECOND).await;
    assert!(world.nodes().iter().filter_map(|node| node.daemon()).any(|daemon| daemon.serves(0)));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn repeated_stalls_do_not_postpone_a_failover_forever() {
    for late in 0..3 {
        let subject = outage(5, late).await;
        for _ in 0..5 {
            sleep(12 * SECOND).await;
            subject.world.rados.stall(false);
            sleep(5 * SECOND).await;
            subject.world.rados.resume_osds();
        }
        assert!(!subject.daemon.is_up(&subject.world.map()), "daemon {late}");
    }
}
