//! One run of the fence proof against one OSD.
//!
//! 1. A throwaway librados client gets two native connections, as a data client does from two shards, and reads the
//!    object itself. The OSD must keep all three connections, and serve a read on each. This is the control.
//! 2. The client is blocklisted.
//! 3. The OSD must refuse a read with the new epoch, then one with the old epoch, as a daemon that is cut off from the
//!    monitors sends it, and then one on a new connection.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lusd_completion::Errno;
use lusd_rados::osd::{self, Event, Session};
use lusd_rados::pg::OsdId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{ProofBackend, Release, Target, TrialClient, Verdict};
use crate::service::{Client, ClusterView, ObjectRead, Service, random};
use crate::{hooks, shard};

/// Time limit of a whole run.
const TIME_LIMIT: Duration = Duration::from_secs(45);
/// Lifetime of the blocklist entry, which must outlast the run.
const EXPIRE: Duration = Duration::from_secs(60);
/// The transaction IDs of a proof lie above those of the shards, which share its global ID.
const FIRST_TID: u64 = u64::MAX << 8;
/// Size of a connection's receive buffer.
const INPUT_BYTES: usize = 4 << 10;

/// A run that showed neither that the fence holds nor that it does not.
#[derive(Debug)]
pub(super) struct Inconclusive {
    pub(super) error: String,
    /// Whether the run may have changed the OSD map.
    pub(super) has_blocklisted: bool,
}

/// Tests the primary OSD of `target`, provided that it is of this `release`.
pub(super) async fn run(
    service: &Service,
    backend: &impl ProofBackend,
    release: &Release,
    target: &Target,
) -> Result<Verdict, Inconclusive> {
    let mut probe =
        Probe { service, release, target, step: String::new(), has_blocklisted: false, tid: FIRST_TID };
    let result =
        timeout(TIME_LIMIT, probe.run(backend)).await.unwrap_or_else(|_| Err("timed out".to_owned()));
    result.map_err(|error| Inconclusive {
        error: format!("{}: {error}", probe.step),
        has_blocklisted: probe.has_blocklisted,
    })
}

struct Probe<'a> {
    service: &'a Service,
    release: &'a Release,
    target: &'a Target,
    /// The current step, for the error message.
    step: String,
    has_blocklisted: bool,
    tid: u64,
}

impl<'a> Probe<'a> {
    async fn run(&mut self, backend: &impl ProofBackend) -> Result<Verdict, String> {
        // Without a monitor session, a new client would only hang.
        self.step = "waiting for the OSD map".to_owned();
        self.view(0).await?;
        self.step = "connecting a throwaway client".to_owned();
        let trial = backend.connect().await?;
        let client = trial.identity();
        self.step = "locating the object".to_owned();
        let view = self.view(0).await?;
        let (osd, before) = self.locate(&view, &client)?;

        self.step = format!("reading from osd.{osd} before the fence");
        let mut first = self.connect(&view, &client, osd, 0).await?;
        let mut second = self.connect(&view, &client, osd, 1).await?;
        if trial.version(osd).await.map(|version| hooks::version(osd, version))? != self.release.version {
            return Err("this OSD is of another version".to_owned());
        }
        self.release.features.store(first.session.peer_features().unwrap_or(0), Relaxed);
        trial.read(self.target).await?;
        // As on a shard, only a replicated pool gets sparse reads.
        let is_sparse = before.shard.is_none();
        if !self.is_served(&mut first, before, false).await?
            || !self.is_served(&mut second, before, is_sparse).await?
        {
            return Err("the client is already blocklisted".to_owned());
        }

        (self.step, self.has_blocklisted) = ("blocklisting the throwaway client".to_owned(), true);
        trial.blocklist(EXPIRE).await?;
        let view = self.view(self.service.newest_epoch().await).await?;

        self.step = format!("reading from osd.{osd} after the fence");
        let (primary, after) = self.locate(&view, &client)?;
        if primary != osd {
            return Err("the object has moved to another OSD".to_owned());
        }
        // The OSD catches up with the first read's epoch before it replies, so it knows of the fence from then on.
        let served = if self.is_served(&mut first, after, false).await? {
            "a native read"
        } else if self.is_served(&mut second, before, is_sparse).await? {
            "a native read with an old epoch"
        } else {
            let mut third = self.connect(&view, &client, osd, 2).await?;
            if !self.is_served(&mut third, after, false).await? {
                let detail = format!(
                    "osd.{osd} refused the native reads of a blocklisted client in epoch {}",
                    after.epoch
                );
                return Ok(Verdict { has_passed: true, detail });
            }
            "a new native connection"
        };
        if !trial.is_blocklisted().await? {
            return Err("the blocklist entry has been removed".to_owned());
        }
        let detail = format!("osd.{osd} served {served} of a blocklisted client in epoch {}", after.epoch);
        Ok(Verdict { has_passed: false, detail })
    }

