//! A pool (and namespace) of a cluster, and its objects.

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_char, c_int},
    fmt, ptr,
    sync::Arc,
};

use bytes::Bytes;
use lusd_ceph_sys as sys;

use crate::{
    ClientAddr, Cluster, Errno, Error, ReadOp, ReadReply, Result, Snapshot, WriteOp,
    error::{check, cstring, name_cstring},
    rados::aio,
    rados::cluster::nul_separated,
    rados::dropped::{DETECTOR, Probing},
    rados::pending::Pending,
    rados::pool_limit::{Service, blocking, blocking_in},
    rados::request::{Access, READ, WRITE},
};

/// Number of omap pairs requested at a time. An OSD returns no more than this (`osd_max_omap_entries_per_request`).
const OMAP_PAGE_PAIRS: u64 = 1024;
/// Number of attempts that [`Pool::snapshot`] makes while the object keeps changing.
const SNAPSHOT_ATTEMPTS: u32 = 16;
/// Maximum total size of the attributes, keys and values that [`Pool::snapshot`] reads.
const SNAPSHOT_MAX_BYTES: usize = 1 << 30;
/// Maximum length of one read step. An RBD data object is 4 MiB by default and 32 MiB at most.
pub const READ_MAX_BYTES: usize = 128 << 20;
/// Maximum size of each buffer (clients, cookies, addresses) when listing lock holders.
const LOCKERS_MAX_BYTES: usize = 1 << 20;

/// A pool, optionally one namespace of it. Cheap to clone.
#[derive(Clone)]
pub struct Pool {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    io: sys::rados_ioctx_t,
    id: i64,
    name: String,
    namespace: String,
    cluster: Cluster,
}

// SAFETY: librados locks internally. An ioctx may be used from several threads at once if its namespace does not
// change, and we set the namespace before sharing it.
unsafe impl Send for Inner {}
// SAFETY: as above. The per-ioctx rados_get_last_version is not used; each completion carries its own version.
unsafe impl Sync for Inner {}

impl Drop for Inner {
    fn drop(&mut self) {
        // SAFETY: this is the last user of the ioctx. The call drops a reference and does not block, so it may run on
        // any thread.
        unsafe { sys::rados_ioctx_destroy(self.io) }
    }
}

impl Inner {
    pub(crate) fn raw(&self) -> sys::rados_ioctx_t {
        self.io
    }

    pub(crate) fn id(&self) -> i64 {
        self.id
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }
}

/// The holder of a lock on an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Locker {
    /// The client's name, such as `client.4711`. The number is its [`Cluster::instance_id`].
    pub client: String,
    /// The cookie that distinguishes the locks of one client, such as `auto 139706964731536` for an image.
    pub cookie: String,
    /// The client's address, for fencing. `None` if it cannot be parsed.
    pub addr: Option<ClientAddr>,
}

impl Pool {
    pub(crate) async fn open(cluster: Cluster, name: String, namespace: Option<String>) -> Result<Pool> {
        let c_name = name_cstring("pool name", &name)?;
        let namespace = namespace.unwrap_or_default();
        let c_namespace = cstring("namespace", &namespace)?;
        blocking(Service::Lookup(cluster.instance_id(), name.clone()), "rados_ioctx_create", move || {
            let mut io: sys::rados_ioctx_t = ptr::null_mut();
            // SAFETY: the handle is live and connected, the name is NUL-terminated, and `io` is a valid out pointer.
            let rc = unsafe { sys::rados_ioctx_create(cluster.inner.raw(), c_name.as_ptr(), &mut io) };
            check("rados_ioctx_create", &name, rc)?;
            // SAFETY: the ioctx is live and not shared yet.
            let id = unsafe {
                sys::rados_ioctx_set_namespace(io, c_namespace.as_ptr());
                // Without FULL_TRY, librados blocks all writes to a full pool, also those of a failover or of an image's
                // removal. With it, Ceph no longer protects its OSDs from an image's data: see `pool_space`.
                sys::rados_set_pool_full_try(io);
                sys::rados_ioctx_get_id(io)
            };
            Ok(Pool { inner: Arc::new(Inner { io, id, name, namespace, cluster }) })
        })
        .await
    }

