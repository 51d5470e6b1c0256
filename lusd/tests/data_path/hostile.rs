//! Hostile initiators can use only bounded resources, and other hosts are still served.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, TEST_TIMEOUT, limits, limits_with, until};
use crate::initiator::{Command, Disconnect, Initiator, Pdu, pattern};

/// Connects from the source address `peer`.
pub(crate) fn connect_from(peer: &str, to: SocketAddr) -> TcpStream {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    let from: SocketAddr = format!("{peer}:0").parse().unwrap();
    socket.bind(&from.into()).unwrap();
    socket.connect(&to.into()).unwrap();
    socket.into()
}

/// Opens 10,000 connections that never complete a login, and keeps them open.
#[test]
fn flood_of_half_open_logins_does_not_lock_out_other_hosts() {
    const FLOOD: usize = 10_000;
    const LOGINS: usize = 64;
    lusd::process::raise_open_files();
    let (gateway, _) = Gateway::with_ram(limits().with(|limits| limits.iscsi.logins = LOGINS), 2);
    let mut host = gateway.session();
    let mut flood = Vec::new();
    for i in 0..FLOOD {
        let stream = connect_from("127.0.0.2", gateway.address);
        if i % 2 == 0 {
            // Send only half of a login PDU's header, so that the target keeps waiting for the rest.
            use std::io::Write as _;
            let _ = (&stream).write_all(&[0x43; 24]);
        }
        flood.push(stream);
        if i % 1000 == 999 {
            // The existing session still works, and a new host can log in.
            host.run(&Command::test_unit_ready()).good();
            let mut other = gateway.session_of(OTHER_HOST, "");
            other.run(&Command::read(0, 8)).good();
            other.logout();
            let held = gateway.service.tasks.sessions.connections();
            assert!(
                held < LOGINS + 600,
                "{held} connections are more than the login limit and the pending evictions explain"
            );
        }
    }
    until("the excess connections are evicted", || {
        gateway.service.tasks.sessions.connections() <= LOGINS + 2
    });
    assert!(gateway.service.tasks.sessions.logins() <= LOGINS);
    drop(flood);
}

/// Discovery sessions are normally brief, so they count towards the limit on logins in progress. A host that keeps many
/// of them open therefore cannot lock out other hosts.
#[test]
fn oldest_discovery_sessions_are_reset_when_the_login_limit_is_exceeded() {
    const LOGINS: usize = 8;
    let (gateway, _) = Gateway::with_ram(limits().with(|limits| limits.iscsi.logins = LOGINS), 2);
    let mut host = gateway.session();
    let mut held: Vec<_> = (0..5 * LOGINS)
        .map(|_| {
            let mut discovery = gateway.connect();
            discovery.login(HOST, "", "").unwrap();
            discovery
        })
        .collect();
    until("the older sessions are evicted", || gateway.service.tasks.sessions.connections() <= LOGINS + 1);
    assert_eq!(held[0].end(), Disconnect::Reset);
    assert_eq!(held.last_mut().unwrap().send_targets("All").len(), 2);
    host.run(&Command::read(0, 8)).good();
    gateway.session_of(OTHER_HOST, "").run(&Command::read(0, 8)).good();
}

/// One source IP address can use only three quarters of the daemon's connection limit, however many initiator names and
/// ISIDs it uses.
#[test]
fn one_address_cannot_use_all_connection_slots() {
    const CONNECTIONS: usize = 16;
    let (gateway, _) = Gateway::with_ram(limits().with(|limits| limits.iscsi.connections = CONNECTIONS), 2);
    let mut greedy = Vec::new();
    loop {
        let mut initiator = Initiator::over(connect_from("127.0.0.2", gateway.address));
        initiator.send_login(&format!("InitiatorName={HOST}-{}\0TargetName={TARGET}\0", greedy.len()));
        if initiator.receive().is_err() {
            break;
        }
        greedy.push(initiator);
        assert!(greedy.len() < CONNECTIONS, "the peer was never refused");
    }
    assert_eq!(greedy.len(), CONNECTIONS / 4 * 3);
    let mut others: Vec<_> = (0..CONNECTIONS / 4).map(|_| gateway.session_of(OTHER_HOST, "")).collect();
    others.iter_mut().for_each(|other| drop(other.run(&Command::read(0, 8)).good()));
    // A logout frees a slot for a new connection.
    others.pop().unwrap().logout();
    until("the connection is closed", || gateway.service.tasks.sessions.connections() == CONNECTIONS - 1);
    gateway.session_of(OTHER_HOST, "").run(&Command::read(0, 8)).good();
}

/// Sending one byte at a time does not extend the login timeout.
#[test]
fn login_sent_one_byte_at_a_time_is_disconnected_at_the_login_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let (gateway, _) = Gateway::with_ram(limits_with(|iscsi| iscsi.login_timeout = TIMEOUT), 1);
    let begun = clock::now();
    let mut drip = gateway.connect();
    until("the connection is accepted", || gateway.service.tasks.sessions.connections() == 1);
    let text = format!("InitiatorName={HOST}\0TargetName={TARGET}\0");
    let bytes = Pdu::new(0x43, 0x87).with(text.as_bytes()).encode();
    for byte in bytes {
        if drip.send_bytes(&[byte]).is_err() || gateway.service.tasks.sessions.connections() == 0 {
            break;
        }
        clock::pass(Duration::from_millis(100));
    }
    until("the connection is closed", || gateway.service.tasks.sessions.connections() == 0);
    assert!(clock::since(begun) >= TIMEOUT);
}

