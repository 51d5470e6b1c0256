//! The daemon's monitor session for native reads. It logs in, renews the tickets, follows the OSD map, and moves to
//! another monitor when its own fails.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use lusd_common::backoff::Backoff;
use lusd_rados::address::EntityAddress;
use lusd_rados::cephx::{Identity, Key, Method, Tickets};
use lusd_rados::encoding::DecodeError;
use lusd_rados::monitor::{self, Event, Session};
use lusd_rados::msgr::{self, Mode};
use lusd_rados::osdmap::OsdMap;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tracing::{debug, info};

use crate::service::{ClusterView, Service, random};

/// Interval of keepalives, and of the checks for due tickets and changed options.
const TICK: Duration = Duration::from_secs(2);
/// A monitor is given up if it sends nothing for this long, or if a connection to it takes this long.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// Delay between sessions. The first is short, because a monitor may close a new client's first connection on purpose
/// (`auth_expose_insecure_global_id_reclaim`).
const RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));
/// A session that lasted this long resets the delay between sessions.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Sessions that fail in a row before the failure is logged. Single failures are routine.
const FAILURES_BEFORE_LOG: u32 = 5;
/// Size of the receive buffer.
const INPUT_BYTES: usize = 64 << 10;

/// The settings of librados that native connections follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The cephx entity name.
    pub name: String,
    /// The cluster's ID.
    pub fsid: [u8; 16],
    /// The authentication methods of `auth_client_required`.
    pub methods: Vec<Method>,
    /// The connection modes of `ms_mon_client_mode`.
    pub monitor_modes: Vec<Mode>,
    /// The connection modes of `ms_client_mode`.
    pub osd_modes: Vec<Mode>,
}

/// Supplies the daemon's Ceph configuration. Errors are texts for the administrator.
pub trait SettingsSource: Send + Sync {
    /// Returns the current settings. Must not block.
    fn settings(&self) -> Result<Settings, String>;

    /// Reads the daemon's cephx key.
    fn key(&self) -> impl Future<Output = Result<Key, String>> + Send;

    /// Asks the cluster whether it has the health check `MON_CLOCK_SKEW`, muted or not.
    fn has_clock_skew(&self) -> impl Future<Output = Result<bool, String>> + Send;

    /// Asks the cluster for the msgr2 addresses of its monitors.
    fn monitors(&self) -> impl Future<Output = Result<Vec<EntityAddress>, String>> + Send;
}

/// The reason why a monitor session ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("{0}")]
    Settings(String),
    #[error("{0}")]
    UnsupportedSettings(String),
    #[error("no monitor has a msgr2 address")]
    NoMonitor,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Protocol(#[from] msgr::Error),
    #[error("cannot decode the OSD map: {0}")]
    Map(#[from] DecodeError),
    #[error("the monitor skipped an epoch of the OSD map")]
    MapGap,
    #[error("the monitor belongs to another cluster")]
    OtherCluster,
    #[error("the monitor closed the connection")]
    Closed,
    #[error("the monitor does not respond")]
    Silent,
    #[error("the monitor did not renew the tickets")]
    Expired,
    #[error("the Ceph configuration changed")]
    Reconfigured,
}

impl SessionError {
    /// Whether the cause is a setting or a release that native reads do not support. Checksums are always wrong with
    /// `ms_crc_data = false`.
    fn is_unsupported(&self) -> bool {
        use msgr::Error::{Banner, Checksum, Decode, MissingFeatures};
        matches!(
            self,
            Self::UnsupportedSettings(_)
                | Self::NoMonitor
                | Self::Map(DecodeError::Version { .. })
                | Self::Protocol(
                    Banner | Checksum | MissingFeatures(_) | Decode(DecodeError::Version { .. })
                )
        )
    }
}

impl Service {
    /// Keeps a monitor session for as long as native reads are enabled. Never returns.
    pub(crate) async fn follow_monitors(&self, source: &impl SettingsSource) {
        let mut switch = self.switch.subscribe();
        let mut follower = Follower { service: self, source, untried: Vec::new(), identity: None, newest: 0 };
        while switch.wait_for(|enabled| *enabled).await.is_ok() {
            tokio::select! {
                _ = async { switch.wait_for(|enabled| !enabled).await.map(drop) } => {}
                never = follower.run() => match never {},
            }
            self.end_session(None);
        }
    }

    fn end_session(&self, error: Option<String>) {
        self.publish(None);
        let mut diagnostics = self.diagnostics.lock();
        (diagnostics.monitor, diagnostics.monitor_error) = (None, error);
    }
}

/// The state that outlives a session.
struct Follower<'a, S> {
    service: &'a Service,
    source: &'a S,
    /// The monitors to try next. When none is left, librados is asked for the current list.
    untried: Vec<EntityAddress>,
    /// The global ID and the ticket that proves it.
    identity: Option<Identity>,
    /// The newest OSD map epoch that was handed to the shards.
    newest: u32,
}

