//! The attacks. Each runs until a deadline and returns the connections that it still has open.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::gateway::{HOST, TARGET};
use crate::initiator::{Command, Pdu};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The most memory that an attack may cost the target, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Bound {
    pub(crate) resident: usize,
    pub(crate) data: usize,
}

/// The RSS growth allowed in every attack, whatever its number of connections, for thread stacks, allocator overhead
/// and the target's bookkeeping.
const OVERHEAD: usize = 24 * MIB;
/// The data buffer limit of one connection: the default of `lus_connection_memory`.
const CONNECTION_DATA: usize = 32 * MIB;
const RESERVE: usize = lusd_block::memory::RESERVE_BYTES;

/// Computes the memory limits for an attack with `connections` connections that cost `each` bytes apiece. `with_data`
/// is the number of those connections that also fill their data buffers.
const fn bound(connections: usize, each: usize, with_data: usize) -> Bound {
    // The well-behaved host also needs data buffers.
    let data = with_data * CONNECTION_DATA + RESERVE;
    let held = if with_data == 0 { 0 } else { data };
    Bound { resident: connections * each + held + OVERHEAD, data }
}

/// Memory of a connection before login: its state and its mostly untouched receive buffer.
const LOGIN: usize = 64 * KIB;
/// Peak memory of a session: its receive buffer, send queue and tasks (`lusd::data_path::Limits::sessions`).
const SESSION: usize = 400 * KIB;
/// The most connections expected in the login phase: twice `lus_logins_max`, because those dropped for exceeding that
/// limit may still be closing.
const LOGINS: usize = 2 * 512;

pub(crate) type Attack = fn(SocketAddr, Instant) -> Vec<TcpStream>;

pub(crate) const ATTACKS: &[(&str, Bound, Attack)] = &[
    ("10,000 silent connections", bound(LOGINS, LOGIN, 0), silent),
    ("500 logins that drip", bound(500, LOGIN, 0), slow_logins),
    ("logins without an end, again", bound(LOGINS, LOGIN, 0), endless_logins),
    ("2,000 discovery sessions", bound(LOGINS, LOGIN, 0), discovery),
    ("1,000 sessions of one name", bound(1000, LOGIN, 0), isids),
    ("text requests without an end", bound(SESSIONS, SESSION, 0), endless_text),
    ("pings with data, unread", bound(SESSIONS, SESSION, 0), pings),
    ("task management, unread", bound(SESSIONS, SESSION, 0), task_management),
    ("command numbers out of range", bound(SESSIONS, SESSION, 0), numbers),
    ("longest headers and segments", bound(SESSIONS, SESSION, 0), lengths),
    // The unsolicited data of the waiting writes has a limit of its own.
    ("R2Ts that are not answered", bound(FEW, SESSION, 2 * FEW), unanswered),
    ("reads that are not read", bound(FEW, SESSION, FEW), unread),
    ("half-closed with reads in flight", bound(FEW, SESSION, FEW), half_closed),
];

/// Session counts: `SESSIONS` for attacks on CPU time, and `FEW` for attacks on memory.
const SESSIONS: usize = 16;
const FEW: usize = 4;

/// Connects from a different source address than the well-behaved host.
fn connect(to: SocketAddr) -> TcpStream {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    let from: SocketAddr = "127.0.0.2:0".parse().unwrap();
    socket.bind(&from.into()).unwrap();
    socket.connect(&to.into()).unwrap();
    socket.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    socket.into()
}

/// Sends `bytes`. Returns false if the target has closed the connection or the write times out.
fn push(mut stream: &TcpStream, bytes: &[u8]) -> bool {
    stream.write_all(bytes).is_ok()
}

/// Logs in. Returns `None` if the target refuses.
fn login(to: SocketAddr, isid: u32, keys: &str) -> Option<TcpStream> {
    negotiate(to, isid, keys).map(|(stream, _)| stream)
}

