//! Linux gives up a controller, and repeats its writes on another path at once. The old writes must never overwrite
//! newer data.

use std::net::Shutdown;
use std::time::Duration;

use lus_load::nvme::connection::Parameters;
use lus_load::nvme::request::{Request, op};

use super::host::{
    ANA_LOG, Host, NON_OPTIMIZED, OPTIMIZED, compare_and_write, deallocate, read_until_closed, write,
};
use super::{FORWARDER, Fabric, HOST, OWNER, parameters};
use crate::clock;

const OLD: [u8; 512] = [1; 512];
const NEW: [u8; 512] = [2; 512];

/// Runs `test` with an old and a new path of one host, for each combination of owner and forwarders, and with TLS.
fn with_two_paths(test: impl Fn(&mut Fabric, Host, Host)) {
    let plain =
        [(OWNER, OWNER), (OWNER, FORWARDER), (FORWARDER, OWNER), (FORWARDER, 2)].map(|paths| (paths, false));
    for ((old, new), tls) in plain.into_iter().chain([((OWNER, FORWARDER), true)]) {
        eprintln!("old path at daemon {old}, new path at daemon {new}, TLS {tls}");
        let mut fabric = Fabric::start();
        if tls {
            fabric.require_tls();
        }
        let (old, new) = (fabric.host(old), fabric.host(new));
        test(&mut fabric, old, new);
    }
}

/// The host writes on `old`, gives that path up, and writes newer data on `new`.
fn fail_over(old: &mut Host, new: &mut Host) {
    old.good(write(0, &OLD));
    old.answers_events = false;
    new.good(write(0, &NEW));
}

#[test]
fn no_command_of_an_abandoned_controller_modifies_the_disk() {
    with_two_paths(|_, mut old, mut new| {
        fail_over(&mut old, &mut new);
        let requests = [
            write(0, &OLD),
            write(0, &OLD.repeat(1024)),
            Request::blocks(op::WRITE_ZEROES, 1, 0, 8),
            deallocate(0, 8192),
        ];
        let ids = requests.map(|request| old.submit(request));
        let fused = compare_and_write(0, &NEW, &OLD).map(|request| old.submit(request));
        for id in ids {
            old.assert_path_error(id);
        }
        assert_ne!(old.wait(fused[1]).status, 0);
        new.assert_reads(0, &NEW);
    });
}

#[test]
fn write_on_a_new_path_waits_for_the_old_paths_write_in_the_back_end() {
    with_two_paths(|fabric, mut old, mut new| {
        fabric.hang_write(&mut old);
        fabric.assert_waits_for_hung_write(&mut new);
    });
}

#[test]
fn first_write_to_a_namespace_needs_a_new_ping() {
    with_two_paths(|_, mut old, mut new| {
        old.good(write(0, &OLD).dword(1, 2));
        old.answers_events = false;
        new.good(write(0, &NEW));
        let id = old.submit(write(0, &OLD));
        old.assert_path_error(id);
        new.assert_reads(0, &NEW);
    });
}

#[test]
fn writer_role_survives_the_clean_up_that_further_roles_cause() {
    let fabric = Fabric::start();
    let (mut old, mut new, mut other) = (fabric.host(OWNER), fabric.host(OWNER), fabric.other_host(OWNER));
    for nsid in [1, 2] {
        old.good(write(0, &OLD).dword(1, nsid));
        other.good(write(8, &OLD).dword(1, nsid));
    }
    fail_over(&mut old, &mut new);
    let id = old.submit(write(0, &OLD));
    old.assert_path_error(id);
    new.assert_reads(0, &NEW);
}

#[test]
fn answer_to_a_ping_is_void_once_another_path_has_written() {
    with_two_paths(|_, mut old, mut new| {
        fail_over(&mut old, &mut new);
        let id = old.submit(write(0, &OLD));
        old.serve_until("the ping arrives", |old| !old.controller.admin.queue.responses.is_empty());
        new.good(write(0, &NEW));
        old.controller.answer_event().unwrap().unwrap();
        old.assert_path_error(id);
        new.assert_reads(0, &NEW);
    });
}

#[test]
fn write_delayed_between_the_daemons_is_refused_after_a_failover() {
    let fabric = Fabric::start();
    let (mut old, mut new) = (fabric.host(FORWARDER), fabric.host(OWNER));
    old.good(write(0, &OLD));
    fabric.cluster.delay_forwarding(FORWARDER, true);
    let id = old.submit(write(0, &OLD));
    old.serve_for(5 * clock::STEP);
    old.answers_events = false;
    new.good(write(0, &NEW));
    fabric.cluster.delay_forwarding(FORWARDER, false);
    old.assert_path_error(id);
    new.assert_reads(0, &NEW);
}

