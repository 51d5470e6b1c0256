//! I/O commands and Abort, at the owner and through a forwarder.

use lus_load::nvme::connection::Parameters;
use lus_load::nvme::request::{Request, op};
use lus_load::wire::Digests;

use super::host::{Host, compare_and_write, deallocate, read, status, with_data, write};
use super::{FORWARDER, Fabric, HOST, OWNER, parameters};
use crate::clock;
use crate::gateway::lun;
use crate::initiator::pattern;

fn on_each_path(test: impl Fn(&Fabric, Host)) {
    for daemon in [OWNER, FORWARDER] {
        eprintln!("path at daemon {daemon}");
        let fabric = Fabric::start();
        test(&fabric, fabric.host(daemon));
    }
}

fn run_fused(host: &mut Host, pair: [Request; 2]) -> [u16; 2] {
    pair.map(|request| host.submit(request)).map(|id| host.wait(id).status)
}

/// Aborts a command of queue 1, and returns whether the controller reports it as aborted.
fn abort(host: &mut Host, id: u16) -> bool {
    host.admin(Request::new(op::ABORT, 0).dword(10, u32::from(id) << 16 | 1)).result & 1 == 0
}

#[test]
fn data_of_every_size_is_stored_with_every_combination_of_digests() {
    let fabric = Fabric::start();
    for case in 0..8 {
        let digests = Digests { header: case & 1 != 0, data: case & 2 != 0 };
        let mut host = Host::connect(&fabric, case / 4, Parameters { digests, ..parameters(HOST) });
        let in_capsule = host.io.queue.in_capsule_len;
        for len in [512, in_capsule, in_capsule + 512, 1 << 20] {
            let data = pattern((case + len) as u32, len);
            host.good(write(3, &data));
            host.assert_reads(3, &data);
        }
    }
}

#[test]
fn full_queue_of_writes_completes() {
    on_each_path(|_, mut host| {
        let data = |index: u64| vec![index as u8; if index.is_multiple_of(3) { 256 << 10 } else { 4096 }];
        let ids: Vec<_> = (0..127).map(|index| host.submit(write(index * 512, &data(index)))).collect();
        for id in ids {
            assert_eq!(host.wait(id).status, 0);
        }
        for index in 0..127 {
            host.assert_reads(index * 512, &data(index));
        }
    });
}

#[test]
fn write_zeroes_and_deallocate_clear_exactly_their_blocks() {
    on_each_path(|_, mut host| {
        let mut data = vec![7; 32 * 512];
        host.good(write(0, &data));
        host.good(Request::blocks(op::WRITE_ZEROES, 1, 1, 2));
        host.good(deallocate(8, 8));
        // Without the Deallocate attribute, the ranges are only hints.
        host.good(deallocate(16, 8).dword(11, 0));
        host.good(Request::new(op::FLUSH, 1));
        data[512..3 * 512].fill(0);
        data[8 * 512..16 * 512].fill(0);
        host.assert_reads(0, &data);
    });
}

#[test]
fn invalid_command_fails_without_retry_and_leaves_the_queue_usable() {
    on_each_path(|fabric, mut host| {
        fabric.publish(|target| target.read_only = [(String::new(), [lun(2)].into())].into());
        for (request, expected) in [
            (read((64 << 11) - 1, 2), status::LBA_OUT_OF_RANGE),
            (write(u64::MAX, &[1; 1024]), status::LBA_OUT_OF_RANGE),
            (write(0, &[1; 512]).dword(1, 0), status::INVALID_NAMESPACE),
            (write(0, &[1; 512]).dword(1, 0x1_0001), status::INVALID_NAMESPACE),
            (write(0, &[1; 512]).dword(1, 2), status::WRITE_PROTECTED),
            (with_data(0x7d, 0, &[1; 512]), status::INVALID_OPCODE),
        ] {
            let response = host.run(request);
            assert_eq!((response.status, response.do_not_retry), (expected, true));
        }
        for wrong_length in [write(0, &[1; 512]).dword(12, 1), read(0, 65536)] {
            assert!(host.run(wrong_length).do_not_retry);
        }
        host.assert_reads(0, &[0; 1024]);
    });
}

#[test]
fn fused_write_happens_only_if_the_compare_matches() {
    on_each_path(|_, mut host| {
        // The data travels in the capsules, then after R2Ts.
        for (lba, in_capsule_len) in [(0, 512), (1, 0)] {
            host.io.queue.in_capsule_len = in_capsule_len;
            assert_eq!(run_fused(&mut host, compare_and_write(lba, &[0; 512], &[1; 512])), [0, 0]);
            let statuses = run_fused(&mut host, compare_and_write(lba, &[0; 512], &[2; 512]));
            assert_eq!(statuses, [status::COMPARE_FAILURE, status::FAILED_FUSED]);
            host.good(with_data(op::COMPARE, lba, &[1; 512]));
            assert_eq!(host.run(with_data(op::COMPARE, lba, &[2; 512])).status, status::COMPARE_FAILURE);
        }
    });
}