impl<S: SettingsSource> Follower<'_, S> {
    async fn run(&mut self) -> Infallible {
        let (mut retry, mut failures) = (RETRY, 0);
        loop {
            let begun = Instant::now();
            let mut monitor = None;
            let Err(error) = self.session(&mut monitor).await;
            self.service.diagnostics.lock().is_cluster_unsupported |= error.is_unsupported();
            let error =
                monitor.map_or_else(|| error.to_string(), |address| format!("monitor {address}: {error}"));
            if self.service.has_map() && begun.elapsed() >= STABLE_AFTER {
                (retry, failures) = (RETRY, 0);
            }
            failures += 1;
            if failures == FAILURES_BEFORE_LOG {
                info!(%error, "no monitor session for native reads; using librbd until there is one");
            } else {
                debug!(%error, "the monitor session for native reads ended");
            }
            self.service.end_session(Some(error));
            retry.sleep().await;
        }
    }

    /// Runs one session, and stores the address that it connects to in `monitor`.
    async fn session(&mut self, monitor: &mut Option<SocketAddr>) -> Result<Infallible, SessionError> {
        let random = random()?;
        if self.untried.is_empty() {
            self.untried = self.source.monitors().await.map_err(SessionError::Settings)?;
            // Spread the daemons over the monitors.
            let first = usize::from(self::random()?[0]) % self.untried.len().max(1);
            self.untried.rotate_left(first);
        }
        let peer = self.untried.pop().ok_or(SessionError::NoMonitor)?;
        let address = peer.socket.ok_or(SessionError::NoMonitor)?;
        let settings = self.source.settings().map_err(SessionError::UnsupportedSettings)?;
        let key = match self.source.key().await {
            Err(error) if !settings.methods.contains(&Method::None) => {
                return Err(SessionError::Settings(error));
            }
            key => key.ok(),
        };
        *monitor = Some(address);
        let stream =
            timeout(SILENCE_MAX, TcpStream::connect(address)).await.map_err(|_| SessionError::Silent)??;
        stream.set_nodelay(true)?;
        let [a, b, c, d, ..] = self::random()?;
        let session = Session::new(monitor::Params {
            peer,
            name: settings.name.clone(),
            key,
            methods: settings.methods.clone(),
            modes: settings.monitor_modes.clone(),
            // If the monitor refuses this identity, the next session asks for a new one.
            previous: self.identity.take(),
            nonce: u32::from_le_bytes([a, b, c, d]),
            global_seq: self.service.next_global_seq(),
            random,
        });
        let mut active = Active {
            follower: self,
            address,
            settings,
            session,
            map: None,
            tickets: None,
            renewal: None,
            auth_epoch: None,
            epoch_request: None,
        };
        active.serve(stream).await
    }
}

/// When the tickets have to be renewed.
#[derive(Clone, Copy)]
struct Renewal {
    /// `None` once the renewal has been requested.
    due: Option<Instant>,
    expires: Instant,
}

/// One monitor session.
struct Active<'a, 'b, S> {
    follower: &'a mut Follower<'b, S>,
    address: SocketAddr,
    settings: Settings,
    session: Session,
    map: Option<OsdMap>,
    tickets: Option<Tickets>,
    renewal: Option<Renewal>,
    auth_epoch: Option<u32>,
    /// The outstanding request for the newest epoch, and the last call of `Service::newest_epoch` that it answers.
    epoch_request: Option<(u64, u64)>,
}