/// Like [`login`], and also returns the target's keys.
fn negotiate(to: SocketAddr, isid: u32, keys: &str) -> Option<(TcpStream, String)> {
    let mut stream = connect(to);
    let pdu = Pdu::new(0x43, 0x87)
        .put(8, &[0x80, 0])
        .put_u32(10, isid)
        .put_u32(24, 1)
        .with(format!("InitiatorName={HOST}\0{keys}").as_bytes());
    let mut header = [0; 48];
    if !push(&stream, &pdu.encode()) || stream.read_exact(&mut header).is_err() {
        return None;
    }
    let len = u32::from_be_bytes([0, header[5], header[6], header[7]]) as usize;
    let mut text = vec![0; len.next_multiple_of(4)];
    stream.read_exact(&mut text).ok()?;
    (header[36] == 0).then(|| (stream, String::from_utf8(text).unwrap()))
}

fn session(to: SocketAddr, isid: u32) -> Option<TcpStream> {
    login(
        to,
        isid,
        &format!(
            "TargetName={TARGET}\0InitialR2T=No\0FirstBurstLength=262144\0MaxRecvDataSegmentLength=262144\0"
        ),
    )
}

fn sessions(to: SocketAddr, count: usize) -> Vec<TcpStream> {
    (0..count).map(|i| session(to, i as u32).expect("the initial login succeeds")).collect()
}

/// Sends the output of `next` on each connection in turn. Replaces connections that are closed or blocked.
fn flood(
    to: SocketAddr,
    until: Instant,
    mut streams: Vec<TcpStream>,
    again: impl Fn(SocketAddr, u32) -> Option<TcpStream>,
    mut next: impl FnMut(u32) -> Vec<u8>,
) -> Vec<TcpStream> {
    let mut count = 0;
    while Instant::now() < until {
        for (i, stream) in streams.iter_mut().enumerate() {
            count += 1;
            if !push(stream, &next(count))
                && let Some(other) = again(to, i as u32)
            {
                *stream = other;
            }
        }
    }
    streams
}

fn silent(to: SocketAddr, _: Instant) -> Vec<TcpStream> {
    let half = [0x43; 24];
    let open = |i: usize| {
        let stream = connect(to);
        if i.is_multiple_of(2) {
            push(&stream, &half);
        }
        stream
    };
    (0..10_000).map(open).collect()
}

fn slow_logins(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let bytes = Pdu::new(0x43, 0x87).with(&[b'x'; 4096]).encode();
    let streams: Vec<_> = (0..500).map(|_| connect(to)).collect();
    let mut at = 0;
    while Instant::now() < until {
        for stream in &streams {
            push(stream, &bytes[at % bytes.len()..][..1]);
        }
        at += 1;
    }
    streams
}

/// Login requests that always have the Continue bit set.
fn endless_logins(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let begun = Pdu::new(0x43, 0x44).put(8, &[0x80]).with(&[b'x'; 7 * KIB]).encode();
    let streams = (0..64).map(|_| connect(to)).collect();
    flood(to, until, streams, |to, _| Some(connect(to)), |_| begun.clone())
}

fn discovery(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let open = |i| login(to, i, "SessionType=Discovery\0");
    let streams: Vec<_> = (0..2000).filter_map(open).collect();
    let ask = |i: u32| {
        let text = Pdu::new(0x44, 0x80).put_u32(16, i).put_u32(20, u32::MAX).put_u32(24, 1);
        text.with(b"SendTargets=All\0").encode()
    };
    flood(to, until, streams, |to, i| login(to, i, "SessionType=Discovery\0"), ask)
}

fn isids(to: SocketAddr, _: Instant) -> Vec<TcpStream> {
    sessions(to, 1000)
}

fn endless_text(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let ask = |_| {
        let text = Pdu::new(0x44, 0x40).put_u32(16, 1).put_u32(20, u32::MAX).put_u32(24, 1);
        text.with(&[b'x'; 7 * KIB]).encode()
    };
    flood(to, until, sessions(to, SESSIONS), session, ask)
}

fn pings(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let ping = |i| {
        let ping = Pdu::new(0x40, 0x80).put_u32(16, i).put_u32(20, u32::MAX).put_u32(24, 1);
        ping.with(&[7; 64 * KIB]).encode()
    };
    flood(to, until, sessions(to, SESSIONS), session, ping)
}

