//! Peer links between daemons that run on loopback and share a map.

use std::io::IoSlice;
use std::net::Ipv4Addr;

use lus_map::change::daemon::{Register, register};
use lus_map::{Change, Epoch, Origin, Timestamp, change};
use lusd_tcp::stream::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use uuid::Uuid;

use crate::*;

/// A generous timeout that only guards against a hang.
pub(super) const HANG_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Daemon {
    pub(super) me: InstanceKey,
    pub(super) peers: Peers,
    heartbeat_thread: HeartbeatThread,
    streams: mpsc::Receiver<Accepted>,
}

/// Starts daemons `a`, `b`, ... in a map that names them all.
pub(super) fn daemons(count: u8) -> (Vec<Daemon>, watch::Sender<Arc<LusMap>>) {
    let origin =
        |epoch: Epoch| Origin::new(Uuid::from_u128(epoch.0.into()), Timestamp(epoch.0), "client.test");
    let mut map = LusMap::create(&change::create(Uuid::from_u128(1), &origin(Epoch(1)))).unwrap();
    let mut listeners = Vec::new();
    for n in 0..count {
        let listener = bind(Ipv4Addr::LOCALHOST.into(), Some(0), 0..=0).unwrap();
        let request = Register {
            id: char::from(b'a' + n).to_string().parse().unwrap(),
            portals: vec![],
            hostname: String::new(),
            version: String::new(),
            control_addr: format!("127.0.0.1:0/{}", n + 1).parse().unwrap(),
            data_addrs: vec![],
            peer: listener.local_addr().ok(),
        };
        let Ok(Change::Make { increment, .. }) = register(&map, &origin(map.epoch().next()), &request) else {
            panic!()
        };
        map = map.apply(&increment).unwrap();
        listeners.push((map.daemon(&request.id).unwrap().key(), listener));
    }
    let (sender, maps) = watch::channel(Arc::new(map));
    let start = |(me, listener): (InstanceKey, StdTcpListener)| {
        let (peers, heartbeat_thread, streams) =
            Peers::start(me.clone(), PeerKey::new([1; 32]), false, listener, maps.clone()).unwrap();
        Daemon { me, peers, heartbeat_thread, streams }
    };
    (listeners.into_iter().map(start).collect(), sender)
}

async fn wait_for_reach(peers: &Peers, of: &InstanceKey, reach: Reach) {
    let mut connectivity = peers.connectivity();
    let seen = connectivity.wait_for(|snapshot| snapshot.connectivity.reach(of) == reach);
    let seen = timeout(HANG_TIMEOUT, seen).await;
    assert!(matches!(seen, Ok(Ok(_))), "{of} never was {reach:?}");
}

#[tokio::test]
async fn daemons_connect_to_each_other_and_detect_that_one_has_shut_down() {
    let (mut all, maps) = daemons(3);
    let keys: Vec<_> = all.iter().map(|daemon| daemon.me.clone()).collect();
    for (at, daemon) in all.iter().enumerate() {
        for key in keys.iter().filter(|key| **key != keys[at]) {
            wait_for_reach(&daemon.peers, key, Reach::Connected).await;
            assert!(daemon.peers.clock(key).newest().is_some());
        }
    }
    let ended = all.pop().unwrap();
    tokio::task::spawn_blocking(move || drop(ended.heartbeat_thread)).await.unwrap();
    let (a, map) = (&all[0].peers, maps.borrow().clone());
    let mut connectivity = a.connectivity();
    let gone =
        connectivity.wait_for(|snapshot| snapshot.connectivity.gone(&map, &keys[0]) == [keys[2].clone()]);
    timeout(HANG_TIMEOUT, gone).await.unwrap().unwrap();
    assert_eq!(a.connectivity().borrow().connectivity.reach(&keys[1]), Reach::Connected);
}

