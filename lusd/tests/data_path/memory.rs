//! Data buffer memory is bounded, is always freed, and never causes a deadlock.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lusd::data_path::Limits;
use lusd_block::lu::Unit;
use lusd_block::stale::limits::STALL_BOUND;

use crate::clock;
use crate::gateway::{Gateway, HOST, limits, limits_with, until};
use crate::initiator::{Command, Disconnect, Initiator, pattern};

const KIB: usize = 1024;
const BUSY: u8 = 0x08;
const TASK_SET_FULL: u8 = 0x28;

/// Limits without memory for credit, as for the sessions beyond those that it can honour.
fn memory_limits(data_memory: usize, connection_memory: usize) -> Limits {
    limits().with(|limits| {
        limits.buffers.total = data_memory;
        limits.buffers.reserves_credit = false;
        limits.buffers.connection = connection_memory;
    })
}

/// Writes and reads back `count` chunks of `len` bytes from `lba`, at queue depth `depth`. Like a real host, it retries after TASK SET FULL
/// when another command completes.
fn write_and_verify(host: &mut Initiator, lba: u32, count: u32, len: usize, depth: usize) {
    let blocks = (len / 512) as u32;
    for writes in [true, false] {
        let mut todo: Vec<u32> = (0..count).collect();
        let mut tags = HashMap::new();
        let mut depth = depth;
        while !todo.is_empty() || !tags.is_empty() {
            while tags.len() < depth
                && let Some(i) = todo.pop()
            {
                let at = lba + i * blocks;
                let command = if writes {
                    Command::write(at, &pattern(at, len)).immediate([0, 512, 4096.min(len)][i as usize % 3])
                } else {
                    Command::read(at, blocks as u16)
                };
                tags.insert(host.submit(&command), i);
            }
            let (tag, answer) = host.any_answer();
            let i = tags.remove(&tag).expect("a known task tag");
            if answer.status == TASK_SET_FULL {
                assert!(!tags.is_empty(), "TASK SET FULL without another command in flight");
                todo.push(i);
                depth = tags.len();
                continue;
            }
            let data = answer.good().data;
            assert!(writes || data == pattern(lba + i * blocks, len), "piece {i}");
        }
    }
}

/// VERIFY with BYTCHK 11b transfers one block, but reads many to compare with it.
#[test]
fn verify_waits_while_buffer_memory_is_full_and_succeeds_when_some_is_freed() {
    compares_when_there_is_memory(|_| {});
}

/// Buffer memory is accounted per RADOS pool. If RADOS is slow, the daemon may learn an LU's pool only when a command
/// is already waiting for memory.
#[test]
fn verify_waiting_for_memory_succeeds_if_the_daemon_learns_the_lus_rados_pool_meanwhile() {
    compares_when_there_is_memory(|unit| unit.set_data_pool(Some(7)));
}

fn compares_when_there_is_memory(meanwhile: impl FnOnce(&Unit)) {
    let (gateway, unit) = Gateway::with_ram(memory_limits(128 * KIB, 128 * KIB), 1);
    let mut hosts = [(); 3].map(|()| gateway.session());
    let r2ts: Vec<_> = [100 * KIB, 512]
        .into_iter()
        .zip(&mut hosts)
        .map(|(len, host)| {
            host.answers_r2t = false;
            host.submit(&Command::write(1024, &pattern(1, len)));
            host.assert_stays_quiet();
            host.r2ts.pop().expect("an R2T")
        })
        .collect();
    let [large, small, verifies] = &mut hosts;
    // The two pending writes hold almost all of the buffer pool and its reserve, so this VERIFY must wait for memory.
    let verify = Command { data: vec![0; 512], ..Command::new(&[0x2f, 0x06, 0, 0, 0, 0, 0, 0, 128]) };
    let tag = verifies.submit(&verify.all_immediate());
    verifies.assert_stays_quiet();
    meanwhile(&unit);
    small.answer_r2t(&r2ts[1]);
    small.answer(r2ts[1].tag()).good();
    large.answer_r2t(&r2ts[0]);
    large.answer(r2ts[0].tag()).good();
    verifies.answer(tag).good();
    gateway.wait_memory_freed();
}

