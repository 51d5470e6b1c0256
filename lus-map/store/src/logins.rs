//! Stores the login record, which lists the hosts that have logged in and may still have LUN numbers cached. Each
//! daemon writes its own keys in one RADOS object. LUN allocation reads the record to avoid reusing a cached number.

use lus_map::sessions::{LIVE_PREFIX, LiveSessions, PortalConnections};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use lus_map::logins::{
    LISTED_PREFIX, LOGINS_OBJECT, MARK_PREFIX, left_key, left_prefix, login_key, target_prefix,
};
use lus_map::upgrade::is_older;
use lus_map::{DaemonId, DaemonInstance, Iqn, Login, LoginWatermark, Logins, LusMap};

use crate::error::StoreError;
use crate::objects::{Objects, OmapRange, Read, Write, write_or_create};

/// Maximum omap entries read or written per operation.
const PAGE_PAIRS: usize = 512;

/// The first version whose daemons mark the record.
const MARKS_SINCE: &str = "1.0.0-rc.1";

fn mark_key(daemon: &DaemonId) -> String {
    format!("{MARK_PREFIX}{daemon}")
}

fn writes_mark(daemon: &DaemonInstance) -> bool {
    !is_older(&daemon.version, MARKS_SINCE)
}

/// Access to the login record, which lists the hosts that may have LUN numbers cached. Cheap to clone.
#[derive(Clone)]
pub struct LoginStore {
    objects: Arc<dyn Objects>,
}

impl LoginStore {
    /// Creates a login store in the map's pool. Pass the result of [`MapStore::objects`](crate::MapStore::objects).
    pub fn new(objects: Arc<dyn Objects>) -> Self {
        Self { objects }
    }

    /// Reads the recorded logins of `targets`.
    ///
    /// Each daemon's watermark (the map epoch up to which it has recorded all logins) is read first. A daemon writes
    /// its logins before its watermark, so reading in the opposite order cannot miss a login up to that epoch.
    ///
    /// # Errors
    /// [`StoreError::Record`] if an entry is corrupt, [`StoreError::Ceph`].
    pub async fn read(&self, targets: &[Iqn]) -> Result<Logins, StoreError> {
        let mut logins = Logins::default();
        self.read_prefix(&mut logins, LISTED_PREFIX).await?;
        for target in targets {
            self.read_prefix(&mut logins, &target_prefix(target)).await?;
        }
        Ok(logins)
    }

