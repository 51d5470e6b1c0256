//! The order in which a daemon takes many LUs over, and the RADOS clients that it uses for them.

use std::sync::Arc;
use std::time::Duration;

use lusd_block::stale::limits::PEER_RELEASE_TIMEOUT;
use lusd_block::waiters::Urgency;
use tokio::time::{sleep, timeout};

use crate::ceph::LARGE_LU;
use crate::sim::Sim;
use crate::world::{ProcessFault, World};

const SECOND: Duration = Duration::from_secs(1);

pub(crate) async fn start(daemons: usize, lus: usize) -> Arc<World> {
    let world = World::new(Sim::new(1, &[], false), daemons, lus, 0, false, false).await;
    for node in world.nodes() {
        world.launch(&node, None);
        sleep(SECOND).await;
    }
    sleep(20 * SECOND).await;
    world
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn killed_one_of_two_daemons_is_declared_down_sooner_than_a_probe_could_end() {
    for victim in 0..2 {
        let world = start(2, 2).await;
        let daemon = world.nodes()[victim].daemon().expect("a running daemon");
        world.inject(&daemon.node, ProcessFault::Crash { restart: 600 * SECOND });
        sleep(SECOND / 2).await;
        assert!(!daemon.is_up(&world.map()), "{}", daemon.me);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn failover_serves_lus_with_waiting_io_first_then_those_with_path_checks_then_all_others() {
    const LUS: usize = 60;
    let world = start(2, LUS).await;
    let (nodes, mut order) = (world.nodes(), Vec::new());
    let survivor = nodes[1].daemon().expect("a running daemon");
    let mut left: Vec<_> = (0..LUS).filter(|lu| !survivor.serves(*lu)).collect();
    assert!(left.len() >= LUS / 3, "{left:?}");
    let (busy, checked) = (left[left.len() - 1], left[left.len() - 2]);
    world.inject(&nodes[0], ProcessFault::Crash { restart: 600 * SECOND });
    let takeover = async {
        while !left.is_empty() {
            for (lu, urgency) in [(busy, Urgency::Io), (checked, Urgency::PathCheck)] {
                survivor.unit(lu).expect("a published LU").waiters.report(urgency);
            }
            sleep(Duration::from_millis(1)).await;
            order.extend(left.extract_if(.., |lu| survivor.serves(*lu)));
        }
    };
    timeout(60 * SECOND, takeover).await.expect("all LUs fail over");
    // Two idle LUs can have got their permits before the first report, and then race with the checked one.
    assert!(order[0] == busy && order[1..4].contains(&checked), "{order:?}");
    assert_eq!(world.sim.violation().map(|violation| violation.to_string()), None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn barriers_wait_for_the_former_owners_copies_right_after_a_failover() {
    let world = start(2, 2).await;
    let mut daemons = [0, 1].map(|at| world.nodes()[at].daemon().expect("a running daemon"));
    daemons.sort_by_key(|daemon| daemon.serves(0));
    let [survivor, owner] = daemons;
    world.inject(&owner.node, ProcessFault::Crash { restart: 600 * SECOND });
    let takeover = async {
        while !survivor.serves(0) {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(60 * SECOND, takeover).await.expect("the LU fails over");
    for expected in [PEER_RELEASE_TIMEOUT, Duration::ZERO] {
        let begun = tokio::time::Instant::now();
        survivor.unit(0).expect("a published LU").barriers.outlast_former_copies().await;
        assert!(begun.elapsed().abs_diff(expected) < SECOND / 10, "{:?}", begun.elapsed());
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn large_image_shares_no_client_with_small_ones_and_is_served_again_after_that_client_is_fenced() {
    let world = start(1, 8).await;
    let locker = |lu: usize| world.rados.state().images[lu].lock.as_ref().expect("a lock").addr.clone();
    let small = || (0..8).filter(|lu| *lu != LARGE_LU).map(locker).collect::<Vec<_>>();
    let (large, before) = (locker(LARGE_LU), small());
    assert!(!before.contains(&large));
    world.external_client().blocklist_add(&large, 10 * 365 * 86_400 * SECOND).await;
    sleep(20 * SECOND).await;
    assert!(world.nodes()[0].daemon().expect("a running daemon").serves(LARGE_LU));
    assert!(locker(LARGE_LU) != large && !before.contains(&locker(LARGE_LU)));
    assert_eq!(small(), before);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn takeover_that_hangs_in_a_client_starts_again_when_that_client_is_replaced() {
    const LUS: usize = 8;
    let world = start(2, LUS).await;
    let survivor = world.nodes()[1].daemon().expect("a running daemon");
    let clients = world.map().daemon(&survivor.me.id).expect("a registered daemon").data_addrs.clone();
    world.rados.state().hung_opens.extend(clients.iter().map(ToString::to_string));
    world.inject(&world.nodes()[0], ProcessFault::Crash { restart: 600 * SECOND });
    sleep(10 * SECOND).await;
    let served = || (0..LUS).filter(|lu| survivor.serves(*lu)).count();
    assert!(served() < LUS);
    for client in &clients {
        world.external_client().blocklist_add(client.as_str(), 10 * 365 * 86_400 * SECOND).await;
    }
    sleep(20 * SECOND).await;
    assert_eq!(served(), LUS);
    assert_eq!(world.sim.violation().map(|violation| violation.to_string()), None);
}