    /// Opens another handle, whose writes wait while the pool is full.
    pub(crate) async fn without_full_try(&self) -> Result<Pool> {
        let pool = self.cluster().pool_by_id(self.id(), Some(self.namespace())).await?;
        // SAFETY: the ioctx is live and not shared yet.
        unsafe { sys::rados_unset_pool_full_try(pool.inner.io) };
        Ok(pool)
    }

    /// The pool's name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The namespace, empty for the default one.
    pub fn namespace(&self) -> &str {
        &self.inner.namespace
    }

    /// The pool's id.
    pub fn id(&self) -> i64 {
        self.inner.id
    }

    /// The client through which this pool is used.
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// Runs a write operation and returns the object's new version. If the future is dropped, the outcome is
    /// unknown: librados forgets the operation, but an OSD may still execute it.
    ///
    /// # Errors
    /// The error of a failed step (see [`WriteOp`]), or any RADOS error. [`Errno::ETIMEDOUT`] means that the outcome is
    /// unknown. It is also returned for a write that an OSD has dropped.
    pub async fn write(&self, oid: &str, op: WriteOp) -> Result<u64> {
        let _pending = crate::rados::pending::Pending::begin(WRITE);
        let request = self.start_write(oid, &op)?;
        let done = self.await_once(WRITE, oid, (Access::Write, Probing::Backoff), request).await?;
        self.inner.cluster.inner.count_reply(done.rc);
        check(WRITE, oid, done.rc)?;
        Ok(done.version)
    }

    /// Runs a read operation. Dropping the future cancels it.
    ///
    /// # Errors
    /// The error of a failed step (see [`ReadOp`]), such as ENOENT for a missing object; any RADOS error;
    /// [`Error::Malformed`] for keys that are not UTF-8.
    pub async fn read(&self, oid: &str, op: ReadOp) -> Result<ReadReply> {
        self.read_with(oid, op, 0, Probing::Backoff).await
    }