/// Returns the two ends of a stream as shards have them.
async fn shard_streams(secure: bool) -> (Stream, Stream) {
    let identity = |id: &str| Identity {
        me: InstanceKey { id: id.parse().unwrap(), up_from: Epoch(1) },
        key: PeerKey::new([3; 32]),
        secure,
    };
    let (a, b) = (identity("a"), identity("b"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let far = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let incoming = handshake::respond(&mut stream, &b, |_, _| None).await.unwrap();
        PeerStream::new(stream, incoming.from, incoming.keys)
    };
    let (near, far) = tokio::join!(dial(&a, &b.me, listener.local_addr().unwrap(), Purpose::Stream), far);
    let on_shard = |stream: PeerStream| Stream::from_peer(stream.into_socket().unwrap()).unwrap();
    (on_shard(near.unwrap()), on_shard(far))
}

/// Reads at most `len` bytes. Returns none after a close.
async fn read_some(stream: &Stream, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    loop {
        stream.readable().await.unwrap();
        match stream.try_read_buf(&mut &mut data[..]) {
            Ok(read) => return data[..read].to_vec(),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
        }
    }
}

#[tokio::test]
async fn stream_of_a_shard_delivers_its_bytes_and_its_close_through_a_full_socket() {
    for secure in [false, true] {
        let (near, far) = shard_streams(secure).await;
        socket2::SockRef::from(near.tcp().unwrap()).set_send_buffer_size(100_000).unwrap();
        let sent = Vec::from_iter((0..3_000_000u32).map(|n| (n.wrapping_mul(n) >> 7) as u8));
        let lengths = || [1, 48, 61_439, 61_440, 61_441, 4096, 300_000].into_iter().cycle();
        let write = async {
            let (near, mut rest) = (near, &sent[..]);
            for len in lengths() {
                let mut piece = rest.split_off(..len.min(rest.len())).unwrap();
                while !piece.is_empty() {
                    near.writable().await.unwrap();
                    let (first, second) = piece.split_at(piece.len() / 3);
                    match near.try_write_vectored(&[first, &[], second].map(IoSlice::new)) {
                        Ok(written) => piece = &piece[written..],
                        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
                    }
                }
                if rest.is_empty() {
                    break;
                }
            }
        };
        let read = async {
            let mut got = Vec::new();
            for len in lengths().skip(3) {
                match read_some(&far, len).await {
                    data if data.is_empty() => break,
                    data => got.extend(data),
                }
            }
            got
        };
        assert!(tokio::join!(write, read).1 == sent, "secure: {secure}");
    }
}

#[tokio::test]
async fn damaged_record_of_an_encrypted_stream_does_not_look_like_a_close_by_the_peer() {
    for length in [0u32, 32, u32::MAX] {
        let (near, far) = shard_streams(true).await;
        far.writable().await.unwrap();
        far.try_write_vectored(&[IoSlice::new(b"intact")]).unwrap();
        far.tcp().unwrap().try_write(&[&length.to_le_bytes()[..], &[0; 32]].concat()).unwrap();
        assert_eq!(read_some(&near, 100).await, b"intact");
        for end in [&near, &far] {
            let read = tokio::time::timeout(std::time::Duration::from_millis(100), read_some(end, 4)).await;
            assert!(read.is_err(), "{read:?}");
            assert_eq!(near.try_write_vectored(&[IoSlice::new(b"unsent")]).unwrap(), 6);
        }
        drop(near);
        assert!(read_some(&far, 4).await.is_empty(), "the close propagates");
    }
}

#[tokio::test]
async fn peer_stream_is_refused_once_the_daemon_stops_accepting_streams() {
    let (mut all, _maps) = daemons(2);
    let b = all.pop().unwrap();
    let a = all.pop().unwrap();
    let mut streams = b.streams;
    let serve = tokio::spawn(async move {
        let accepted = streams.recv().await.unwrap();
        let peer = accepted.peer().clone();
        let mut stream = accepted.open().unwrap();
        let mut got = Vec::new();
        stream.read_to_end(&mut got).await.unwrap();
        drop(streams);
        (peer, got)
    });
    let mut stream = a.peers.connect(&b.me).await.unwrap();
    assert_eq!(stream.peer(), &b.me);
    stream.write_all(b"a command").await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(serve.await.unwrap(), (a.me, b"a command".to_vec()));
    let refused = a.peers.connect(&b.me).await;
    assert!(matches!(refused, Err(ConnectError::Handshake(HandshakeError::Refused(_)))), "{refused:?}");
    let unknown_peer = a.peers.connect(&InstanceKey { id: "z".parse().unwrap(), up_from: Epoch(1) }).await;
    assert!(matches!(unknown_peer, Err(ConnectError::NotUp(_))));
}
