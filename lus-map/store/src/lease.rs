//! The leader's lease. Every daemon polls the lease, the leader renews it, and a new leader acquires the lease and the
//! leadership in one atomic write.

use std::sync::Arc;

use lus_map::change::leader;
use lus_map::{Change, ClientAddr, Corrupt, InstanceKey, LEASE_XATTR, Lease, LusMap, MAP_OBJECT};

use crate::commit::{Commit, Committed, LeaseChange, PendingNotify, backoff, lease_value, unknown_outcome};
use crate::error::StoreError;
use crate::objects::{Read, ReadReply, Write};
use crate::store::MapStore;

/// Maximum attempts to write a renewal of the leader's lease when the writes time out and may or may not have been
/// applied.
const RENEW_ATTEMPTS: u32 = 3;
/// Maximum attempts to become the leader when other writers keep committing unrelated map changes first.
const ACQUIRE_ATTEMPTS: u32 = 16;

/// The leader's lease and the map's watchers, which every daemon polls once per
/// [`LEASE_POLL_INTERVAL`](lus_map::liveness::limits::LEASE_POLL_INTERVAL).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseSnapshot {
    /// The current lease, or `None` if there has never been a leader.
    pub lease: Option<Lease>,
    /// Addresses of the RADOS clients that watch the map object.
    pub watchers: Vec<ClientAddr>,
}

/// Outcome of the leader's attempt to renew its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed. Contains the new lease.
    Renewed(Lease),
    /// Another daemon has taken over the leadership. Contains the lease now stored.
    Lost(Option<Lease>),
}

/// Outcome of an attempt to acquire the leadership.
#[derive(Debug)]
pub enum Acquisition {
    /// This daemon is now the leader.
    Acquired {
        /// The map that records the new leader.
        map: Arc<LusMap>,
        /// The new lease, which the leader must keep renewing.
        lease: Lease,
        /// The in-flight notify that announces the new epoch to watchers.
        notified: PendingNotify,
    },
    /// Another daemon acquired the leadership first, or the current leader renewed its lease.
    Lost,
}

impl MapStore {
    /// Reads the leader's lease. Returns `None` if there has never been a leader.
    ///
    /// # Errors
    /// [`StoreError::NoMap`], [`StoreError::Load`] if the lease cannot be decoded, [`StoreError::Ceph`].
    pub async fn read_lease(&self) -> Result<Option<Lease>, StoreError> {
        lease_of(&self.read(Read { xattrs: true, ..Read::default() }).await?)
    }

    /// Lists the RADOS clients that watch the map object. An unresponsive client stays listed until its watch times
    /// out.
    ///
    /// # Errors
    /// [`StoreError::NoMap`], [`StoreError::Ceph`].
    pub async fn watchers(&self) -> Result<Vec<ClientAddr>, StoreError> {
        let listed = self.inner.objects.watchers(MAP_OBJECT).await.map_err(|error| {
            if error.is_not_found() { StoreError::NoMap } else { StoreError::Ceph(error) }
        })?;
        let address = |text: &String| match text.parse() {
            Ok(address) => Some(address),
            Err(error) => {
                // Skipping this watcher is safe: it cannot be a daemon, because no daemon can be registered in the map
                // with an address that does not parse.
                tracing::warn!(%error, "ignoring a map watcher with an invalid address");
                None
            }
        };
        Ok(listed.iter().filter_map(address).collect())
    }

    /// Reads the leader's lease and lists the map object's watchers concurrently.
    ///
    /// # Errors
    /// As [`read_lease`](Self::read_lease) and [`watchers`](Self::watchers).
    pub async fn lease_snapshot(&self) -> Result<LeaseSnapshot, StoreError> {
        let (lease, watchers) = tokio::try_join!(self.read_lease(), self.watchers())?;
        Ok(LeaseSnapshot { lease, watchers })
    }

    /// Renews the leader's lease. `held` is the value last written or read. A renewal creates no map epoch and sends no
    /// notify.
    ///
    /// # Errors
    /// [`StoreError::Unknown`] if RADOS does not respond, [`StoreError::NoMap`], [`StoreError::Load`],
    /// [`StoreError::Ceph`].
    pub async fn renew(&self, held: Lease) -> Result<Renewal, StoreError> {
        let next = held.next();
        let write = Write {
            compare: vec![(LEASE_XATTR, lease_value(held))],
            set_xattrs: vec![(LEASE_XATTR, lease_value(next))],
            ..Write::default()
        };
        for attempt in 0..RENEW_ATTEMPTS {
            match self.inner.objects.write(MAP_OBJECT, write.clone()).await {
                Ok(()) => return Ok(Renewal::Renewed(next)),
                Err(error) if error.is_not_found() => return Err(StoreError::NoMap),
                // Either another daemon took over, or an earlier attempt of ours timed out but was applied.
                Err(error) if error.is_compare_mismatch() => {}
                Err(error) if !error.is_unknown_outcome() => return Err(error.into()),
                Err(_) => backoff(attempt).await,
            }
            match self.read_lease().await {
                Ok(found) if found == Some(next) => return Ok(Renewal::Renewed(next)),
                // The earlier write may still arrive. Resending is safe: whichever write comes second fails the
                // comparison.
                Ok(found) if found == Some(held) => {}
                Ok(found) => return Ok(Renewal::Lost(found)),
                Err(StoreError::Ceph(error)) if error.is_unknown_outcome() => {}
                Err(error) => return Err(error),
            }
        }
        Err(unknown_outcome("no response from RADOS"))
    }

    /// Makes `me` the leader for the election term after `term`, provided that the map is still in `term` and the
    /// leader's lease is still `expected`. A single operation compares and sets both the epoch and the lease.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if `me` is not up, [`StoreError::Contended`]; as [`commit`](Self::commit).
    pub async fn acquire_leadership(
        &self,
        me: &InstanceKey,
        term: u64,
        expected: Option<Lease>,
    ) -> Result<Acquisition, StoreError> {
        for attempt in 0..ACQUIRE_ATTEMPTS {
            let map = self.latest().await?;
            if map.meta().leader_term != term {
                return Ok(Acquisition::Lost);
            }
            let Change::Make { increment, .. } = leader::take(&map, &self.origin(), me)? else {
                unreachable!("a new term is a change");
            };
            let change = LeaseChange { expected, first: Lease::first(term + 1) };
            match self.commit_with(&map, &increment, Some(&change)).await? {
                Commit::Committed(Committed { map, notified }) => {
                    return Ok(Acquisition::Acquired { map, lease: change.first, notified });
                }
                Commit::Lost if self.read_lease().await? != expected => return Ok(Acquisition::Lost),
                Commit::Lost => backoff(attempt).await,
            }
        }
        Err(StoreError::Contended(ACQUIRE_ATTEMPTS))
    }
}

fn lease_of(reply: &ReadReply) -> Result<Option<Lease>, StoreError> {
    let Some(raw) = reply.xattrs.get(LEASE_XATTR) else { return Ok(None) };
    let text = String::from_utf8_lossy(raw);
    let undecodable = |error: lus_map::InvalidName| Corrupt::Undecodable {
        key: format!("xattr {LEASE_XATTR}"),
        why: error.to_string(),
    };
    Ok(Some(text.parse().map_err(undecodable)?))
}
