//! While neither monitors nor OSDs respond, a daemon resets its sessions only if another one may have replaced it.

use std::sync::Arc;
use std::time::Duration;

use lus_map::Flag;
use lus_map::change::{flags, lu};
use tokio::time::{Instant, sleep};

use crate::world::{ProcessFault, World, lu_name};
use crate::{fault, takeover};

const SECOND: Duration = Duration::from_secs(1);
const NEVER: Duration = Duration::from_secs(86_400);

/// Silences Ceph for the first `nodes` nodes. Returns the seconds until the first daemon is isolated, if it is within 90.
async fn isolated_after(world: &Arc<World>, nodes: usize) -> Option<u64> {
    let (daemon, begun) = (world.nodes()[0].daemon().expect("a running daemon"), Instant::now());
    world.nodes()[..nodes].iter().for_each(|node| node.machine.link.shut());
    while begun.elapsed() < 90 * SECOND {
        if daemon.service.block.is_isolated() {
            return Some(begun.elapsed().as_secs());
        }
        sleep(SECOND / 10).await;
    }
    None
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemons_keep_their_sessions_while_ceph_is_silent_to_all() {
    for daemons in 1..=3 {
        let world = takeover::start(daemons, 2).await;
        assert_eq!(isolated_after(&world, daemons).await, None, "{daemons} daemons");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn majority_keeps_its_sessions_while_ceph_recovers_from_a_lost_node() {
    for (daemons, seconds) in [(3, 44..=45), (2, 2..=3)] {
        let world = takeover::start(daemons, 2).await;
        let lost = &world.nodes()[daemons - 1];
        world.inject(lost, ProcessFault::Stop { time: NEVER });
        let isolated = isolated_after(&world, daemons).await;
        assert!(isolated.is_some_and(|after| seconds.contains(&after)), "{daemons} daemons: {isolated:?}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_that_is_cut_off_alone_resets_its_sessions_with_or_without_its_links() {
    for loses_links in [false, true] {
        let world = takeover::start(3, 2).await;
        if loses_links {
            fault::isolate(&world, &world.nodes()[0], NEVER);
        }
        let isolated = isolated_after(&world, 1).await;
        assert!(isolated.is_some_and(|after| after <= 4), "loses links: {loses_links}, {isolated:?}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_resets_its_sessions_only_when_a_newer_map_makes_its_own_obsolete() {
    let world = takeover::start(2, 2).await;
    world.nodes()[0].machine.link.shut();
    for flag in [Flag::NoFailover, Flag::NoMove] {
        assert!(world.administer(|map, origin| flags::set(map, origin, flag)).await);
    }
    assert_eq!(isolated_after(&world, 1).await, None);
    assert!(world.administer(|map, origin| lu::release(map, origin, &lu_name(0))).await);
    assert!(isolated_after(&world, 1).await.is_some_and(|after| after <= 4));
}