#[test]
fn fused_write_across_two_objects_is_refused() {
    const INVALID_FIELD: u16 = 0x002;
    on_each_path(|_, mut host| {
        let statuses = run_fused(&mut host, compare_and_write(8191, &[0; 1024], &[1; 1024]));
        assert_eq!(statuses, [INVALID_FIELD, status::FAILED_FUSED]);
        host.assert_reads(8191, &[0; 1024]);
        assert_eq!(run_fused(&mut host, compare_and_write(8190, &[0; 1024], &[1; 1024])), [0, 0]);
    });
}

#[test]
fn incomplete_or_mismatched_fused_pair_writes_nothing() {
    let fabric = Fabric::start();
    let mut host = fabric.host(OWNER);
    let [first, second] = compare_and_write(0, &[0; 512], &[1; 512]);
    assert_eq!(host.run(second.clone()).status, status::MISSING_FUSED);
    assert_eq!(run_fused(&mut host, [first.clone(), read(0, 1)]), [status::MISSING_FUSED, 0]);
    for other_blocks in [second.clone().dword(10, 1), second.dword(1, 2)] {
        assert!(!run_fused(&mut host, [first.clone(), other_blocks]).contains(&0));
    }
    host.assert_reads(0, &[0; 1024]);
}

#[test]
fn two_hosts_that_count_with_fused_commands_lose_no_increment() {
    let fabric = Fabric::start();
    let counters = [fabric.host(OWNER), fabric.other_host(FORWARDER)].map(|mut host| {
        clock::spawn(move || {
            let mut increments = 0;
            while increments < 50 {
                let old = host.good(read(0, 1));
                match run_fused(&mut host, compare_and_write(0, &old, &[old[0] + 1; 512])) {
                    [0, 0] => increments += 1,
                    statuses => assert_eq!(statuses, [status::COMPARE_FAILURE, status::FAILED_FUSED]),
                }
            }
        })
    });
    for counter in counters {
        counter.join().unwrap();
    }
    fabric.host(OWNER).assert_reads(0, &[100; 512]);
}

#[test]
fn aborted_write_that_had_not_started_is_never_executed() {
    on_each_path(|fabric, mut host| {
        // Another path has written, so the write waits for the answer to a ping.
        let mut other_path = fabric.host(OWNER);
        other_path.good(write(16, &[3; 512]));
        host.answers_events = false;
        let id = host.submit(write(0, &[1; 512]));
        host.serve_until("the ping arrives", |host| !host.controller.admin.queue.responses.is_empty());
        assert!(abort(&mut host, id));
        assert_eq!(host.wait(id).status, status::ABORT_REQUESTED);
        assert!(!abort(&mut host, id), "the command has completed");
        host.answers_events = true;
        host.good(write(8, &[2; 512]));
        host.assert_reads(0, &[0; 512]);
    });
}

#[test]
fn aborted_write_in_the_back_end_cannot_overwrite_a_later_one() {
    on_each_path(|fabric, mut host| {
        let id = fabric.hang_write(&mut host);
        assert!(clock::coarsely(|| abort(&mut host, id)));
        assert_eq!(host.wait(id).status, status::ABORT_REQUESTED);
        fabric.assert_waits_for_hung_write(&mut host);
    });
}

#[test]
fn data_that_crosses_an_abort_is_discarded() {
    on_each_path(|_, mut host| {
        host.good(write(0, &[1; 512]));
        host.io.queue.in_capsule_len = 0;
        let id = host.submit(write(0, &[2; 512]));
        host.io.stream.peek(&mut [0]).expect("an R2T");
        let abort = Request::new(op::ABORT, 0).dword(10, u32::from(id) << 16 | 1);
        host.controller.admin.queue.submit(abort);
        host.controller.admin.flush().unwrap();
        clock::pass(5 * clock::STEP);
        assert_eq!(host.wait(id).status, status::ABORT_REQUESTED);
        host.assert_reads(0, &[1; 512]);
    });
}

#[test]
fn write_that_hangs_gets_a_path_error_before_linux_times_out() {
    let fabric = Fabric::start();
    let (mut host, begun) = (fabric.host(FORWARDER), clock::now());
    let id = fabric.hang_write(&mut host);
    host.assert_path_error(id);
    assert!(clock::since(begun).as_secs() < 30);
    fabric.assert_waits_for_hung_write(&mut host);
}