#[test]
fn total_buffer_memory_of_all_sessions_stays_within_the_limit_plus_one_commands_buffer() {
    const LIMIT: usize = 320 * KIB;
    const LEN: usize = 64 * KIB;
    let (gateway, _) = Gateway::with_ram(memory_limits(LIMIT, 192 * KIB), 2);
    let done = AtomicBool::new(false);
    let memory = &gateway.service.tasks.memory;
    let mut hosts: Vec<_> =
        (0..6).map(|_| gateway.session_of(HOST, "MaxRecvDataSegmentLength=65536\0")).collect();
    std::thread::scope(|scope| {
        // This thread never blocks, so it would stop the virtual clock if it shared it.
        let sampler = scope.spawn(|| {
            let mut most = 0;
            while !done.load(SeqCst) {
                most = most.max(memory.used());
                std::thread::yield_now();
            }
            most
        });
        let workers: Vec<_> = hosts
            .iter_mut()
            .enumerate()
            .map(|(i, host)| {
                clock::spawn_scoped(scope, move || write_and_verify(host, i as u32 * 16_384, 48, LEN, 16))
            })
            .collect();
        let results: Vec<_> = workers.into_iter().map(|worker| worker.join()).collect();
        done.store(true, SeqCst);
        let most = sampler.join().unwrap();
        assert!(results.iter().all(Result::is_ok));
        // Usage may exceed the limit by one command's buffer, because the buffer pool has a reserve for one command.
        assert!(most <= LIMIT + LEN, "{most} bytes were used");
    });
    gateway.wait_memory_freed();
}

/// A write's data can arrive behind later commands that wait for memory. The target must keep reading the socket, or
/// that write would never complete and free its buffer.
#[test]
fn target_keeps_reading_data_out_for_earlier_writes_while_later_commands_wait_for_memory() {
    let (gateway, _) = Gateway::with_ram(memory_limits(256 * KIB, 128 * KIB), 1);
    let mut host = gateway.session();
    host.answers_r2t = false;
    let writes: Vec<_> =
        (0..6).map(|i| host.submit(&Command::write(i * 128, &pattern(i, 64 * KIB)))).collect();
    let read = host.submit(&Command::read(0, 128));
    // The reply proves that the target has parsed all commands and is still reading.
    host.ping();
    assert!(!host.r2ts.is_empty() && host.r2ts.len() < writes.len(), "{:?}", host.r2ts);
    for r2t in std::mem::take(&mut host.r2ts) {
        host.answer_r2t(&r2t);
    }
    host.answers_r2t = true;
    for tag in writes {
        host.answer(tag).good();
    }
    host.answer(read).good();
    for i in 0..6 {
        assert!(host.run(&Command::read(i * 128, 128)).good().data == pattern(i, 64 * KIB));
    }
    gateway.wait_memory_freed();
}

/// Two writes get the connection's memory, and the third waits. The daemon has none for further unsolicited data.
#[test]
fn write_with_unsolicited_data_gets_task_set_full_if_no_buffer_memory_is_free() {
    let (gateway, unit) = Gateway::with_ram(memory_limits(256 * KIB, 128 * KIB), 1);
    gateway.publish_luns(&[(0, &unit), (1, &gateway.ram())]);
    let mut host = gateway.session_of(HOST, "InitialR2T=No\0FirstBurstLength=65536\0");
    host.clear_attentions(1);
    let write = |i: u32| Command {
        immediate: 512,
        unsolicited: 64 * KIB - 512,
        ..Command::write(i * 128, &pattern(i, 64 * KIB))
    };
    let tags: Vec<_> = (0..3).map(|i| host.submit_without_unsolicited(&write(i))).collect();
    for i in 3..5 {
        let refused = host.submit(&write(i));
        assert_eq!(host.answer(refused).status, TASK_SET_FULL);
    }
    assert_eq!(host.run(&write(0).on(1)).status, BUSY, "the disk has no other command");
    for (i, tag) in tags.into_iter().enumerate() {
        host.send_unsolicited(tag, &write(i as u32));
        host.answer(tag).good();
    }
    host.run(&write(3)).good();
    for i in 0..4 {
        assert!(host.run(&Command::read(i * 128, 128)).good().data == pattern(i, 64 * KIB));
    }
    assert!(
        host.run(&Command::read(4 * 128, 128)).good().data == vec![0; 64 * KIB],
        "the refused write has no effect"
    );
    gateway.wait_memory_freed();
}