/// ABORT TASK for nonexistent tasks, and ABORT TASK SET.
fn task_management(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let function = |i: u32| {
        let function = Pdu::new(0x42, 0x80 | (1 + (i & 1) as u8));
        function.put_u32(16, i).put_u32(20, i.wrapping_mul(7)).put_u32(24, 1).encode()
    };
    let many = move |i: u32| (0..64).flat_map(|j| function(i * 64 + j)).collect();
    flood(to, until, sessions(to, SESSIONS), session, many)
}

/// Commands with a CmdSN below, inside and far above the command window.
fn numbers(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let command = |i: u32| {
        let pdu = Pdu::new(0x01, 0xc1).put_u32(16, i).put_u32(20, 512);
        pdu.put_u32(24, i.wrapping_mul(0x1000_0001)).put(32, &Command::read(0, 1).cdb).encode()
    };
    let many = move |i: u32| (0..64).flat_map(|j| command(i * 64 + j)).collect();
    flood(to, until, sessions(to, SESSIONS), session, many)
}

/// Floods the target with NOP-Outs that carry 1020 bytes of additional header segments (the maximum) and 256 KiB of
/// data. Every 64th PDU instead declares a 16 MiB data segment, but ends after its basic header.
fn lengths(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let long = |i: u32| {
        let mut bytes =
            Pdu::new(0x40, 0x80).put_u32(16, i).put_u32(20, u32::MAX).put_u32(24, 1).header.to_vec();
        bytes[4] = 255;
        if i % 64 == 63 {
            bytes[5..8].fill(0xff);
        } else {
            bytes[5..8].copy_from_slice(&(256 * KIB as u32).to_be_bytes()[1..]);
            bytes.resize(48 + 1020 + 256 * KIB, 7);
        }
        bytes
    };
    flood(to, until, sessions(to, SESSIONS), session, long)
}

/// Fills the command window with 1 MiB writes. Each has a whole first burst of immediate data, and its R2Ts are never answered.
fn unanswered(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let keys = format!("TargetName={TARGET}\0InitialR2T=No\0FirstBurstLength=262144\0");
    let (streams, answers): (Vec<_>, Vec<_>) =
        (0..FEW as u32).map(|isid| negotiate(to, isid, &keys).unwrap()).unzip();
    for (stream, answer) in streams.iter().zip(answers) {
        let burst = answer.split('\0').find_map(|pair| pair.strip_prefix("FirstBurstLength=")).unwrap();
        let burst: usize = burst.parse().unwrap();
        stream.set_write_timeout(Some(Duration::from_secs(10))).unwrap();
        for i in 0..128_u32 {
            let pdu = Pdu::new(0x01, 0xa1).put_u32(16, i).put_u32(20, MIB as u32).put_u32(24, 1 + i);
            let pdu = pdu.put(32, &Command::write_cdb(i * 2048 % 65_536, 2048)).with(&vec![i as u8; burst]);
            assert!(push(stream, &pdu.encode()), "the target reads all commands within its window");
        }
    }
    wait(until);
    streams
}

/// Sends 1 MiB reads and never receives their data.
fn unread(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let streams = sessions(to, FEW);
    streams.iter().for_each(read_much);
    wait(until);
    streams
}

fn read_much(stream: &TcpStream) {
    for i in 0..128_u32 {
        let pdu = Pdu::new(0x01, 0xc1).put_u32(16, i).put_u32(20, MIB as u32).put_u32(24, 1 + i);
        push(stream, &pdu.put(32, &Command::read(i * 2048 % 65_536, 2048).cdb).encode());
    }
}

/// Repeatedly sends large reads followed by a FIN, and leaves the receiving half open.
fn half_closed(to: SocketAddr, until: Instant) -> Vec<TcpStream> {
    let mut held = Vec::new();
    while Instant::now() < until {
        for i in 0..FEW as u32 {
            if let Some(stream) = session(to, i) {
                read_much(&stream);
                let _ = stream.shutdown(Shutdown::Write);
                held.push(stream);
            }
        }
    }
    held
}

#[expect(clippy::disallowed_methods, reason = "blocks a test's own thread, not a shard")]
fn wait(until: Instant) {
    std::thread::sleep(until.saturating_duration_since(Instant::now()));
}
