//! A RADOS client: one connection to one cluster, with one address by which it can be fenced.

use std::{
    ffi::{CStr, CString, c_char, c_int},
    fmt,
    os::unix::ffi::OsStrExt,
    path::Path,
    ptr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use lusd_ceph_sys as sys;
use tokio::sync::watch;

use crate::{
    ClientAddr, ClusterOptions, Errno, Error, Pool, Result,
    error::{check, cstring, name_cstring},
    rados::config_file::check_config_files,
    rados::descriptors::Descriptors,
    rados::options::{
        CALLBACK_THREADS, CALLBACK_THREADS_MIN, DEFAULTS, FIXED, IMAGE_SAFETY, JOURNAL_PAYLOAD,
        MISSING_IN_OLD_RELEASES, NO_EVICTION, THROTTLES, is_safe,
    },
    rados::pending::Pending,
    rados::pool_limit::{Service, blocking, blocking_with, permit},
    reaper,
};

/// Maximum length of an option value read from librados.
const CONF_VALUE_MAX_BYTES: usize = 1 << 20;
/// Buffer size for an fsid: 36 characters and a NUL.
const FSID_BYTES: usize = 37;

/// A connected RADOS client. Cheap to clone. The connection closes when the last clone, pool, watch and image is
/// dropped; [`Cluster::shutdown`] waits for that.
///
/// Fencing affects everything that is open on a client: once its [address](Cluster::address) is blocklisted, every call
/// fails with [`Errno::ESHUTDOWN`], and the client must be replaced.
///
/// The `async` functions of this crate need tokio. Calls that librados only offers in blocking form run on tokio's
/// blocking threads. Such a call runs to completion even if its future is dropped, and delays runtime shutdown
/// (`Runtime::shutdown_timeout` does not wait).
#[derive(Clone)]
pub struct Cluster {
    pub(crate) inner: Arc<Inner>,
}

/// A `rados_t` that is not shared yet.
struct Handle(sys::rados_t);

// SAFETY: librados locks internally, so a rados_t may be used from any thread.
unsafe impl Send for Handle {}

impl Drop for Handle {
    fn drop(&mut self) {
        // SAFETY: the handle came from rados_create2 and is shut down only here. No object created from it is alive.
        unsafe { sys::rados_shutdown(self.0) }
    }
}

pub(crate) struct Inner {
    handle: sys::rados_t,
    name: String,
    address: ClientAddr,
    fsid: String,
    for_images: bool,
    closed: watch::Sender<bool>,
    replies: AtomicU64,
}

// SAFETY: librados locks internally, so a rados_t may be used from several threads at once.
unsafe impl Send for Inner {}
// SAFETY: as above.
unsafe impl Sync for Inner {}

impl Drop for Inner {
    fn drop(&mut self) {
        let handle = Handle(self.handle);
        let closed = self.closed.clone();
        reaper::run(move || {
            drop(handle);
            closed.send_replace(true);
        });
    }
}

impl Inner {
    pub(crate) fn raw(&self) -> sys::rados_t {
        self.handle
    }

    pub(crate) fn for_images(&self) -> bool {
        self.for_images
    }

    /// Counts an operation that returned `rc`, if an OSD executed it. Other errors may come from librados itself, or
    /// mean that the client is unusable.
    pub(crate) fn count_reply(&self, rc: c_int) {
        if rc >= 0 || rc == -libc::ENOENT || rc == -libc::ECANCELED {
            self.replies.fetch_add(1, Relaxed);
        }
    }
}

impl Cluster {
    /// Connects to the cluster, which takes about 20 ms. If no monitor responds, it fails after `client_mount_timeout`
    /// (5 minutes).
    ///
    /// # Errors
    /// Any error from librados ([`Errno::EACCES`] for a wrong key, [`Errno::ETIMEDOUT`] without a monitor,
    /// [`Errno::ENOENT`] for a missing file or key, `EINVAL` for a bad value, `EMFILE` with too few free descriptors). Also
    /// fails for unknown arguments, and if an option required by [`ClusterOptions::for_images`] has another value.
    pub async fn connect(options: ClusterOptions) -> Result<Cluster> {
        const OP: &str = "rados_connect";
        // The call has a timeout of its own, so it needs no `Pending`.
        let connect =
            move || options.monitors.connect(|monitors| Cluster::connect_blocking(&options, monitors));
        blocking_with(permit(Service::Connect, OP).await?, OP, connect).await
    }

    /// Returns the values that a client with `options` has before it connects, to explain why it could not.
    ///
    /// # Errors
    /// As [`Cluster::connect`] for a bad configuration; [`Errno::ENOENT`] for an option that Ceph does not know.
    pub async fn configured<const N: usize>(
        options: ClusterOptions,
        names: [&'static str; N],
    ) -> Result<[String; N]> {
        blocking(Service::Connect, "rados_conf_get", move || {
            let handle = create(&options)?;
            configure(&handle, &options)?;
            let mut values = [const { String::new() }; N];
            for (value, name) in values.iter_mut().zip(names) {
                *value = conf_get(handle.0, name)?;
            }
            Ok(values)
        })
        .await
    }

    /// `monitors` replaces the configured `mon_host`.
    fn connect_blocking(options: &ClusterOptions, monitors: Option<&str>) -> Result<Cluster> {
        reaper::start().map_err(|error| Error::Os {
            op: "pthread_create",
            object: "ceph-reaper".into(),
            errno: Errno::from_raw(error.raw_os_error().unwrap_or(libc::EAGAIN)),
        })?;
        let handle = create(options)?;
        configure(&handle, options)?;
        if let Some(monitors) = monitors {
            conf_set(&handle, "mon_host", &cstring("option value", monitors)?)?;
        }
        let threads = conf_get(handle.0, "ms_async_op_threads")?.parse().unwrap_or_default();
        let _descriptors = Descriptors::reserve(threads).ok_or_else(|| Error::Os {
            op: "rados_connect",
            object: options.name.clone(),
            errno: Errno::EMFILE,
        })?;
        // SAFETY: the handle is live and not connected yet.
        let connected = check("rados_connect", &options.name, unsafe { sys::rados_connect(handle.0) });
        let configured = |option: &str| conf_get(handle.0, option).unwrap_or_default();
        connected.map_err(|error| match error.errno() {
            Errno::EIO => Error::UnreadableKey { name: options.name.clone() },
            // librados 20.2 also returns ENOENT for a key that it cannot decode, and every version does so if it
            // knows no monitor.
            Errno::ENOENT
                if !configured("mon_host").is_empty()
                    && crate::KeySource::new(options, configured).has_doubtful_key(&options.name) =>
            {
                Error::UnreadableKey { name: options.name.clone() }
            }
            _ => error,
        })?;
        if options.for_images {
            // Check after connecting, when the monitors' configuration has been applied too.
            require_safe(handle.0)?;
        }
        let address = address(&handle)?;
        let fsid = fsid(&handle)?;
        let inner = Inner {
            handle: handle.0,
            name: options.name.clone(),
            address,
            fsid,
            for_images: options.for_images,
            closed: watch::Sender::new(false),
            replies: AtomicU64::new(0),
        };
        std::mem::forget(handle); // `inner` shuts it down now
        Ok(Cluster { inner: Arc::new(inner) })
    }

    /// Shuts this client down. Completes only after every clone, pool, watch and image of the client has been dropped.
    pub async fn shutdown(self) {
        let _pending = Pending::begin("rados_shutdown");
        let mut closed = self.inner.closed.subscribe();
        drop(self);
        // This wait cannot fail early: the background job that shuts the client down keeps a sender until it has sent
        // `true`.
        let _ = closed.wait_for(|closed| *closed).await;
    }

    /// The address by which this client can be blocklisted. Unique to the client and fixed for its lifetime.
    pub fn address(&self) -> ClientAddr {
        self.inner.address
    }

    /// The cephx entity name, such as `client.lus.a`.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The cluster's fsid, a UUID in text form.
    pub fn fsid(&self) -> &str {
        &self.inner.fsid
    }

    /// The global id that the monitors assigned to this client: the 4711 in `client.4711`.
    pub fn instance_id(&self) -> u64 {
        // SAFETY: live, connected handle.
        unsafe { sys::rados_get_instance_id(self.inner.handle) }
    }

    /// The number of [`Pool::read`] and [`Pool::write`] calls that OSDs have executed for this client. The operations
    /// of librbd are not included.
    pub fn replies(&self) -> u64 {
        self.inner.replies.load(Relaxed)
    }

    /// The C API version of the loaded librados (3.0.0 for Ceph 16.2). This is not the Ceph release.
    pub fn librados_version() -> (u32, u32, u32) {
        let (mut major, mut minor, mut extra) = (0, 0, 0);
        // SAFETY: three writable ints.
        unsafe { sys::rados_version(&mut major, &mut minor, &mut extra) };
        (major.unsigned_abs(), minor.unsigned_abs(), extra.unsigned_abs())
    }

    /// Returns the effective value of a Ceph option.
    ///
    /// # Errors
    /// [`Errno::ENOENT`] for an option that Ceph does not know, which includes the `lus_*` options.
    pub fn conf_get(&self, option: &str) -> Result<String> {
        conf_get(self.inner.handle, option)
    }

    /// Fails if one of this client's options makes image I/O unsafe.
    pub(crate) fn require_safe(&self) -> Result<()> {
        require_safe(self.inner.handle)
    }

    /// Sends a command to the monitors: JSON such as `{"prefix":"osd stat","format":"json"}`. Returns the output and the status text.
    ///
    /// # Errors
    /// [`Error::MonCommand`] with the monitor's status text and errno (`EACCES` for insufficient caps).
    pub async fn mon_command(&self, command: impl Into<String>) -> Result<(Vec<u8>, String)> {
        self.mon_command_with_input(command.into(), Vec::new()).await
    }

    /// Like [`mon_command`](Self::mon_command), with the input that `ceph -i FILE` would send.
    ///
    /// # Errors
    /// As [`mon_command`](Self::mon_command).
    pub async fn mon_command_with_input(&self, command: String, input: Vec<u8>) -> Result<(Vec<u8>, String)> {
        let inner = self.inner.clone();
        blocking(Service::Monitors(self.instance_id()), "rados_mon_command", move || {
            mon_command(inner.handle, command, &input)
        })
        .await
    }

    /// Like [`mon_command`](Self::mon_command), for a command that the monitors forward to the manager. Such commands
    /// do not hold up the others while no manager answers.
    ///
    /// # Errors
    /// As [`mon_command`](Self::mon_command).
    pub async fn mgr_command(&self, command: String) -> Result<(Vec<u8>, String)> {
        let (inner, service) = (self.inner.clone(), Service::Manager(self.instance_id()));
        blocking(service, "rados_mon_command", move || mon_command(inner.handle, command, &[])).await
    }

    /// Blocklists a client and waits for the OSD map that contains the entry. Any OSD that accepts a later request from
    /// this client already rejects the blocklisted one. `expire` is rounded down to seconds and clamped to between 1
    /// second and 136 years.
    ///
    /// An address that is already blocklisted keeps its original expiry.
    ///
    /// # Errors
    /// [`Errno::EACCES`] for insufficient caps. After any error the client must not be considered fenced.
    pub async fn blocklist_add(&self, client: &ClientAddr, expire: Duration) -> Result<()> {
        let inner = self.inner.clone();
        let client = client.to_string();
        let expire_s = u32::try_from(expire.as_secs()).unwrap_or(u32::MAX).max(1);
        blocking(Service::Monitors(self.instance_id()), "rados_blocklist_add", move || {
            let address = cstring("client address", &client)?;
            // SAFETY: the handle is live. librados only reads the string, although the parameter is not const.
            let rc = unsafe { sys::rados_blocklist_add(inner.handle, address.as_ptr().cast_mut(), expire_s) };
            check("rados_blocklist_add", &client, rc).map(drop)
        })
        .await
    }

    /// Waits until this client has the monitors' latest OSD map.
    ///
    /// # Errors
    /// Any error from librados.
    pub async fn wait_for_latest_osdmap(&self) -> Result<()> {
        let inner = self.inner.clone();
        blocking(Service::OsdMap(self.instance_id()), "rados_wait_for_latest_osdmap", move || {
            // SAFETY: live, connected handle.
            let rc = unsafe { sys::rados_wait_for_latest_osdmap(inner.handle) };
            check("rados_wait_for_latest_osdmap", &inner.name, rc).map(drop)
        })
        .await
    }

    /// The epoch of the monitors' newest OSD map. After [`Cluster::blocklist_add`] it is at or above the epoch that fenced the client.
    ///
    /// # Errors
    /// As [`Cluster::mon_command`]; [`Error::Malformed`] if the reply has no epoch.
    pub async fn osdmap_epoch(&self) -> Result<u32> {
        let (json, _) = self.mon_command(r#"{"prefix":"osd stat","format":"json"}"#).await?;
        let malformed = || Error::Malformed { object: "osd stat".into(), what: "epoch" };
        let value: serde_json::Value = serde_json::from_slice(&json).map_err(|_| malformed())?;
        value.get("epoch").and_then(|e| e.as_u64()).and_then(|e| u32::try_from(e).ok()).ok_or_else(malformed)
    }

    /// Registers this client in the service map, which `ceph -s` shows. `metadata` holds name-value pairs; the name
    /// `daemon_type` selects the group. A client can register only once.
    ///
    /// # Errors
    /// [`Errno::EEXIST`] if this client is already registered; [`Error::InvalidArgument`] for an empty name or an
    /// embedded NUL.
    pub async fn service_register(
        &self,
        service: &str,
        daemon: &str,
        metadata: &[(&str, &str)],
    ) -> Result<()> {
        let inner = self.inner.clone();
        let (service, daemon) = (name_cstring("service", service)?, name_cstring("daemon", daemon)?);
        let metadata = dict(metadata)?;
        blocking(Service::Manager(self.instance_id()), "rados_service_register", move || {
            // SAFETY: the handle is live and connected, the strings are NUL-terminated, and the dictionary ends with an
            // empty name.
            let rc = unsafe {
                sys::rados_service_register(
                    inner.handle,
                    service.as_ptr(),
                    daemon.as_ptr(),
                    metadata.as_ptr().cast(),
                )
            };
            check("rados_service_register", &daemon.to_string_lossy(), rc).map(drop)
        })
        .await
    }

    /// Replaces this client's status in the service map. Does not block: librados sends the status with its next beacon
    /// (every 5 s).
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for an empty name or an embedded NUL; [`Errno::ENOTCONN`] when not connected.
    pub fn service_update_status(&self, status: &[(&str, &str)]) -> Result<()> {
        let status = dict(status)?;
        // SAFETY: live, connected handle; the dictionary ends with an empty name.
        let rc = unsafe { sys::rados_service_update_status(self.inner.handle, status.as_ptr().cast()) };
        check("rados_service_update_status", &self.inner.name, rc).map(drop)
    }

    /// Opens a pool, optionally with one of its namespaces.
    ///
    /// # Errors
    /// [`Errno::ENOENT`] when there is no such pool.
    pub async fn pool(&self, name: &str, namespace: Option<&str>) -> Result<Pool> {
        Pool::open(self.clone(), name.to_owned(), namespace.map(str::to_owned)).await
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cluster({} at {})", self.inner.name, self.inner.address)
    }
}

fn create(options: &ClusterOptions) -> Result<Handle> {
    let cluster = name_cstring("cluster name", &options.cluster)?;
    let name = name_cstring("client name", &options.name)?;
    let mut raw: sys::rados_t = ptr::null_mut();
    // SAFETY: `raw` is a valid out pointer and both strings are NUL-terminated.
    let rc = unsafe { sys::rados_create2(&mut raw, cluster.as_ptr(), name.as_ptr(), 0) };
    check("rados_create2", &options.name, rc)?;
    Ok(Handle(raw))
}

fn configure(handle: &Handle, options: &ClusterOptions) -> Result<()> {
    read_conf(handle, options.conf.as_deref())?;
    // SAFETY: live handle; a null name means CEPH_ARGS.
    check("rados_conf_parse_env", "CEPH_ARGS", unsafe { sys::rados_conf_parse_env(handle.0, ptr::null()) })?;
    parse_argv(handle, &options.argv)?;
    if let Some(keyring) = &options.keyring {
        conf_set(handle, "keyring", &path_cstring("keyring", keyring)?)?;
    }
    for (option, value) in &options.options {
        conf_set(handle, option, &cstring("option value", value)?)?;
    }
    for option in ["keyring", "keyfile"] {
        check_config_files(&conf_get(handle.0, option).unwrap_or_default())?;
    }
    if options.for_images {
        set_all(handle, &IMAGE_SAFETY)?;
        if options.never_evicts {
            set_all(handle, &[NO_EVICTION])?;
        }
        for option in THROTTLES {
            conf_set(handle, option, c"0")?;
        }
        conf_set(handle, JOURNAL_PAYLOAD.0, JOURNAL_PAYLOAD.1)?;
        for default in DEFAULTS {
            replace_default(handle, default)?;
        }
    }
    set_all(handle, &FIXED)?;
    if conf_get(handle.0, CALLBACK_THREADS)?.parse().is_ok_and(|count: usize| count < CALLBACK_THREADS_MIN) {
        set_all(handle, &[(CALLBACK_THREADS, &CALLBACK_THREADS_MIN.to_string())])?;
    }
    // A value that the client has set overrides that of the monitors.
    for option in options.local_options() {
        match conf_get(handle.0, option) {
            Err(error) if error.is_not_found() => {}
            value => set_all(handle, &[(option, &value?)])?,
        }
    }
    Ok(())
}

fn set_all(handle: &Handle, options: &[(&str, &str)]) -> Result<()> {
    for (option, value) in options {
        match conf_set(handle, option, &cstring("option value", value)?) {
            Err(error) if error.is_not_found() && MISSING_IN_OLD_RELEASES.contains(option) => {}
            set => set?,
        }
    }
    Ok(())
}

/// Sets an option to our default, if it has Ceph's.
fn replace_default(handle: &Handle, (option, ceph_default, ours): (&str, &str, &CStr)) -> Result<()> {
    if conf_get(handle.0, option).is_ok_and(|found| found == ceph_default) {
        conf_set(handle, option, ours)?;
    }
    Ok(())
}

fn require_safe(handle: sys::rados_t) -> Result<()> {
    for (option, wanted) in IMAGE_SAFETY {
        let found = match conf_get(handle, option) {
            Err(error) if error.is_not_found() && MISSING_IN_OLD_RELEASES.contains(&option) => continue,
            found => found?,
        };
        if !is_safe((option, wanted), &found) {
            return Err(Error::UnsafeOption { option: option.into(), found, wanted, level: "client" });
        }
    }
    Ok(())
}

fn read_conf(handle: &Handle, conf: Option<&Path>) -> Result<()> {
    let named = conf.map(|p| p.display().to_string()).or_else(|| std::env::var("CEPH_CONF").ok());
    named.as_deref().map_or(Ok(()), check_config_files)?;
    let path = conf.map(|conf| path_cstring("configuration file", conf)).transpose()?;
    // SAFETY: the handle is live. The path is NUL-terminated, or null to use CEPH_CONF and the default locations.
    let rc =
        unsafe { sys::rados_conf_read_file(handle.0, path.as_ref().map_or(ptr::null(), |p| p.as_ptr())) };
    if rc == -libc::ENOENT && named.is_none() {
        return Ok(()); // no file in the default locations: CEPH_ARGS or argv may name the monitors
    }
    check("rados_conf_read_file", &named.unwrap_or_else(|| "ceph.conf".into()), rc).map(drop)
}

fn parse_argv(handle: &Handle, argv: &[String]) -> Result<()> {
    let strings = argv.iter().map(|arg| cstring("argument", arg)).collect::<Result<Vec<CString>>>()?;
    // librados skips argv[0], the program name, and returns it among the unparsed arguments.
    let program = c"lusd";
    let mut args: Vec<*const c_char> =
        std::iter::once(program.as_ptr()).chain(strings.iter().map(|s| s.as_ptr())).collect();
    let mut rest: Vec<*const c_char> = vec![ptr::null(); args.len()];
    let argc = c_int::try_from(args.len()).map_err(|_| Error::InvalidArgument { what: "arguments" })?;
    // SAFETY: both arrays hold `argc` pointers. The arguments are NUL-terminated and live as long as `strings`; the
    // pointers returned in `rest` refer to them.
    let rc =
        unsafe { sys::rados_conf_parse_argv_remainder(handle.0, argc, args.as_mut_ptr(), rest.as_mut_ptr()) };
    check("rados_conf_parse_argv_remainder", &argv.join(" "), rc)?;
    let unknown = rest.into_iter().take_while(|p| !p.is_null()).find(|&p| p != program.as_ptr());
    let Some(arg) = unknown else { return Ok(()) };
    // SAFETY: `arg` is one of the non-null pointers passed in above, all of which are still valid.
    let arg = unsafe { CStr::from_ptr(arg) };
    Err(Error::UnknownArgument(arg.to_string_lossy().into_owned()))
}

fn path_cstring(what: &'static str, path: &Path) -> Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| Error::InvalidArgument { what })
}

fn conf_set(handle: &Handle, option: &str, value: &CStr) -> Result<()> {
    let name = name_cstring("option name", option)?;
    // SAFETY: the handle is live and the strings are NUL-terminated.
    let rc = unsafe { sys::rados_conf_set(handle.0, name.as_ptr(), value.as_ptr()) };
    check("rados_conf_set", option, rc).map(drop)
}

fn conf_get(handle: sys::rados_t, option: &str) -> Result<String> {
    let name = name_cstring("option name", option)?;
    let mut buf = vec![0u8; 256];
    loop {
        // SAFETY: the handle is live, the name is NUL-terminated, and `buf` is writable for the length passed.
        let rc = unsafe { sys::rados_conf_get(handle, name.as_ptr(), buf.as_mut_ptr().cast(), buf.len()) };
        if rc == -libc::ENAMETOOLONG && buf.len() < CONF_VALUE_MAX_BYTES {
            buf = vec![0u8; buf.len() * 8];
            continue;
        }
        check("rados_conf_get", option, rc)?;
        return text(&buf).ok_or_else(|| Error::Malformed { object: option.into(), what: "option value" });
    }
}

fn address(handle: &Handle) -> Result<ClientAddr> {
    let mut raw: *mut c_char = ptr::null_mut();
    // SAFETY: the handle is live and connected, and `raw` is a valid out pointer.
    check("rados_getaddrs", "", unsafe { sys::rados_getaddrs(handle.0, &mut raw) })?;
    // SAFETY: librados allocated the string with malloc and passed ownership to us.
    let text = unsafe { take_cstring(raw) };
    text.as_deref()
        .and_then(|t| t.parse().ok())
        .ok_or_else(|| Error::Malformed { object: text.unwrap_or_default(), what: "own address" })
}

fn fsid(handle: &Handle) -> Result<String> {
    let mut buf = [0u8; FSID_BYTES];
    // SAFETY: the handle is live and connected, and `buf` is writable for the length passed.
    let rc = unsafe { sys::rados_cluster_fsid(handle.0, buf.as_mut_ptr().cast(), buf.len()) };
    check("rados_cluster_fsid", "", rc)?;
    text(&buf).ok_or(Error::Malformed { object: "fsid".into(), what: "UUID" })
}

fn mon_command(handle: sys::rados_t, command: String, input: &[u8]) -> Result<(Vec<u8>, String)> {
    let c_command = cstring("mon command", &command)?;
    let mut commands = [c_command.as_ptr()];
    let (mut out, mut out_len, mut status, mut status_len) = (ptr::null_mut(), 0, ptr::null_mut(), 0);
    // SAFETY: the handle is live, the one command is NUL-terminated, the input has the given length, and the four out
    // pointers are valid.
    let rc = unsafe {
        sys::rados_mon_command(
            handle,
            commands.as_mut_ptr(),
            commands.len(),
            input.as_ptr().cast(),
            input.len(),
            &mut out,
            &mut out_len,
            &mut status,
            &mut status_len,
        )
    };
    // SAFETY: librados returned each buffer as null or as a malloc allocation of the given length, without a
    // terminator.
    let (out, status) = unsafe { (take_bytes(out, out_len), take_bytes(status, status_len)) };
    let status = String::from_utf8_lossy(&status).into_owned();
    match crate::checked(rc) {
        Ok(_) => Ok((out, status)),
        Err(errno) => Err(Error::MonCommand { command, status, errno }),
    }
}

/// Copies and frees a buffer that librados allocated.
///
/// # Safety
/// `raw` must be null, or point to `len` bytes from malloc that the caller owns.
pub(crate) unsafe fn take_bytes(raw: *mut c_char, len: usize) -> Vec<u8> {
    if raw.is_null() {
        return Vec::new();
    }
    // SAFETY: guaranteed by the caller.
    unsafe {
        let bytes = std::slice::from_raw_parts(raw.cast::<u8>(), len).to_vec();
        sys::rados_buffer_free(raw);
        bytes
    }
}

/// Copies and frees a string that librados allocated. Returns `None` for null or invalid UTF-8.
///
/// # Safety
/// `raw` must be null, or a NUL-terminated string from malloc that the caller owns.
unsafe fn take_cstring(raw: *mut c_char) -> Option<String> {
    if raw.is_null() {
        return None;
    }
    // SAFETY: guaranteed by the caller.
    unsafe {
        let text = CStr::from_ptr(raw).to_str().ok().map(str::to_owned);
        sys::rados_buffer_free(raw);
        text
    }
}

/// The text before the first NUL.
pub(crate) fn text(buf: &[u8]) -> Option<String> {
    CStr::from_bytes_until_nul(buf).ok()?.to_str().ok().map(str::to_owned)
}

/// Splits `buf` into NUL-terminated names, stopping at the first empty one. Invalid UTF-8 is converted lossily.
pub(crate) fn nul_separated(buf: &[u8]) -> impl Iterator<Item = String> + '_ {
    buf.split(|&b| b == 0)
        .take_while(|name| !name.is_empty())
        .map(|name| String::from_utf8_lossy(name).into_owned())
}

/// Encodes pairs in the service map's dictionary format: `name\0value\0...\0\0`.
fn dict(pairs: &[(&str, &str)]) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for (name, value) in pairs {
        if name.is_empty() || name.contains('\0') || value.contains('\0') {
            return Err(Error::InvalidArgument { what: "service dictionary" });
        }
        for text in [name, value] {
            bytes.extend_from_slice(text.as_bytes());
            bytes.push(0);
        }
    }
    bytes.extend_from_slice(&[0, 0]);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_map_key_value_pairs_are_encoded_with_nul_separators() {
        assert_eq!(dict(&[]).unwrap(), b"\0\0");
        assert_eq!(dict(&[("a", "b"), ("c", "")]).unwrap(), b"a\0b\0c\0\0\0\0");
        for bad in [("", "x"), ("a\0", "x"), ("a", "x\0y")] {
            assert!(dict(&[bad]).is_err());
        }
    }

    #[test]
    fn nul_separated_lists_are_decoded() {
        assert_eq!(nul_separated(b"rbd\0.lus\0\0junk").collect::<Vec<_>>(), ["rbd", ".lus"]);
        assert_eq!(nul_separated(b"").count(), 0);
        assert_eq!(text(b"abc\0def"), Some("abc".into()));
        assert_eq!(text(b"abc"), None);
    }
}
