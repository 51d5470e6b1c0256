//! One scenario for each rule. In most of them, the host abandons X on path A, repeats it on path B, and then sends Y.

use std::rc::Rc;
use std::time::Duration;

use lusd_sam::{Cdb, Command};
use lusd_scsi::UnitAttention;
use lusd_tasks::forward::PeerSession;

use super::cluster::{Cluster, simulate};
use super::disk::{Change, Place};
use super::host::Path;
use super::sleep_ms;
use crate::sim::lock;

/// A write to an extent that X and Y do not touch.
const OTHER: Change = Change(Place::Extent(9), 9);
/// The daemons of the paths A and B. Daemon 0 is the owner.
const ANY: &[[usize; 2]] = &[[0, 0], [0, 1], [1, 0], [1, 1], [1, 2]];
const A_FORWARDS: &[[usize; 2]] = &[[1, 0], [1, 2]];

struct Scene {
    cluster: Rc<Cluster>,
    a: Rc<Path>,
    b: Rc<Path>,
    x: Change,
    y: Change,
}

impl Scene {
    /// Sends X on A, and gives it time to get as far as it can.
    async fn send_x(&self) {
        drop(self.a.send(0, self.x));
        sleep_ms(20).await;
    }

    async fn fail_over(&self) {
        self.a.give_up();
        self.b.execute(&[self.x, self.y]).await;
    }
}

/// Runs a scenario for each pair of daemons, with X as a write, a deallocation and a reservation change. A starts as
/// the writer.
fn check(daemons: &[[usize; 2]], scenario: impl AsyncFn(&Scene)) {
    for daemons in daemons {
        for x in [Change(Place::Extent(0), 1), Change(Place::Extent(0), 0), Change(Place::ReservationKey, 1)]
        {
            eprintln!("paths to the daemons {daemons:?}, X = {x:?}");
            let stale = simulate(0, async |cluster: Rc<Cluster>| {
                let [a, b] = daemons.map(|daemon| Path::connect(&cluster, 1, daemon));
                a.execute(&[OTHER]).await;
                scenario(&Scene { cluster, a, b, x, y: Change(x.0, 2) }).await;
            });
            assert!(stale.is_empty(), "stale: {stale:?}");
        }
    }
}

#[test]
fn write_delayed_in_the_network_is_refused_after_another_controller_has_written() {
    check(ANY, async |scene| {
        scene.a.queues[0].to_target.hold(500);
        scene.send_x().await;
        scene.fail_over().await;
    });
}

#[test]
fn new_writer_waits_for_a_slow_write_of_the_previous_one() {
    check(ANY, async |scene| {
        lock(&scene.cluster.disk).next_delay = Some(500);
        scene.send_x().await;
        scene.fail_over().await;
    });
}

#[test]
fn write_of_a_killed_forwarder_does_not_overtake_its_repetition() {
    for is_submitted in [false, true] {
        check(A_FORWARDS, async |scene| {
            if is_submitted {
                lock(&scene.cluster.disk).next_delay = Some(500);
            } else {
                scene.cluster.peer_sessions_of(1).iter().for_each(|session| session.to_target.hold(500));
            }
            scene.send_x().await;
            scene.cluster.kill(1);
            scene.fail_over().await;
        });
    }
}

#[test]
fn answer_to_a_ping_from_before_the_vacancy_does_not_win_the_role() {
    check(ANY, async |scene| {
        scene.b.execute(&[OTHER]).await;
        scene.a.queues[0].to_target.hold(400);
        scene.a.answers.hold(500);
        scene.a.send_event();
        scene.send_x().await;
        scene.fail_over().await;
    });
}

#[test]
fn late_answer_wins_neither_its_own_vacancy_nor_a_later_one() {
    for is_vacant_again in [false, true] {
        check(ANY, async |scene| {
            scene.b.execute(&[OTHER]).await;
            scene.a.answers.hold(500);
            scene.send_x().await;
            scene.fail_over().await;
            if is_vacant_again {
                let third = Path::connect(&scene.cluster, 1, 0);
                third.answers.hold(1000);
                third.execute(&[OTHER]).await;
            }
        });
    }
}

#[test]
fn role_does_not_survive_a_move_of_the_lu_away_and_back() {
    check(ANY, async |scene| {
        scene.a.queues[0].to_target.hold(500);
        scene.send_x().await;
        scene.cluster.hand_over(2).await;
        scene.fail_over().await;
        scene.cluster.hand_over(0).await;
    });
}

#[test]
fn hundred_writes_of_an_abandoned_controller_interrupt_the_writer_once() {
    check(&[[0, 1], [1, 0]], async |scene| {
        scene.b.execute(&[scene.y]).await;
        scene.a.answers_pings.set(false);
        let before = scene.cluster.vacancies();
        for round in 0..100 {
            scene.a.queues[round % 2].submit(scene.x.command());
            sleep_ms(50).await;
            scene.b.execute(&[OTHER]).await;
        }
        assert_eq!(scene.cluster.vacancies() - before, 1);
    });
}

