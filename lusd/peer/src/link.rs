//! Exchanges heartbeats on one connection, and maintains the outgoing connection to one other daemon.
//!
//! A heartbeat is a 4-byte little-endian length followed by JSON, padded with spaces to the path's maximum packet size.
//! A network that drops only large packets is thus detected here, before it affects host I/O.

use lusd_common::backoff::Backoff;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::InstanceKey;
use lus_map::liveness::connectivity::Reach;
use lus_map::liveness::limits::HEARTBEAT_INTERVAL;
use nix::sys::socket::{getsockopt, sockopt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use crate::ballots::Ballot;
use crate::dial;
use crate::evidence::Report;
use crate::faults::Event;
use crate::handshake::{HandshakeError, Purpose, WireInstance};
use crate::stream::{HEAD_BYTES, PeerStream};
use crate::table::QUIET_MAX;
use crate::{ConnectError, Shared};

/// Maximum heartbeat size, enough for 256 daemons with long names.
const BEAT_BYTES_MAX: usize = 128 * 1024;
/// Upper limit for heartbeat padding: no network uses packets larger than jumbo frames.
const PACKET_BYTES_MAX: usize = 9216;
const LENGTH_BYTES: usize = 4;
/// Initial reconnect delay. The delay doubles after each failure, up to [`HEARTBEAT_INTERVAL`].
const BACKOFF_MIN: Duration = Duration::from_millis(5);

#[derive(Debug, Serialize, Deserialize)]
struct Beat {
    /// The sender's clock, in microseconds.
    clock: u64,
    /// The receiver's own clock value, echoed back: the latest one that the sender had seen when it read `clock`. Lets
    /// the receiver detect that its clock was paused, as in a suspended VM.
    #[serde(default)]
    echo: Option<u64>,
    /// The epoch of the sender's map.
    epoch: u64,
    /// The oldest epoch under which the receiver may still serve. Daemons before 0.10 send none.
    #[serde(default)]
    required_epoch: Option<u64>,
    /// The reachability of each peer from the sender.
    reach: Vec<(WireInstance, Reach)>,
    /// True if RADOS is not responding to the sender.
    #[serde(default)]
    cut: bool,
    /// Leader election (Raft) messages addressed to the receiver.
    #[serde(default)]
    ballots: Vec<Ballot>,
    /// What else the sender reaches.
    #[serde(default)]
    evidence: Report,
}

/// Maintains the outgoing link to `to`, reconnecting as needed, until the future is dropped.
pub(super) async fn maintain(shared: Arc<Shared>, to: InstanceKey, address: SocketAddr) {
    let initial = Backoff::new(BACKOFF_MIN, HEARTBEAT_INTERVAL);
    let mut backoff = initial;
    loop {
        match dial(&shared.identity, &to, address, Purpose::Link).await {
            Ok(stream) => {
                info!(peer = %to, %address, "linked");
                backoff = initial;
                let mtu = getsockopt(&stream.get_ref().as_fd(), sockopt::IpMtu).ok();
                let mtu = mtu.and_then(|mtu| usize::try_from(mtu).ok()).map(|mtu| mtu.min(PACKET_BYTES_MAX));
                shared.record(&to, Event::Connected { mtu });
                let ended = exchange_heartbeats(&shared, stream, true).await;
                shared.record(&to, Event::Lost(ended.to_string()));
                info!(peer = %to, %address, error = %ended, "link lost");
            }
            Err(error) => {
                if error.is_instance_gone() {
                    shared.table().refused(&to, shared.now());
                    shared.publish();
                }
                debug!(peer = %to, %address, %error, "cannot connect to the peer");
                shared.record(&to, Event::ConnectFailed(error.to_string()));
                backoff.sleep().await;
            }
        }
    }
}

impl ConnectError {
    /// Returns whether the error proves that the daemon instance that we tried to reach is no longer running at its
    /// address.
    fn is_instance_gone(&self) -> bool {
        match self {
            Self::Handshake(HandshakeError::Another(_)) => true,
            Self::Handshake(HandshakeError::Io(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
            _ => false,
        }
    }
}

/// Exchanges heartbeats until the connection fails, and returns the error. `reached` is true for an outgoing
/// connection.
pub(super) async fn exchange_heartbeats(shared: &Shared, stream: PeerStream, reached: bool) -> io::Error {
    /// Records the connection as closed, even if the task is cancelled.
    struct Open<'a>(&'a Shared, InstanceKey);
    impl Drop for Open<'_> {
        fn drop(&mut self) {
            self.0.table().closed(&self.1);
            self.0.publish();
        }
    }
    let peer = stream.peer().clone();
    let packet = getsockopt(&stream.get_ref().as_fd(), sockopt::TcpMaxSeg).unwrap_or(0);
    let packet = usize::try_from(packet).unwrap_or(0).min(PACKET_BYTES_MAX).saturating_sub(HEAD_BYTES);
    shared.table().opened(&peer, reached);
    let _open = Open(shared, peer.clone());
    let (reader, writer) = tokio::io::split(stream);
    let ended = tokio::select! {
        ended = receive_heartbeats(shared, &peer, reader) => ended,
        ended = send_heartbeats(shared, &peer, shared.beats.subscribe(), writer, packet) => ended,
    };
    let error = ended.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into());
    if error.kind() == io::ErrorKind::UnexpectedEof {
        shared.table().closed_by_peer(&peer);
    }
    error
}

