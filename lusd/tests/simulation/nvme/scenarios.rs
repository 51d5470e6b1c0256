//! One scenario for each rule. In most of them, the host abandons X on path A, repeats it on path B, and then sends Y.

use std::rc::Rc;
use std::time::Duration;

use lusd_scsi::UnitAttention;
use tokio::time::timeout;

use super::command::{Command, Op, reservation, reserve};
use super::fabric::{Fabric, simulate};
use super::host::Path;
use super::{hold, sleep_ms};
use crate::data_path::network::Impairment;
use crate::sim::lock;

/// A write to an extent that X and Y do not touch.
const OTHER: Command = Command { op: Op::Write(1), disk: 0, extent: 9, number: 9 };
const X: Command = Command { extent: 0, number: 1, ..OTHER };
/// The daemons of the paths A and B. Daemon 0 is the owner.
const ANY: &[[usize; 2]] = &[[0, 0], [0, 1], [1, 0], [1, 1], [1, 2]];
const A_FORWARDS: &[[usize; 2]] = &[[1, 0], [1, 2]];

struct Scene {
    cluster: Rc<Fabric>,
    a: Rc<Path>,
    b: Rc<Path>,
    x: Command,
    y: Command,
}

impl Scene {
    /// Sends X on A, and gives it time to get as far as it can.
    async fn send_x(&self) {
        drop(self.a.send(0, self.x));
        sleep_ms(20).await;
    }

    async fn connect(&self, host: usize, daemon: usize) -> Rc<Path> {
        Path::connect(&self.cluster, host, daemon).await.unwrap()
    }

    /// Delays the traffic from daemon 1 to the owner.
    fn hold_forwarded(&self, ms: u64) {
        hold(&self.cluster.links(1, 0)[0], ms);
    }

    /// Makes the next operation on the disk slow.
    fn delay_disk(&self, ms: u64) {
        lock(&self.cluster.lus[0].disk).next_delay = Some(Duration::from_millis(ms));
    }

    async fn fail_over(&self) {
        self.a.give_up();
        self.b.execute(&[self.x, self.y]).await;
    }
}

/// Runs a scenario for each pair of daemons, with X as a write, a deallocation, a copy and a reservation change. A
/// starts as the writer.
fn check(daemons: &[[usize; 2]], scenario: impl AsyncFn(&Scene)) {
    for daemons in daemons {
        for ops in [
            [Op::Write(1); 2],
            [Op::WriteZeroes, Op::Write(1)],
            [Op::COPY, Op::Write(1)],
            [Op::ReplaceKey; 2],
        ] {
            let (x, y) = (Command { op: ops[0], ..X }, Command { op: ops[1], number: 2, ..X });
            eprintln!("paths to the daemons {daemons:?}, X = {x:?}");
            let disks = simulate(0, async |cluster: Rc<Fabric>| {
                let a = Path::connect(&cluster, 0, daemons[0]).await.unwrap();
                let b = Path::connect(&cluster, 0, daemons[1]).await.unwrap();
                a.execute(&[OTHER]).await;
                scenario(&Scene { cluster, a, b, x, y }).await;
            });
            let stale = disks.unwrap()[0].stale();
            assert!(stale.is_none(), "stale: {stale:?}");
        }
    }
}

#[test]
fn write_delayed_in_the_network_is_refused_after_another_controller_has_written() {
    check(ANY, async |scene| {
        hold(&scene.a.queues[0].to_target, 500);
        scene.send_x().await;
        scene.fail_over().await;
    });
}

#[test]
fn new_writer_waits_for_a_slow_write_of_the_previous_one() {
    check(ANY, async |scene| {
        scene.delay_disk(500);
        scene.send_x().await;
        scene.fail_over().await;
    });
}