    /// Waits for a monitor session whose map has at least this epoch.
    async fn view(&self, epoch: u32) -> Result<Arc<ClusterView>, String> {
        let mut views = self.service.view.subscribe();
        let view = views.wait_for(|view| view.as_ref().is_some_and(|view| view.map.epoch() >= epoch)).await;
        view.ok().and_then(|view| view.clone()).ok_or_else(|| "no OSD map".to_owned())
    }

    /// Returns the target's primary OSD, and a read of one byte.
    fn locate(
        &self,
        view: &Arc<ClusterView>,
        client: &Arc<Client>,
    ) -> Result<(OsdId, osd::Read<'a>), String> {
        let Target { pool, namespace, name } = self.target;
        let read = ObjectRead { client, min_epoch: 0, pool: *pool, namespace, name, offset: 0, len: 1 };
        let (location, (primary, shard)) =
            shard::locate(view.clone(), &read, self.service).map_err(|reason| reason.name().to_owned())?;
        let (pg, hash, epoch) = (location.pg, location.hash, view.map.epoch());
        Ok((
            primary,
            osd::Read { tid: 0, epoch, pg, shard, hash, namespace, object: name, offset: 0, len: 1 },
        ))
    }

    /// Opens the connection that the shard with this index would open for `client`.
    async fn connect(
        &self,
        view: &ClusterView,
        client: &Client,
        osd: OsdId,
        shard: usize,
    ) -> Result<Link, String> {
        let peer = view.map.osd_address(osd).ok_or("the OSD is down")?;
        let session = Session::new(osd::Params {
            peer,
            osd,
            own_addresses: client.addresses(shard),
            global_seq: self.service.next_global_seq(),
            modes: client.modes(&view.settings),
            tickets: view.tickets.clone(),
            random: random().map_err(text)?,
        });
        let stream = TcpStream::connect(peer.socket.ok_or("the OSD has no address")?).await.map_err(text)?;
        stream.set_nodelay(true).map_err(text)?;
        let mut link = Link { stream, session };
        link.exchange(|event| (event == Event::Ready).then_some(())).await?;
        Ok(link)
    }

    /// Returns true if the OSD executes the read, and false if it refuses the client as blocklisted.
    async fn is_served(
        &mut self,
        link: &mut Link,
        read: osd::Read<'_>,
        is_sparse: bool,
    ) -> Result<bool, String> {
        self.tid += 1;
        let read = osd::Read { tid: self.tid, ..read };
        let send = if is_sparse { Session::send_sparse_read } else { Session::send_read };
        if !send(&mut link.session, &read) {
            return Err("the read cannot be sent".to_owned());
        }
        link.exchange(|event| match event {
            Event::Reply { tid, result, .. } if tid == read.tid => Some(is_served(result)),
            Event::SparseReply { tid, .. } if tid == read.tid => Some(Ok(true)),
            Event::Backoff { blocked: true, .. } => Some(Err("the PG is not active".to_owned())),
            _ => None,
        })
        .await?
    }
}

/// Interprets the result of a read. An OSD that reports an absent object has executed the read.
fn is_served(result: i32) -> Result<bool, String> {
    if result >= 0 || result == -Errno::ENOENT.raw() {
        Ok(true)
    } else if result == -Errno::ESHUTDOWN.raw() {
        Ok(false)
    } else {
        Err(Errno::from_raw(result).to_string())
    }
}

fn text(error: impl Display) -> String {
    error.to_string()
}

/// A connection with one read at a time.
struct Link {
    stream: TcpStream,
    session: Session,
}

impl Link {
    /// Sends and receives until `select` accepts an event.
    async fn exchange<T>(&mut self, select: impl Fn(Event) -> Option<T>) -> Result<T, String> {
        let (mut input, mut selected) = (vec![0; INPUT_BYTES], None);
        loop {
            let sent = self.session.output().len();
            self.stream.write_all(self.session.output()).await.map_err(text)?;
            self.session.consume_output(sent);
            let received = self.stream.read(&mut input).await.map_err(text)?;
            if received == 0 {
                return Err("the OSD closed the connection".to_owned());
            }
            let on_event = |event| selected = selected.take().or_else(|| select(event));
            self.session.receive(&input[..received], on_event).map_err(text)?;
            if let Some(selected) = selected.take() {
                return Ok(selected);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_blocklist_error_counts_as_a_refusal() {
        assert_eq!([0, -2, -108].map(is_served), [Ok(true), Ok(true), Ok(false)]);
        assert!([-1, -5, -11, -13, osd::REDIRECTED].into_iter().all(|result| is_served(result).is_err()));
    }
}