    /// Stats an object to learn whether its OSD answers. If the OSD drops the request, that is noticed within seconds,
    /// however long the request has waited.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn ping(&self, oid: &str) -> Result<()> {
        self.read_with(oid, ReadOp::new().stat(), 0, Probing::Steady).await.map(drop)
    }

    /// Like [`read`](Self::read), but never overtakes this client's earlier writes, as it could during a recovery or a scrub.
    pub(crate) async fn read_after_writes(&self, oid: &str, op: ReadOp) -> Result<ReadReply> {
        self.read_with(oid, op, sys::LIBRADOS_OPERATION_ORDER_READS_WRITES, Probing::Backoff).await
    }

    async fn read_with(&self, oid: &str, op: ReadOp, flags: c_int, probing: Probing) -> Result<ReadReply> {
        let done = self.read_until_answered(READ, oid, probing, || self.start_read(oid, &op, flags)).await?;
        self.inner.cluster.inner.count_reply(done.rc);
        check(READ, oid, done.rc)?;
        done.state.reply(oid, done.version)
    }

    /// Completes once the writes in flight through this handle have, and the client's callback thread has run. Without
    /// such writes no OSD is involved.
    ///
    /// # Errors
    /// Any error from librados.
    pub async fn flush(&self) -> Result<()> {
        const OP: &str = "rados_aio_flush_async";
        // SAFETY: the state keeps the ioctx alive until completion.
        let started = aio::start(self, self.inner.clone(), |completion| unsafe {
            sys::rados_aio_flush_async(self.inner.io, completion)
        });
        let rc = match started {
            Ok(request) => request.await.ok_or(Error::Shutdown { op: OP })?.rc,
            Err(rc) => rc,
        };
        check(OP, self.name(), rc).map(drop)
    }

    /// Reads all attributes, and all omap pairs whose keys begin with `prefix`, from a single version of the object, in
    /// as many pages as needed.
    ///
    /// # Errors
    /// As [`Pool::read`]; [`Error::Unstable`] if the object changes during every attempt.
    pub async fn snapshot(&self, oid: &str, prefix: &str) -> Result<Snapshot> {
        for _ in 0..SNAPSHOT_ATTEMPTS {
            match self.try_snapshot(oid, prefix).await {
                Err(error) if error.is_version_mismatch() => continue,
                result => return result,
            }
        }
        Err(Error::Unstable { object: oid.into(), attempts: SNAPSHOT_ATTEMPTS })
    }

    async fn try_snapshot(&self, oid: &str, prefix: &str) -> Result<Snapshot> {
        let first = self.read(oid, ReadOp::new().xattrs().omap_vals("", prefix, OMAP_PAGE_PAIRS)).await?;
        let mut more = first.more;
        let mut snapshot = Snapshot { version: first.version, xattrs: first.xattrs, omap: first.omap };
        let mut bytes = map_bytes(&snapshot.xattrs) + map_bytes(&snapshot.omap);
        while more {
            let Some((last, _)) = snapshot.omap.last_key_value() else { break };
            let op = ReadOp::new().assert_version(snapshot.version).omap_vals(
                last.clone(),
                prefix,
                OMAP_PAGE_PAIRS,
            );
            let page = self.read(oid, op).await?;
            bytes += map_bytes(&page.omap);
            if bytes > SNAPSHOT_MAX_BYTES {
                return Err(Error::Os { op: "snapshot", object: oid.into(), errno: Errno::E2BIG });
            }
            // Treat an empty page as the last one, so that a broken reply cannot cause an endless loop.
            more = page.more && !page.omap.is_empty();
            snapshot.omap.extend(page.omap);
        }
        Ok(snapshot)
    }

    /// Lists up to `max` objects of this namespace, unordered. Scans the whole pool, so it is meant for tools and
    /// tests.
    ///
    /// # Errors
    /// Any error from librados.
    pub async fn list_objects(&self, max: usize) -> Result<Vec<String>> {
        const OP: &str = "rados_nobjects_list_open";
        let _pending = Pending::begin(OP);
        let list = || {
            let inner = self.inner.clone();
            blocking_in(inner.id, OP, move || list_objects(&inner, max))
        };
        DETECTOR.until_listed(list, || self.probe_placement_groups()).await
    }

    /// Lists the holders of the lock `name` on an object. The list is empty if the lock is free. An image's exclusive
    /// lock is `rbd_lock` on its header object.
    ///
    /// # Errors
    /// ENOENT for a missing object; any other error from librados.
    pub async fn list_lockers(&self, oid: &str, name: &str) -> Result<Vec<Locker>> {
        let inner = self.inner.clone();
        let (c_oid, c_name) = (name_cstring("object name", oid)?, name_cstring("lock name", name)?);
        self.blocking_on("rados_list_lockers", oid, Access::Read, move || {
            list_lockers(&inner, &c_oid, &c_name)
        })
        .await
    }

    /// Breaks a client's lock on an object. This does not fence the client, so blocklist its address first.
    ///
    /// # Errors
    /// ENOENT if that client does not hold the lock; EINVAL for a malformed client name.
    pub async fn break_lock(&self, oid: &str, name: &str, client: &str, cookie: &str) -> Result<()> {
        let inner = self.inner.clone();
        let (c_oid, c_name) = (name_cstring("object name", oid)?, name_cstring("lock name", name)?);
        let (c_client, c_cookie) = (name_cstring("client", client)?, cstring("cookie", cookie)?);
        self.blocking_on("rados_break_lock", oid, Access::Write, move || {
            // SAFETY: the ioctx is live and the strings are NUL-terminated.
            let rc = unsafe {
                sys::rados_break_lock(
                    inner.io,
                    c_oid.as_ptr(),
                    c_name.as_ptr(),
                    c_client.as_ptr(),
                    c_cookie.as_ptr(),
                )
            };
            check("rados_break_lock", &c_oid.to_string_lossy(), rc).map(drop)
        })
        .await
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({}/{})", self.inner.name, self.inner.namespace)
    }
}