#[test]
fn write_fails_after_24_seconds_if_the_host_answers_no_ping() {
    check(ANY, async |scene| {
        scene.b.answers_pings.set(false);
        let result = tokio::time::timeout(Duration::from_millis(24_500), scene.b.send(0, scene.x)).await;
        assert_eq!(result, Ok(false));
        assert!(scene.b.controller.unanswered_for().is_some());
    });
}

#[test]
fn slower_controller_gets_turns_while_another_keeps_writing() {
    check(A_FORWARDS, async |scene| {
        scene.b.execute(&[OTHER]).await;
        for session in scene.cluster.peer_sessions_of(1) {
            session.to_target.latency.set(Duration::from_millis(15));
        }
        let busy = async {
            loop {
                scene.b.queues[0].submit(OTHER.command());
                sleep_ms(1).await;
            }
        };
        let changes = [scene.x, scene.y];
        tokio::select! {
            biased;
            () = scene.a.execute(&changes) => {}
            () = busy => {}
        }
    });
}

#[test]
fn delayed_write_of_a_dead_host_does_not_overwrite_another_hosts_write() {
    for hold_ms in [2000, 4000] {
        check(ANY, async |scene| {
            // With the shorter delay, X passes its forwarder in time, and then waits on the way to the owner.
            scene.a.queues[0].to_target.hold(hold_ms);
            scene.cluster.peer_sessions_of(1).iter().for_each(|session| session.to_target.hold(4500));
            scene.send_x().await;
            scene.a.give_up();
            sleep_ms(3500).await;
            Path::connect(&scene.cluster, 2, 0).execute(&[scene.y]).await;
        });
    }
}

#[test]
fn steady_writes_do_not_wait_for_slow_pings() {
    check(ANY, async |scene| {
        for round in 0..30 {
            if round % 3 == 0 {
                scene.a.answers.hold(550);
            }
            let result = tokio::time::timeout(Duration::from_millis(30), scene.a.send(0, scene.x)).await;
            assert_eq!(result, Ok(true));
            sleep_ms(200).await;
        }
    });
}

#[test]
fn ended_controller_starts_no_write_on_a_queue_that_is_still_open() {
    check(ANY, async |scene| {
        scene.a.queues[0].to_target.hold(500);
        scene.send_x().await;
        scene.a.controller.end();
        Path::connect(&scene.cluster, 2, 0).execute(&[scene.y]).await;
    });
}

#[test]
fn write_in_a_lost_peer_session_does_not_overtake_its_repetition_on_another_queue() {
    check(A_FORWARDS, async |scene| {
        let sessions = scene.cluster.peer_sessions_of(1);
        sessions.iter().for_each(|session| session.to_target.hold(500));
        let first = scene.a.send(0, scene.x);
        sleep_ms(20).await;
        sessions.iter().for_each(|session| session.abandon());
        assert!(first.await || scene.a.send(1, scene.x).await);
        assert!(scene.a.send(1, scene.y).await);
    });
}

#[test]
fn forwarding_controller_survives_the_owners_death_and_only_a_plain_write_is_resent() {
    for successor in [1, 2] {
        check(&[[1, 2]], async |scene| {
            lock(&scene.cluster.disk).next_delay = Some(1000);
            let first = scene.a.send(0, scene.x);
            sleep_ms(20).await;
            scene.cluster.kill(0);
            sleep_ms(500).await;
            scene.cluster.take_over(successor);
            assert_eq!(first.await, matches!(scene.x, Change(Place::Extent(_), 1)));
            scene.a.execute(&[scene.x, scene.y]).await;
        });
    }
}

#[test]
fn write_that_another_host_preempts_and_aborts_gets_a_status() {
    check(ANY, async |scene| {
        const PREEMPT_AND_ABORT: [u8; 10] = [0x5f, 5, 1, 0, 0, 0, 0, 0, 16, 0];
        let rival = Path::connect(&scene.cluster, 2, 0);
        scene.b.execute(&[Change(Place::ReservationKey, 1)]).await;
        rival.execute(&[Change(Place::ReservationKey, 2)]).await;
        lock(&scene.cluster.disk).next_delay = Some(1000);
        let write = scene.a.send(0, OTHER);
        sleep_ms(100).await;
        let write_data = [2, 1].map(u64::to_le_bytes).concat().into();
        rival.queues[0].submit(Command {
            cdb: Cdb::new(&PREEMPT_AND_ABORT).unwrap(),
            write_data,
            ..OTHER.command()
        });
        assert_eq!(tokio::time::timeout(Duration::from_millis(500), write).await, Ok(false));
    });
}

#[test]
fn unit_attention_fails_no_command() {
    check(ANY, async |scene| {
        for daemon in &scene.cluster.daemons {
            daemon.unit.scsi.reset(UnitAttention::DeviceReset, None);
        }
        scene.a.execute(&[scene.x]).await;
    });
}
