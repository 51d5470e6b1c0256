//! A host that stays within its command window and its first burst is never refused for lack of memory.

use lusd_block::memory::{Charge, ConnectionMemory};

use crate::clock;
use crate::gateway::{Gateway, HOST, TARGET, limits, limits_with, until};
use crate::initiator::{Command, Initiator, pattern};

const KIB: usize = 1024;

/// Returns a new session and its first burst.
fn log_in(gateway: &Gateway, number: usize, keys: &str) -> (Initiator, usize) {
    let mut host = gateway.connect();
    let keys = format!("{keys}FirstBurstLength=262144\0");
    let answer = host.login(&format!("{HOST}{number}"), TARGET, &keys).unwrap();
    let burst = answer.iter().find_map(|pair| pair.strip_prefix("FirstBurstLength=")).unwrap();
    host.run(&Command::test_unit_ready());
    (host, burst.parse().unwrap())
}

/// Takes all the buffers of a Ceph pool, as the hung I/O of other hosts does.
fn exhaust(gateway: &Gateway, pool: i64) -> Vec<Charge> {
    let share =
        ConnectionMemory::new(gateway.service.tasks.memory.clone(), usize::MAX).of(Some(pool)).clone();
    let mut held = Vec::from_iter(std::iter::from_fn(|| {
        let mut charge = share.try_charge(64 * KIB)?;
        charge.set_aside();
        Some(charge)
    }));
    held.extend(share.try_reserve(0));
    held
}

/// The window and the memory are a sixteenth of their defaults.
#[test]
fn full_windows_of_212_sessions_wait_without_a_refusal_and_keep_their_data() {
    let limits = limits_with(|iscsi| iscsi.command_window = 8).with(|limits| limits.buffers.total = 64 << 20);
    let (gateway, unit) = Gateway::with_ram(limits, 1);
    unit.set_data_pool(Some(1));
    let held = exhaust(&gateway, 1);
    let mut hosts = Vec::from_iter((0..212).map(|number| log_in(&gateway, number, "")));
    let mut lba = 0;
    let mut writes = Vec::new();
    for (number, (host, burst)) in hosts.iter_mut().enumerate() {
        for _ in 0..8 {
            let tag = host.submit(&Command::write(lba, &vec![number as u8 + 1; *burst]).all_immediate());
            writes.push((number, tag, lba));
            lba += (*burst / 512) as u32;
        }
        host.ping();
    }
    assert!((60 << 20..=64 << 20).contains(&gateway.service.tasks.memory.used()));
    drop(held);
    for (number, tag, lba) in writes {
        let host = &mut hosts[number].0;
        host.answer(tag).good();
        assert_eq!(host.run(&Command::read(lba, 1)).good().data, [number as u8 + 1; 512]);
    }
}

#[test]
fn credit_returns_at_the_end_of_a_session_although_its_orphans_remain() {
    let (gateway, hanging) = Gateway::with_hanging(limits(), 1);
    let _sends_nothing_unsolicited = log_in(&gateway, 9, "InitialR2T=Yes\0ImmediateData=No\0");
    let mut hosts = Vec::from_iter((0..5).map(|number| log_in(&gateway, number, "")));
    assert_eq!(Vec::from_iter(hosts.iter().map(|(_, burst)| burst / KIB)), [256, 256, 256, 256, 64]);
    hanging.begin_everywhere();
    for (lba, (host, _)) in (0..).zip(&mut hosts) {
        host.submit(&Command::write(lba * 8, &pattern(1, 4096)).all_immediate());
    }
    hanging.wait_hung(5);
    drop(hosts);
    until("the sessions have ended", || gateway.service.tasks.sessions.connections() == 1);
    assert_eq!(log_in(&gateway, 0, "").1, 256 * KIB);
    hanging.end();
}

/// VirtualBox repeats its pending writes at their old size after it has logged in again.
#[test]
fn write_that_is_repeated_with_the_first_burst_of_an_earlier_session_succeeds() {
    let (gateway, _) = Gateway::with_ram(limits().with(|limits| limits.buffers.total = 8 << 20), 1);
    let (mut host, burst) = log_in(&gateway, 0, "");
    assert_eq!(burst, 16 * KIB);
    for len in [32 * KIB, 256 * KIB] {
        host.run(&Command::write(0, &pattern(len as u32, len)).all_immediate()).good();
        assert!(host.run(&Command::read(0, (len / 512) as u16)).good().data == pattern(len as u32, len));
    }
}

#[test]
fn every_session_gets_the_configured_first_burst_if_no_memory_is_reserved() {
    let (gateway, _) = Gateway::with_ram(limits().with(|limits| limits.buffers.reserves_credit = false), 1);
    let hosts = Vec::from_iter((0..8).map(|number| log_in(&gateway, number, "")));
    assert!(hosts.iter().all(|(_, burst)| *burst == 256 * KIB));
}

#[test]
fn disk_that_gets_no_buffer_in_a_hung_pool_may_fill_a_shared_window() {
    let (gateway, starved) = Gateway::with_ram(limits(), 1);
    let healthy = gateway.ram();
    starved.set_data_pool(Some(1));
    healthy.set_data_pool(Some(2));
    gateway.publish_luns(&[(0, &starved), (1, &healthy)]);
    let mut host = gateway.session();
    host.run(&Command::read(0, 8).on(1)).good();
    let held = exhaust(&gateway, 1);
    let paused = clock::pause();
    let reads = Vec::from_iter((0..127).map(|_| host.submit(&Command::read(0, 256))));
    host.ping();
    drop(paused);
    host.run(&Command::read(0, 256).on(1)).good();
    drop(held);
    reads.iter().for_each(|tag| drop(host.answer(*tag).good()));
}