#[test]
fn write_of_a_killed_forwarder_does_not_overtake_its_repetition() {
    for is_submitted in [false, true] {
        check(A_FORWARDS, async |scene| {
            if is_submitted {
                scene.delay_disk(500);
            } else {
                scene.hold_forwarded(500);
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
        hold(&scene.a.queues[0].to_target, 400);
        hold(&scene.a.admin.to_target, 500);
        // A move of the other disk is an event, and so a ping.
        scene.cluster.hand_over_in(1, 2, 0).await;
        scene.send_x().await;
        scene.fail_over().await;
    });
}

#[test]
fn late_answer_wins_neither_its_own_vacancy_nor_a_later_one() {
    for is_vacant_again in [false, true] {
        check(ANY, async |scene| {
            scene.b.execute(&[OTHER]).await;
            hold(&scene.a.admin.to_target, 500);
            scene.send_x().await;
            scene.fail_over().await;
            if is_vacant_again {
                let third = scene.connect(0, 0).await;
                hold(&third.admin.to_target, 1000);
                third.execute(&[OTHER]).await;
            }
        });
    }
}

#[test]
fn role_does_not_survive_a_move_of_the_lu_away_and_back() {
    check(ANY, async |scene| {
        hold(&scene.a.queues[0].to_target, 500);
        scene.send_x().await;
        scene.cluster.hand_over_in(0, 2, 0).await;
        scene.fail_over().await;
        scene.cluster.hand_over_in(0, 0, 0).await;
    });
}

#[test]
fn hundred_writes_of_an_abandoned_controller_interrupt_the_writer_once() {
    check(&[[0, 1], [1, 0]], async |scene| {
        scene.b.execute(&[scene.y]).await;
        scene.a.answers_pings.set(false);
        let before = scene.cluster.vacancies();
        for round in 0..100 {
            drop(scene.a.send(round % 2, scene.x));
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
        let begun = scene.cluster.sim.now();
        assert!(!scene.b.send(0, scene.x).await);
        // The owner refuses a reservation change of its own host after the stall bound.
        let earliest = if scene.x.op == Op::ReplaceKey { 3 } else { 24 };
        assert!((earliest..=24).contains(&(scene.cluster.sim.now() - begun).as_secs()));
    });
}

#[test]
fn slower_controller_gets_turns_while_another_keeps_writing() {
    check(A_FORWARDS, async |scene| {
        scene.b.execute(&[OTHER]).await;
        let (duration, delay) = (Duration::from_secs(60), Duration::from_millis(15));
        scene.cluster.links(1, 0)[0].impair(Impairment { duration, delay, ..Impairment::default() });
        let busy = async {
            loop {
                drop(scene.b.send(0, OTHER));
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
            hold(&scene.a.queues[0].to_target, hold_ms);
            scene.hold_forwarded(4500);
            scene.send_x().await;
            scene.a.give_up();
            sleep_ms(3500).await;
            scene.connect(1, 0).await.execute(&[scene.y]).await;
        });
    }
}

#[test]
fn steady_writes_do_not_wait_for_slow_pings() {
    check(ANY, async |scene| {
        for round in 0..30 {
            if round % 3 == 0 {
                hold(&scene.a.admin.to_target, 550);
            }
            // A copy checks its namespaces and reads before it writes.
            let limit = Duration::from_millis(if scene.x.op == Op::COPY { 90 } else { 30 });
            let result = timeout(limit, scene.a.send(0, scene.x)).await;
            assert_eq!(result, Ok(true));
            sleep_ms(200).await;
        }
    });
}

#[test]
fn ended_controller_starts_no_write_on_a_queue_that_is_still_open() {
    check(ANY, async |scene| {
        hold(&scene.a.queues[0].to_target, 500);
        scene.send_x().await;
        scene.a.admin.close();
        sleep_ms(2).await;
        scene.connect(1, 0).await.execute(&[scene.y]).await;
    });
}

#[test]
fn write_in_a_lost_peer_session_does_not_overtake_its_repetition_on_another_queue() {
    check(A_FORWARDS, async |scene| {
        scene.hold_forwarded(500);
        let first = scene.a.send(0, scene.x);
        sleep_ms(20).await;
        scene.cluster.daemons[1].forwarding.break_all(false);
        // The next session gets through at once.
        scene.hold_forwarded(0);
        assert!(first.await || scene.a.send(1, scene.x).await);
        assert!(scene.a.send(1, scene.y).await);
    });
}

#[test]
fn forwarding_controller_survives_the_owners_death_and_only_a_plain_write_is_resent() {
    for successor in [1, 2] {
        check(&[[1, 2]], async |scene| {
            scene.delay_disk(1000);
            let first = scene.a.send(0, scene.x);
            sleep_ms(20).await;
            scene.cluster.kill(0);
            sleep_ms(500).await;
            scene.cluster.declare_down(0, Some(successor)).await;
            // The steps of a copy are plain reads and writes.
            assert_eq!(first.await, [Op::Write(1), Op::COPY].contains(&scene.x.op));
            scene.a.execute(&[scene.x, scene.y]).await;
        });
    }
}

#[test]
fn write_that_another_host_preempts_and_aborts_gets_a_status() {
    check(ANY, async |scene| {
        let rival = scene.connect(1, 0).await;
        scene.b.execute(&[Command { op: Op::ReplaceKey, ..X }]).await;
        rival.execute(&[Command { op: Op::ReplaceKey, number: 2, ..X }]).await;
        scene.delay_disk(1000);
        let write = scene.a.send(0, OTHER);
        sleep_ms(100).await;
        let fields = reservation::PREEMPT_AND_ABORT | reservation::WRITE_EXCLUSIVE_REGISTRANTS_ONLY;
        rival.queues[0].submit(reserve(reservation::ACQUIRE, 1, fields, [2, 1]));
        assert_eq!(timeout(Duration::from_millis(500), write).await, Ok(false));
    });
}

#[test]
fn unit_attention_fails_no_command() {
    check(ANY, async |scene| {
        for daemon in &scene.cluster.daemons {
            daemon.units[0].scsi.reset(UnitAttention::DeviceReset, None);
        }
        scene.a.execute(&[scene.x]).await;
    });
}