#[test]
fn writer_is_forgotten_when_the_disk_moves_away_and_back() {
    with_two_paths(|fabric, mut old, mut new| {
        old.good(write(0, &OLD));
        old.answers_events = false;
        fabric.move_to(2);
        new.good(write(0, &NEW));
        fabric.move_to(OWNER);
        let id = old.submit(write(0, &OLD));
        old.assert_path_error(id);
        new.assert_reads(0, &NEW);
    });
}

#[test]
fn abandoned_controller_displaces_the_writer_only_once() {
    with_two_paths(|fabric, mut old, mut new| {
        fail_over(&mut old, &mut new);
        let writers = &fabric.cluster.gateways[OWNER].service.tasks.writers;
        let before = writers.vacancies();
        // The writes span more than the stall bound, after which the controller tries to become the writer again.
        for _ in 0..20 {
            old.submit(write(0, &OLD));
            clock::coarsely(|| clock::pass(Duration::from_millis(200)));
            new.good(write(8, &NEW));
        }
        assert_eq!(writers.vacancies() - before, 1);
        new.assert_reads(0, &NEW);
    });
}

#[test]
fn host_can_alternate_between_live_paths_without_a_pause() {
    with_two_paths(|_, first, second| {
        let (mut paths, begun) = ([first, second], clock::now());
        for round in 0..20 {
            paths[round % 2].good(write(0, &[round as u8; 512]));
            paths[1 - round % 2].assert_reads(0, &[round as u8; 512]);
        }
        assert!(clock::since(begun) < Duration::from_secs(1), "{:?}", clock::since(begun));
    });
}

#[test]
fn concurrent_writes_on_two_live_paths_all_succeed() {
    with_two_paths(|_, first, second| {
        let writers = [(first, 0), (second, 8)].map(|(mut path, start)| {
            clock::spawn(move || {
                for round in 0..20 {
                    for id in [0, 1, 2, 3].map(|block| path.submit(write(start + block, &[round; 512]))) {
                        assert_eq!(path.wait(id).status, 0);
                    }
                }
                path.assert_reads(start, &[19; 2048]);
            })
        });
        for writer in writers {
            writer.join().unwrap();
        }
    });
}

#[test]
fn write_of_a_host_that_was_cut_off_does_not_overwrite_another_hosts_data() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let (mut first, mut second) = (fabric.host(daemon), fabric.other_host(OWNER));
        first.good(write(0, &OLD));
        first.answers_events = false;
        clock::coarsely(|| clock::pass(Duration::from_secs(6)));
        second.good(write(0, &NEW));
        // A Keep Alive may have been delayed like the write, so it proves nothing.
        first.controller.keep_alive().unwrap();
        let id = first.submit(write(0, &OLD));
        first.assert_path_error(id);
        second.assert_reads(0, &NEW);
        first.answers_events = true;
        first.good(write(8, &NEW));
    }
}

#[test]
fn controller_ends_when_keep_alives_stop() {
    let (fabric, kato) = (Fabric::start(), Duration::from_secs(2));
    let mut host = Host::connect(&fabric, OWNER, Parameters { kato, ..parameters(HOST) });
    clock::coarsely(|| {
        for _ in 0..4 {
            // A short timeout counts as 5 s.
            clock::pass(kato * 2);
            host.controller.keep_alive().unwrap();
        }
        let begun = clock::now();
        read_until_closed(&host.io.stream);
        assert!((kato * 2..kato * 4).contains(&clock::since(begun)));
    });
}

#[test]
fn loss_of_one_busy_queue_ends_the_controller_and_locks_the_blocks_of_its_writes() {
    for daemon in [OWNER, FORWARDER] {
        let fabric = Fabric::start();
        let (mut first, mut second) = (fabric.host(daemon), fabric.other_host(OWNER));
        let mut other_queue = first.controller.connect_queue(fabric.socket(daemon), 2, 8).unwrap();
        fabric.hang_write(&mut first);
        other_queue.queue.submit(write(8, &OLD.repeat(1024)));
        other_queue.flush().unwrap();
        other_queue.stream.shutdown(Shutdown::Write).unwrap();
        assert!(read_until_closed(&first.io.stream).is_empty());
        fabric.assert_waits_for_hung_write(&mut second);
        assert!(first.controller.keep_alive().is_err());
    }
}

#[test]
fn only_a_hosts_oldest_controller_at_the_owner_is_optimized() {
    let fabric = Fabric::start();
    let (mut oldest, mut second) = (fabric.host(OWNER), fabric.host(OWNER));
    assert_eq!((oldest.ana_state(), second.ana_state()), (OPTIMIZED, NON_OPTIMIZED));
    assert_eq!(fabric.other_host(OWNER).ana_state(), OPTIMIZED);
    drop(oldest);
    second.wait_for_event(ANA_LOG);
    assert_eq!(second.ana_state(), OPTIMIZED);
}