/// Covers the longest additional header segment (AHS), the longest data segment, and lengths beyond them.
#[test]
fn maximum_pdu_lengths_are_accepted_and_invalid_ones_rejected() {
    let (gateway, _) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    // A 255-word AHS of an unknown type, followed by a data segment of the declared maximum length.
    let mut ping = Pdu::new(0x40, 0x80).put_u32(16, 0x4711).put_u32(20, u32::MAX).put_u32(24, host.cmd_sn);
    ping.header[4] = 255;
    let mut bytes = ping.header.to_vec();
    bytes[5..8].copy_from_slice(&(256_u32 << 10).to_be_bytes()[1..]);
    bytes.extend([0; 1020]);
    bytes.extend(vec![7; 256 << 10]);
    host.send_bytes(&bytes).unwrap();
    let answer = host.receive().unwrap();
    assert_eq!((answer.opcode(), answer.tag(), answer.data.len()), (0x20, 0x4711, 8192));
    // A command whose AHS claims to be longer than TotalAHSLength.
    let mut command = Pdu::new(0x01, 0x81).put_u32(16, 9).put_u32(24, host.cmd_sn);
    command.header[4] = 1;
    let mut bytes = command.header.to_vec();
    bytes.extend([0xff, 0xff, 1, 0]);
    host.cmd_sn += 1;
    host.send_bytes(&bytes).unwrap();
    let reject = host.receive().unwrap();
    assert_eq!((reject.opcode(), reject.header[2]), (0x3f, 0x09), "Reject: invalid PDU field");
    host.run(&Command::test_unit_ready()).good();
    // A data segment above the declared maximum closes the connection before any of it is read.
    let mut bytes = ping.header.to_vec();
    bytes[4] = 0;
    bytes[5..8].copy_from_slice(&0x00ff_ffff_u32.to_be_bytes()[1..]);
    host.send_bytes(&bytes).unwrap();
    assert_eq!(host.receive().unwrap().opcode(), 0x3f);
    assert_eq!(host.end(), Disconnect::Closed);
    gateway.wait_memory_freed();
}

/// Sends 10,000 commands into a command window of 8.
#[test]
fn target_ignores_commands_whose_cmd_sn_is_above_max_cmd_sn() {
    let (gateway, unit) = Gateway::with_ram(limits_with(|iscsi| iscsi.command_window = 8), 1);
    let mut host = gateway.session();
    let mut other = gateway.session_of(OTHER_HOST, "");
    let barrier = gateway.runtime.block_on(unit.gate.quiesce()).unwrap();
    let start = host.cmd_sn;
    let mut bytes = Vec::new();
    for i in 0..10_000_u32 {
        let command = Pdu::new(0x01, 0x81 | 0x40)
            .put_u32(16, 0x1_0000 + i)
            .put_u32(20, 512)
            .put_u32(24, start.wrapping_add(i))
            .put(32, &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0]);
        bytes.extend(command.encode());
    }
    host.send_bytes(&bytes).unwrap();
    other.run(&Command::test_unit_ready()).good();
    host.cmd_sn = start + 8;
    host.assert_quiet();
    drop(barrier);
    gateway.service.tasks.sessions.wake_all();
    for i in 0..8 {
        host.answer(0x1_0000 + i).good();
    }
    host.assert_quiet();
    host.run(&Command::read(0, 8)).good();
    gateway.wait_memory_freed();
}

/// A host that requests much data and reads none uses at most its share of memory until it is reset.
#[test]
fn host_that_never_reads_stays_within_its_memory_limit_and_is_disconnected() {
    let limits = limits().with(|limits| limits.iscsi.send_timeout = Duration::from_millis(500));
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let mut other = gateway.session_of(OTHER_HOST, "");
    let mut mute = gateway.session();
    for i in 0..64 {
        mute.submit(&Command::read(i * 2048, 2048));
    }
    let share = gateway.service.tasks.buffers.connection + lusd_block::memory::RESERVE_BYTES;
    until("the connection is reset", || {
        assert!(gateway.service.tasks.memory.used() <= share);
        gateway.service.tasks.sessions.sockets() == 1
    });
    other.run(&Command::write(0, &pattern(1, 4096))).good();
    gateway.wait_memory_freed();
}

/// A host floods the target with NOP-Outs that need no reply, so its socket is never empty. Other connections on the shard, and its own
/// timers, must still run.
#[test]
fn connection_flooding_nop_outs_blocks_neither_other_connections_nor_its_data_out_timeout() {
    const ROUNDS: u32 = 20;
    const DATA_OUT_TIMEOUT: Duration = Duration::from_millis(500);
    let _paused = clock::pause();
    let limits = limits_with(|iscsi| iscsi.data_out_timeout = DATA_OUT_TIMEOUT);
    let (gateway, _) = Gateway::with_ram(limits, 1);
    let mut host = gateway.session_of(OTHER_HOST, "");
    let mut greedy = gateway.session();
    // Start a write and withhold its data, so that the Data-Out timeout must fire during the flood.
    greedy.answers_r2t = false;
    greedy.submit(&Command::write(0, &pattern(0, 4096)));
    greedy.ping();
    let ping = Pdu::new(0x40, 0x80).put_u32(16, u32::MAX).put_u32(20, u32::MAX).put_u32(24, greedy.cmd_sn);
    let flood = ping.encode().repeat(20_000);
    let sender = clock::spawn(move || while greedy.send_bytes(&flood).is_ok() {});
    for _ in 0..ROUNDS {
        host.run(&Command::read(0, 8)).good();
    }
    assert!(!sender.is_finished(), "the reads were served only after the flood");
    // The flood never lets all threads block, so this loop advances the clock.
    let begun = std::time::Instant::now();
    while !sender.is_finished() {
        assert!(
            begun.elapsed() < TEST_TIMEOUT,
            "the flooding connection was not closed for its missing data"
        );
        clock::tick();
        clock::pass_with_timeout(clock::STEP, Duration::from_millis(1));
    }
}