#[test]
fn session_that_never_sends_its_write_data_does_not_block_io_of_other_sessions() {
    let (gateway, _) = Gateway::with_ram(memory_limits(256 * KIB, 128 * KIB), 2);
    let mut idle = gateway.session();
    idle.answers_r2t = false;
    idle.submit(&Command::write(0, &pattern(0, 128 * KIB)));
    until("the write has its buffer", || gateway.service.tasks.memory.used() == 128 * KIB);
    let mut host = gateway.session();
    write_and_verify(&mut host, 1024, 40, 32 * KIB, 8);
    drop(idle);
    gateway.wait_memory_freed();
}

#[test]
fn writes_waiting_for_buffer_memory_complete_after_another_session_frees_it() {
    let (gateway, _) = Gateway::with_ram(memory_limits(128 * KIB, 128 * KIB), 2);
    let mut first = gateway.session();
    first.answers_r2t = false;
    let held = first.submit(&Command::write(0, &pattern(0, 128 * KIB)));
    first.assert_stays_quiet();
    let r2t = first.r2ts.pop().expect("an R2T");
    let mut waiting: Vec<_> = (0..3)
        .map(|i| {
            let mut host = gateway.session();
            let tag = host.submit(&Command::write(1024 + i * 256, &pattern(i, 128 * KIB)).immediate(512));
            (host, tag)
        })
        .collect();
    first.answer_r2t(&r2t);
    first.answer(held).good();
    // The R2Ts can come in any order, so each host needs its own thread.
    std::thread::scope(|scope| {
        for (host, tag) in &mut waiting {
            clock::spawn_scoped(scope, || host.answer(*tag).good());
        }
    });
    // A host that disconnects while it waits for memory blocks nothing and leaks nothing.
    let held = first.submit(&Command::write(0, &pattern(0, 128 * KIB)));
    first.assert_stays_quiet();
    let r2t = first.r2ts.pop().expect("an R2T");
    let (mut gone, _) = waiting.pop().unwrap();
    gone.submit(&Command::read(0, 8));
    drop(gone);
    first.answer_r2t(&r2t);
    first.answer(held).good();
    gateway.wait_memory_freed();
}

#[test]
fn target_closes_the_connection_if_the_host_does_not_answer_an_r2t_in_time() {
    let limits = limits_with(|iscsi| iscsi.data_out_timeout = Duration::from_millis(100));
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let mut host = gateway.session();
    host.answers_r2t = false;
    host.submit(&Command::write(0, &pattern(0, 4096)));
    assert!(matches!(host.receive(), Ok(pdu) if pdu.opcode() == crate::initiator::op::R2T));
    let message = host.expect_pdu(crate::initiator::op::ASYNC_MESSAGE);
    assert_eq!(
        message.header[36..44],
        [2, 0, 0, 0, 0, 2, 0, 0],
        "connection dropped, with a Time2Wait of 2 s"
    );
    assert_eq!(host.end(), Disconnect::Closed);
    gateway.wait_memory_freed();
}

#[test]
fn send_timeout_resets_the_connection_and_frees_its_memory() {
    let limits = limits().with(|limits| limits.iscsi.send_timeout = Duration::from_millis(100));
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let mut host = gateway.session_of(HOST, "MaxRecvDataSegmentLength=262144\0");
    host.shrink_receive_buffer();
    for i in 0..4 {
        host.submit(&Command::read(i * 16_384, 16_384));
    }
    until("the connection is closed", || gateway.service.tasks.sessions.connections() == 0);
    gateway.wait_memory_freed();
    let gone = loop {
        if let Err(gone) = host.discard_input() {
            break gone;
        }
    };
    assert_eq!(gone, Disconnect::Reset);
    gateway.session().run(&Command::test_unit_ready()).good();
}