async fn send_heartbeats(
    shared: &Shared,
    peer: &InstanceKey,
    mut beats: watch::Receiver<()>,
    mut writer: impl AsyncWrite + Unpin,
    packet: usize,
) -> io::Result<()> {
    loop {
        let reach = shared.reach.borrow().iter().map(|(key, reach)| (key.into(), *reach)).collect();
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let echo = shared.table().clock(peer).newest().map(micros);
        let map = shared.maps.borrow().clone();
        let beat = Beat {
            clock: micros(shared.now()),
            echo,
            epoch: map.epoch().0,
            required_epoch: Some(shared.obsolescence.lock().required_epoch(&map).0),
            reach,
            cut: shared.cut.load(Relaxed),
            ballots: shared.ballots().take(peer),
            evidence: shared.evidence.lock().report(Instant::now()),
        };
        let mut frame = vec![0; LENGTH_BYTES];
        serde_json::to_writer(&mut frame, &beat)?;
        frame.resize(frame.len().max(packet), b' ');
        let len = u32::try_from(frame.len() - LENGTH_BYTES).map_err(io::Error::other)?;
        frame[..LENGTH_BYTES].copy_from_slice(&len.to_le_bytes());
        writer.write_all(&frame).await?;
        writer.flush().await?;
        beats.changed().await.map_err(io::Error::other)?;
    }
}