fn map_bytes(map: &BTreeMap<String, Bytes>) -> usize {
    map.iter().map(|(k, v)| k.len() + v.len()).sum()
}

fn list_objects(inner: &Inner, max: usize) -> Result<Vec<String>> {
    let mut context: sys::rados_list_ctx_t = ptr::null_mut();
    // SAFETY: the ioctx is live and `context` is a valid out pointer.
    check("rados_nobjects_list_open", &inner.name, unsafe {
        sys::rados_nobjects_list_open(inner.io, &mut context)
    })?;
    let mut names = Vec::new();
    let mut rc = 0;
    while names.len() < max {
        let mut name: *const c_char = ptr::null();
        // SAFETY: the context is live and `name` is a valid out pointer. The locator and namespace pointers may be
        // null.
        rc = unsafe { sys::rados_nobjects_list_next(context, &mut name, ptr::null_mut(), ptr::null_mut()) };
        if rc != 0 {
            break;
        }
        crate::rados::pending::note_progress();
        // SAFETY: on success `name` is NUL-terminated and valid until the next call.
        names.push(unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned());
    }
    // SAFETY: live context, closed once.
    unsafe { sys::rados_nobjects_list_close(context) };
    if rc == -libc::ENOENT {
        Ok(names)
    } else {
        check("rados_nobjects_list_next", &inner.name, rc).map(|_| names)
    }
}

fn list_lockers(inner: &Inner, oid: &CStr, name: &CStr) -> Result<Vec<Locker>> {
    let mut sizes = [256usize; 4];
    loop {
        let [mut tag, mut clients, mut cookies, mut addrs] = sizes.map(|size| vec![0u8; size]);
        let [mut tag_len, mut clients_len, mut cookies_len, mut addrs_len] = sizes;
        let mut exclusive = 0;
        // SAFETY: the ioctx is live, the names are NUL-terminated, and each of the four buffers is passed with its
        // length.
        let rc = unsafe {
            sys::rados_list_lockers(
                inner.io,
                oid.as_ptr(),
                name.as_ptr(),
                &mut exclusive,
                tag.as_mut_ptr().cast(),
                &mut tag_len,
                clients.as_mut_ptr().cast(),
                &mut clients_len,
                cookies.as_mut_ptr().cast(),
                &mut cookies_len,
                addrs.as_mut_ptr().cast(),
                &mut addrs_len,
            )
        };
        let needed = [tag_len, clients_len, cookies_len, addrs_len];
        if rc == -(libc::ERANGE as isize) && needed.iter().all(|&n| n <= LOCKERS_MAX_BYTES) {
            for (size, need) in sizes.iter_mut().zip(needed) {
                *size = need.max(*size) + 1;
            }
            continue;
        }
        let count =
            check("rados_list_lockers", &oid.to_string_lossy(), c_int::try_from(rc).unwrap_or(c_int::MIN))?;
        let lockers = nul_separated(&clients)
            .zip(nul_separated(&cookies))
            .zip(nul_separated(&addrs))
            .map(|((client, cookie), addr)| Locker { client, cookie, addr: addr.parse().ok() })
            .collect::<Vec<_>>();
        return if lockers.len() == count as usize {
            Ok(lockers)
        } else {
            Err(Error::Malformed { object: oid.to_string_lossy().into_owned(), what: "list of lockers" })
        };
    }
}