/// Writes to a hung RADOS pool take all the memory that they can. Disks in another pool are not affected, even in the same session.
#[test]
fn hung_writes_to_one_rados_pool_leave_buffer_memory_for_disks_in_another_pool() {
    const LEN: usize = 64 * KIB;
    let limits = Limits { stall_bound: STALL_BOUND, ..memory_limits(2048 * KIB, 512 * KIB) };
    let (gateway, hanging) = Gateway::with_hanging(limits, 2);
    let healthy = gateway.ram();
    hanging.unit.set_data_pool(Some(1));
    healthy.set_data_pool(Some(2));
    gateway.publish_luns(&[(0, &hanging.unit), (1, &healthy)]);
    let keys = "InitialR2T=No\0FirstBurstLength=65536\0";
    let mut hosts: Vec<_> = (0..8).map(|_| gateway.session_of(HOST, keys)).collect();
    hanging.begin_everywhere();
    let mut hung = Vec::new();
    for (i, host) in hosts.iter_mut().enumerate() {
        host.run(&Command::read(0, 8).on(1)).good();
        for n in 0..16 {
            let at = (i as u32 * 16 + n) * 128;
            hung.push((i, host.submit(&Command::write(at, &pattern(at, LEN)).all_immediate())));
        }
    }
    let begun = clock::now();
    for (i, host) in hosts.iter_mut().enumerate() {
        for n in 0..16 {
            let at = (i as u32 * 16 + n) * 8;
            host.run(&Command::write(at, &pattern(at, 4096)).on(1).all_immediate()).good();
            assert!(host.run(&Command::read(at, 8).on(1)).good().data == pattern(at, 4096));
        }
    }
    assert!(clock::since(begun) < STALL_BOUND, "I/O to the healthy pool was delayed");
    until("the LU is marked unresponsive", || hanging.unit.slow_ops.is_unresponsive());
    assert!(!healthy.slow_ops.is_unresponsive());
    for host in &mut hosts {
        // Another write to the hung RADOS pool is refused, and does not delay the following read from the healthy pool.
        let more = host.submit(&Command::write(0, &pattern(0, LEN)).all_immediate());
        host.run(&Command::read(0, 8).on(1)).good();
        assert!([BUSY, TASK_SET_FULL].contains(&host.answer(more).status));
    }
    hanging.end();
    let mut done = 0;
    for (i, tag) in hung {
        let answer = hosts[i].answer(tag);
        assert!([0, BUSY, TASK_SET_FULL].contains(&answer.status));
        done += usize::from(answer.status == 0);
    }
    assert!(done * LEN >= 1024 * KIB, "only {done} writes got a buffer");
    gateway.wait_memory_freed();
    until("the LU is responsive again", || !hanging.unit.slow_ops.is_unresponsive());
    hosts[0].run(&Command::write(0, &pattern(0, LEN)).all_immediate()).good();
}

/// The connection has memory for 16 of the writes, and the pool's reserve for one more.
#[test]
fn refused_session_has_a_small_window_until_its_disk_makes_progress() {
    let (gateway, hanging) = Gateway::with_hanging(memory_limits(8192 * KIB, 512 * KIB), 1);
    let mut host = gateway.session();
    hanging.begin_everywhere();
    let max_cmd_sn = host.max_cmd_sn();
    let write = |i: u32| Command::write(i * 128, &pattern(i, 64 * KIB)).all_immediate();
    let tags = Vec::from_iter((0..24).map(|i| host.submit(&write(i))));
    assert_eq!(host.answer(tags[23]).status, TASK_SET_FULL);
    crate::waiting::stay(&mut host, 3);
    assert_eq!(host.max_cmd_sn(), max_cmd_sn, "a refusal has made room for its retry");
    hanging.end();
    tags[..16].iter().for_each(|tag| drop(host.answer(*tag).good()));
    crate::waiting::stay(&mut host, 6);
    assert_eq!(host.max_cmd_sn(), host.cmd_sn + 127);
}