    /// Returns the hosts that may have cached LUNs of `replaced`, a map that a restore replaces.
    ///
    /// A lost record looks like an empty one, and later logins create it again. So the record counts only if it has the
    /// [mark](Self::mark) of each daemon. Otherwise, and if it is corrupt, the result stands for all hosts.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn read_for_restore(&self, replaced: &LusMap) -> Result<Logins, StoreError> {
        let (targets, mut marks) = (replaced.targets_with_luns(), BTreeSet::new());
        self.visit(MARK_PREFIX, |key, _| {
            marks.insert(key.to_owned());
            Ok(())
        })
        .await?;
        // An old daemon that has stopped will never write one.
        let mut daemons = replaced.daemons().filter(|daemon| daemon.state.is_up() || writes_mark(daemon));
        if !daemons.all(|daemon| marks.contains(&mark_key(&daemon.id))) {
            return Ok(Logins::of_all_hosts(&targets));
        }
        match self.read(&targets).await {
            Err(StoreError::Record { .. }) => Ok(Logins::of_all_hosts(&targets)),
            read => read,
        }
    }

    /// Marks the record for the daemon `id`, which is about to register in `map`. Does nothing if an earlier instance has
    /// done that since the last restore, so that a lost mark stays missing.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn mark(&self, map: &LusMap, id: &DaemonId) -> Result<(), StoreError> {
        if map.daemon(id).is_some_and(|earlier| writes_mark(earlier) && !map.was_restored_after(earlier)) {
            return Ok(());
        }
        self.write(Write { set_omap: vec![(mark_key(id), Bytes::new())], ..Write::default() }).await
    }

    /// Like [`read`](Self::read), but also returns the open sessions, and the hosts that have logged out.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_with_logouts(&self, targets: &[Iqn]) -> Result<Logins, StoreError> {
        let mut logins = self.read_with_sessions(targets).await?;
        for target in targets {
            self.read_prefix(&mut logins, &left_prefix(target)).await?;
        }
        Ok(logins)
    }

    /// Reads the recorded logins of one host.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_host(&self, target: &Iqn, initiator: &str) -> Result<Vec<Login>, StoreError> {
        let mut logins = Logins::default();
        self.read_prefix(&mut logins, &format!("{}{initiator}/", target_prefix(target))).await?;
        Ok(logins.for_target(target).filter(|login| login.initiator == initiator).cloned().collect())
    }

    /// Reads the sessions that are open now at all daemons.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn read_live(&self) -> Result<LiveSessions, StoreError> {
        let mut live = LiveSessions::default();
        self.visit(LIVE_PREFIX, |key, raw| {
            live.load_entry(key, raw);
            Ok(())
        })
        .await?;
        Ok(live)
    }

    /// Like [`read`](Self::read), but also returns the open sessions, which [`Logins::paths`] needs.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_with_sessions(&self, targets: &[Iqn]) -> Result<Logins, StoreError> {
        let mut logins = self.read(targets).await?;
        logins.live = self.read_live().await?;
        Ok(logins)
    }

    /// Reads the TCP connections that daemons have recorded for the floating portal `portal`.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn read_connections(&self, portal: IpAddr) -> Result<Vec<PortalConnections>, StoreError> {
        let mut all = Vec::new();
        self.visit(&PortalConnections::prefix(portal), |_, raw| {
            all.extend(PortalConnections::decode(portal, raw));
            Ok(())
        })
        .await?;
        Ok(all)
    }

    /// Sets and removes entries of [`lus_map::sessions`], in the given order. An entry without a value is removed.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn update_sessions(&self, entries: &[(String, Option<Vec<u8>>)]) -> Result<(), StoreError> {
        for page in entries.chunks(PAGE_PAIRS) {
            let mut write = Write::default();
            for (key, value) in page {
                match value {
                    Some(value) => write.set_omap.push((key.clone(), Bytes::copy_from_slice(value))),
                    None => write.remove_omap.push(key.clone()),
                }
            }
            self.write(write).await?;
        }
        Ok(())
    }

    async fn read_prefix(&self, logins: &mut Logins, prefix: &str) -> Result<(), StoreError> {
        let corrupt = |source| StoreError::Record { object: LOGINS_OBJECT.to_owned(), source };
        self.visit(prefix, |key, raw| logins.load_entry(key, raw).map_err(corrupt)).await
    }

    /// Calls `each` for every entry whose key starts with `prefix`.
    async fn visit(
        &self,
        prefix: &str,
        mut each: impl FnMut(&str, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut range =
            OmapRange { start_after: String::new(), prefix: prefix.to_owned(), max: PAGE_PAIRS as u64 };
        loop {
            let read = Read { omap: Some(range.clone()), ..Read::default() };
            let page = match self.objects.read(LOGINS_OBJECT, read).await {
                Err(error) if error.is_not_found() => return Ok(()),
                page => page?,
            };
            for (key, raw) in &page.omap {
                each(key, raw)?;
            }
            match page.omap.last_key_value() {
                Some((last, _)) if page.more => range.start_after.clone_from(last),
                _ => return Ok(()),
            }
        }
    }

    /// Records logins. Entries that already exist are left unchanged and cause no write.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn add_logins(&self, logins: &[Login]) -> Result<(), StoreError> {
        for page in logins.chunks(PAGE_PAIRS) {
            let read = Read { keys: page.iter().map(Login::omap_key).collect(), ..Read::default() };
            let existing = match self.objects.read(LOGINS_OBJECT, read).await {
                Err(error) if error.is_not_found() => Default::default(),
                reply => reply?.omap,
            };
            let new = page.iter().map(|login| (login.omap_key(), login));
            let new = new.filter(|(key, _)| !existing.contains_key(key));
            let set_omap: Vec<_> = new.map(|(key, login)| (key, Bytes::from(login.encode()))).collect();
            if !set_omap.is_empty() {
                self.write(Write { set_omap, ..Write::default() }).await?;
            }
        }
        Ok(())
    }

    /// Removes a host's login entries for `target` on each of `daemons`.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn remove_login(
        &self,
        target: &Iqn,
        initiator: &str,
        daemons: impl IntoIterator<Item = &DaemonId>,
    ) -> Result<(), StoreError> {
        let remove_omap = daemons.into_iter().map(|daemon| login_key(target, initiator, daemon)).collect();
        self.write(Write { remove_omap, ..Write::default() }).await
    }

    /// Records an explicit logout: removes the host's login entries on each of `daemons` and stores the logout time,
    /// `left.when`.
    ///
    /// # Errors
    /// As [`remove_login`](Self::remove_login).
    pub async fn record_logout(
        &self,
        left: &Login,
        daemons: impl IntoIterator<Item = &DaemonId>,
    ) -> Result<(), StoreError> {
        let key = |daemon| login_key(&left.target, &left.initiator, daemon);
        let remove_omap = daemons.into_iter().map(key).collect();
        let set_omap = vec![(left.left_key(), Bytes::from(left.encode()))];
        self.write(Write { set_omap, remove_omap, ..Write::default() }).await
    }

    /// Removes the logout entries for the given (target, initiator) pairs.
    ///
    /// # Errors
    /// As [`remove_login`](Self::remove_login).
    pub async fn remove_logouts(&self, hosts: impl Iterator<Item = (&Iqn, &str)>) -> Result<(), StoreError> {
        let keys: Vec<String> = hosts.map(|(target, initiator)| left_key(target, initiator)).collect();
        for page in keys.chunks(PAGE_PAIRS) {
            self.write(Write { remove_omap: page.to_vec(), ..Write::default() }).await?;
        }
        Ok(())
    }

    /// Writes a daemon's watermark: the map epoch up to which the daemon has recorded all its logins.
    pub async fn mark_complete(&self, listed: &LoginWatermark) -> Result<(), StoreError> {
        let set_omap = vec![(listed.omap_key(), Bytes::from(listed.encode()))];
        self.write(Write { set_omap, ..Write::default() }).await
    }

    /// Writes to the RADOS object that lists the logged-in hosts, creating it if necessary.
    async fn write(&self, write: Write) -> Result<(), StoreError> {
        Ok(write_or_create(&*self.objects, LOGINS_OBJECT, write).await?)
    }
}