impl<S: SettingsSource> Active<'_, '_, S> {
    async fn serve(&mut self, mut stream: TcpStream) -> Result<Infallible, SessionError> {
        let (mut reader, mut writer) = stream.split();
        let (mut input, mut events) = (vec![0; INPUT_BYTES], Vec::new());
        let mut epoch_wanted = self.follower.service.epoch_wanted.subscribe();
        let mut tick = tokio::time::interval_at(Instant::now() + TICK, TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_input = Instant::now();
        loop {
            self.request_epoch(*epoch_wanted.borrow_and_update());
            // Input comes before the tick, so that a pause of this process is not taken for the monitor's silence.
            tokio::select! {
                biased;
                sent = writer.write(self.session.output()), if !self.session.output().is_empty() => {
                    self.session.consume_output(sent?);
                }
                received = reader.read(&mut input) => {
                    let received = Some(received?).filter(|len| *len > 0).ok_or(SessionError::Closed)?;
                    last_input = Instant::now();
                    self.session.receive(&input[..received], |event| events.push(event))?;
                    events.drain(..).try_for_each(|event| self.handle(event))?;
                }
                _ = epoch_wanted.changed() => {}
                _ = tick.tick() => self.tick(last_input)?,
            }
        }
    }

    fn request_epoch(&mut self, wanted: u64) {
        let answered = self.follower.service.epoch_answered.borrow().0;
        if self.session.is_ready() && self.epoch_request.is_none() && wanted > answered {
            self.epoch_request = Some((self.session.request_newest_epoch(), wanted));
        }
    }

    fn tick(&mut self, last_input: Instant) -> Result<(), SessionError> {
        let now = Instant::now();
        if now - last_input > SILENCE_MAX {
            return Err(SessionError::Silent);
        }
        if self.follower.source.settings().map_err(SessionError::UnsupportedSettings)? != self.settings {
            return Err(SessionError::Reconfigured);
        }
        if let Some(renewal) = &mut self.renewal {
            if renewal.due.take_if(|due| *due <= now).is_some() {
                self.session.renew_tickets();
            } else if renewal.expires <= now {
                return Err(SessionError::Expired);
            }
        }
        if self.session.is_ready() {
            self.session.keepalive();
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Result<(), SessionError> {
        let service = self.follower.service;
        match event {
            Event::Ready => self.session.subscribe_osdmap(0),
            Event::Tickets { tickets, valid_for } => {
                let now = Instant::now();
                self.renewal = (!valid_for.is_zero())
                    .then(|| {
                        Some(Renewal {
                            due: Some(now.checked_add(valid_for / 4 * 3)?),
                            expires: now.checked_add(valid_for)?,
                        })
                    })
                    .flatten();
                self.tickets = Some(tickets);
                self.follower.identity = self.session.identity();
                service.diagnostics.lock().tickets_received += 1;
                self.publish();
            }
            Event::MonMap { fsid, auth_epoch, addresses, .. } => {
                self.check_cluster(fsid)?;
                // The current monitor is tried last, because the session may end with its failure.
                self.follower.untried = addresses;
                self.follower.untried.sort_by_key(|it| it.socket != Some(self.address));
                if self.auth_epoch.replace(auth_epoch).is_some_and(|before| before < auth_epoch) {
                    self.session.renew_tickets();
                }
            }
            Event::Maps { fsid, full, increments, .. } => {
                self.check_cluster(fsid)?;
                self.map = advance(self.map.take(), &full, &increments)?;
                self.publish();
            }
            Event::NewestEpoch { request, epoch } => {
                if let Some((_, call)) = self.epoch_request.take_if(|(sent, _)| *sent == request) {
                    service.epoch_answered.send_replace((call, epoch));
                }
            }
            Event::KeepaliveAck => {}
        }
        Ok(())
    }

    fn check_cluster(&self, fsid: [u8; 16]) -> Result<(), SessionError> {
        if fsid == self.settings.fsid { Ok(()) } else { Err(SessionError::OtherCluster) }
    }

    /// Hands the map and the tickets to the shards, once both are there. The shards never go back to an older map.
    fn publish(&mut self) {
        let (Some(map), Some(tickets)) = (&self.map, &self.tickets) else { return };
        if map.epoch() < self.follower.newest {
            return;
        }
        self.follower.newest = map.epoch();
        let (service, settings) = (self.follower.service, self.settings.clone());
        service.publish(Some(ClusterView { map: map.clone(), tickets: tickets.clone(), settings }));
        let mut diagnostics = service.diagnostics.lock();
        (diagnostics.monitor, diagnostics.monitor_error) = (Some(self.address), None);
        diagnostics.is_cluster_unsupported = false;
    }
}

/// Returns the newest map that the encoded maps and increments of one message lead to.
fn advance(
    mut map: Option<OsdMap>,
    full: &[(u32, Bytes)],
    increments: &[(u32, Bytes)],
) -> Result<Option<OsdMap>, SessionError> {
    let epoch = |map: &Option<OsdMap>| map.as_ref().map_or(0, OsdMap::epoch);
    if let Some((_, encoded)) = full.iter().filter(|(it, _)| *it > epoch(&map)).max_by_key(|(it, _)| *it) {
        map = Some(OsdMap::decode(encoded)?);
    }
    for (next, encoded) in increments {
        if *next > epoch(&map) {
            map =
                Some(map.filter(|map| map.epoch() + 1 == *next).ok_or(SessionError::MapGap)?.apply(encoded)?);
        }
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn osd_map_increment_without_a_base_map_and_a_damaged_full_map_are_errors() {
        let encoded = [(7, Bytes::from_static(b"not a map"))];
        assert!(matches!(advance(None, &[], &encoded), Err(SessionError::MapGap)));
        assert!(matches!(advance(None, &encoded, &[]), Err(SessionError::Map(_))));
        assert!(matches!(advance(None, &[], &[]), Ok(None)));
    }
}