async fn receive_heartbeats(
    shared: &Shared,
    peer: &InstanceKey,
    mut reader: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let mut frame = Vec::new();
    loop {
        let read = async {
            let len = reader.read_u32_le().await? as usize;
            if len > BEAT_BYTES_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("oversized heartbeat of {len} bytes"),
                ));
            }
            frame.resize(len, 0);
            reader.read_exact(&mut frame).await
        };
        timeout(QUIET_MAX, read).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let beat: Beat = serde_json::from_slice(&frame)?;
        shared.required_epoch.fetch_max(beat.required_epoch.unwrap_or(beat.epoch), Relaxed);
        shared.evidence.lock().receive(peer, beat.evidence, Instant::now());
        let peer_reach =
            beat.reach.iter().filter_map(|(start, reach)| Some((start.key()?, *reach))).collect();
        let (clock, echo) = (Duration::from_micros(beat.clock), beat.echo.map(Duration::from_micros));
        let missed = shared.table().compare(peer, shared.now(), clock, echo);
        if let Some(missed) = missed {
            warn!(%peer, ?missed, "this daemon was paused together with its clock: resetting all connections");
            shared.paused.notify_one();
        }
        if shared.table().record_heartbeat(peer, shared.now(), clock, peer_reach, beat.cut) {
            shared.publish();
        }
        if !beat.ballots.is_empty() && shared.ballots().receive(&beat.ballots) {
            shared.beats.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use lus_map::Epoch;
    use lus_map::peer::PeerKey;
    use lusd_tasks::registry::{ConnectionId, Nexus, Sessions, Stop};
    use socket2::SockRef;
    use tokio::net::TcpSocket;

    use super::*;
    use crate::handshake::{Identity, initiate};
    use crate::tests::{Daemon, HANG_TIMEOUT, daemons};

    fn test_peer() -> InstanceKey {
        InstanceKey { id: "z".parse().unwrap(), up_from: Epoch(1) }
    }

    /// Opens a link to `daemon`, with the test as the peer. `packet` sets the TCP maximum segment size.
    async fn link(daemon: &Daemon, packet: Option<u32>) -> PeerStream {
        let address = daemon.peers.0.maps.borrow().daemon(&daemon.me.id).unwrap().peer.unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        if let Some(packet) = packet {
            SockRef::from(&socket).set_tcp_mss(packet).unwrap();
        }
        let mut stream = socket.connect(address).await.unwrap();
        let identity = Identity { me: test_peer(), key: PeerKey::new([1; 32]), secure: false };
        let keys = initiate(&mut stream, &identity, &daemon.me, Purpose::Link).await.unwrap();
        PeerStream::new(stream, daemon.me.clone(), keys)
    }

    /// Reads the next heartbeat. Also returns its length on the wire.
    async fn next(link: &mut PeerStream) -> (Beat, usize) {
        let mut frame = vec![0; link.read_u32_le().await.unwrap() as usize];
        link.read_exact(&mut frame).await.unwrap();
        (serde_json::from_slice(&frame).unwrap(), HEAD_BYTES + LENGTH_BYTES + frame.len())
    }

    /// Reads the daemon's next heartbeat, and replies with one whose clock is `ahead` seconds later. Returns the clock
    /// value in the reply, and the `echo` field of the daemon's heartbeat (the clock value of an earlier reply).
    async fn answer(link: &mut PeerStream, ahead: u64) -> (u64, Option<u64>) {
        let (heard, _) = next(link).await;
        let clock = heard.clock + ahead * 1_000_000;
        let beat = format!(r#"{{"clock":{clock},"echo":{},"epoch":1,"reach":[]}}"#, heard.clock);
        let frame = [&(beat.len() as u32).to_le_bytes()[..], beat.as_bytes()].concat();
        link.write_all(&frame).await.unwrap();
        link.flush().await.unwrap();
        (clock, heard.echo)
    }

    #[tokio::test]
    async fn heartbeat_is_padded_to_the_maximum_segment_size() {
        let (all, _maps) = daemons(1);
        for packet in [1460, 8960] {
            let mut link = link(&all[0], Some(packet)).await;
            // TCP options reduce the effective segment size.
            let room = SockRef::from(link.get_ref()).tcp_mss().unwrap();
            assert!((packet - 40..=packet).contains(&room), "{room}");
            assert_eq!(next(&mut link).await.1, room as usize);
        }
        // Loopback segments are larger than the maximum heartbeat size, so the padding stops at that maximum.
        assert_eq!(next(&mut link(&all[0], None).await).await.1, PACKET_BYTES_MAX);
    }

    #[tokio::test]
    async fn after_a_machine_pause_the_daemon_ignores_peer_clocks_until_its_host_sessions_are_reset() {
        const PAUSE_S: u64 = 3600;
        let (all, _maps) = daemons(1);
        let (peers, sessions) = (&all[0].peers, &*Box::leak(Box::<Sessions>::default()));
        tokio::spawn(crate::reset_after_pauses(peers.clone(), || sessions.reset_all_and_wait()));
        let host = sessions.register(Arc::default(), Ipv4Addr::LOCALHOST.into());
        let nexus = Nexus {
            initiator: "iqn.a:host".to_owned(),
            isid: [0; 6],
            target: None,
            via: None,
            floating: None,
        };
        sessions.start_session(
            nexus.clone(),
            &host,
            ConnectionId { session_id: 1, connection_id: 0, shard: 0 },
        );
        let knows_the_new_time = || peers.clock(&test_peer()).newest().unwrap().as_secs() >= PAUSE_S;
        let mut link = link(&all[0], None).await;
        let scenario = async {
            let (first, _) = answer(&mut link, 1).await;
            while answer(&mut link, 1).await.1 < Some(first) {}
            assert_eq!(host.stop(), Stop::No);
            while host.stop() != Stop::Reset {
                answer(&mut link, PAUSE_S).await;
            }
            for _ in 0..3 {
                answer(&mut link, PAUSE_S).await;
            }
            assert!(!knows_the_new_time(), "the host's old commands would appear recent");
            sessions.unregister(&host, Some(&nexus));
            let again = sessions.register(Arc::default(), Ipv4Addr::LOCALHOST.into());
            while !knows_the_new_time() {
                answer(&mut link, PAUSE_S).await;
            }
            assert_eq!(again.stop(), Stop::No, "one pause, one reset");
        };
        timeout(HANG_TIMEOUT, scenario).await.unwrap();
    }
}
