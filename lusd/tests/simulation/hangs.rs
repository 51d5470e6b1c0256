//! A daemon that hangs restarts by itself, and one that is only slow does not. Only a lasting hang is recorded.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lus_map::Key;
use tokio::time::sleep;

use crate::overload::Subject;
use crate::takeover;
use crate::world::ProcessFault;

const SECOND: Duration = Duration::from_secs(1);
const LUS: usize = 2;

async fn start(daemons: usize) -> Subject {
    Subject::of(takeover::start(daemons, LUS).await, 0)
}

fn is_recorded(subject: &Subject) -> bool {
    subject.world.map().raw(&Key::Suspensions).is_some()
}

/// Asserts that the only daemon restarts after `seconds`, and serves its LUs again.
async fn assert_restarts(subject: &Subject, seconds: std::ops::RangeInclusive<u64>) {
    let down = subject.down_within(200).await;
    assert!(down.is_some_and(|down| seconds.contains(&down)), "{down:?}");
    sleep(10 * SECOND).await;
    let daemon = subject.daemon.node.daemon().expect("a new instance");
    assert!((0..LUS).all(|lu| daemon.serves(lu)));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn last_daemon_restarts_if_a_shard_hangs() {
    let subject = start(1).await;
    subject.daemon.shards[1].thread.stop();
    assert_restarts(&subject, 9..=13).await;
    assert!(is_recorded(&subject));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn last_daemon_restarts_if_a_data_client_hangs() {
    let subject = start(1).await;
    subject.world.rados.state().callbacks(&subject.data.addr).shut();
    assert_restarts(&subject, 9..=13).await;
    assert!(is_recorded(&subject));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn last_daemon_restarts_if_its_control_client_hangs_and_blames_no_lu() {
    let subject = start(1).await;
    subject.world.rados.state().callbacks(&subject.control.addr).shut();
    assert_restarts(&subject, 9..=13).await;
    assert!(!is_recorded(&subject));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn last_daemon_restarts_if_a_data_client_gets_no_replies_and_blames_no_lu() {
    let subject = start(1).await;
    subject.world.rados.state().throttle(&subject.data.addr, 3600 * SECOND);
    assert_restarts(&subject, 135..=140).await;
    assert!(!is_recorded(&subject));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn last_daemon_stays_up_while_ceph_is_slow_or_silent() {
    let subject = start(1).await;
    subject.backlog(&subject.data, 200).await;
    assert_eq!(subject.down_within(220).await, None);
    subject.world.rados.stall(true);
    assert_eq!(subject.down_within(200).await, None);
    subject.world.rados.resume_osds();
    assert_eq!(subject.down_within(20).await, None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn last_daemon_stays_up_while_a_thread_lacks_a_cpu() {
    let subject = start(1).await;
    subject.daemon.process.machine.is_starved.store(true, SeqCst);
    subject.daemon.shards[0].thread.stop();
    assert_eq!(subject.down_within(150).await, None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn pause_of_the_process_does_not_turn_a_stall_into_a_hang() {
    let subject = start(1).await;
    subject.daemon.shards[0].thread.stop();
    sleep(6 * SECOND).await;
    subject.world.inject(&subject.daemon.node, ProcessFault::Stop { time: 30 * SECOND });
    sleep(34 * SECOND).await;
    subject.daemon.shards[0].thread.resume();
    assert_eq!(subject.down_within(20).await, None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn stall_that_ends_after_the_verdict_is_not_recorded_but_a_hang_is() {
    for (stall, is_hang) in [(8 * SECOND, false), (30 * SECOND, true)] {
        let subject = start(2).await;
        crate::fault::stall_shard(&subject.world, &subject.daemon.node, stall);
        assert!(subject.down_within(7).await.is_some());
        sleep(15 * SECOND).await;
        assert!(subject.daemon.node.daemon().is_some_and(|daemon| daemon.is_up(&subject.world.map())));
        assert_eq!(is_recorded(&subject), is_hang, "{stall:?}");
    }
}
