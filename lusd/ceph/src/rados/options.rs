//! Connection settings for a cluster, and the Ceph options that safe image I/O requires.

use std::{ffi::CStr, path::PathBuf};

use crate::MonitorList;

/// The options that a client for image I/O needs, each with its only safe value. They are set before the client
/// connects, and read back afterwards in case the monitors' configuration overrides them. Pool and image overrides are
/// checked too.
///
/// - `rbd_auto_exclusive_lock_until_manual_request`: a write without the lock would silently take the lock from its
///   owner.
/// - `rbd_cache`: an acknowledged write might not be on the OSDs yet, and would be lost when the client is fenced.
/// - `rbd_persistent_cache_mode`: the same applies to the write log on a local disk (`rbd_plugins = pwl_cache`).
/// - `rbd_blocklist_on_break_lock`: without it, the old owner's in-flight writes could overwrite the new owner's data.
/// - `rbd_blocklist_expire_seconds`: with any other value, breaking a lock fails with EINVAL and fences nothing
///   (16.2.15). That is the purpose of [`NO_EVICTION`].
/// - `rbd_read_from_replica_policy`: a replica may return stale data.
/// - `rbd_disable_zero_copy_writes`: a zero-copy write completes only when the messenger releases its buffers. In tests
///   on 16.2.15, such a write that was in flight when the client was fenced did not complete within a minute. Zero copy
///   would save 15 % of the CPU time of a 256 KiB write.
pub(crate) const IMAGE_SAFETY: [(&str, &str); 7] = [
    ("rbd_auto_exclusive_lock_until_manual_request", "false"),
    ("rbd_cache", "false"),
    ("rbd_persistent_cache_mode", "disabled"),
    ("rbd_blocklist_on_break_lock", "true"),
    ("rbd_blocklist_expire_seconds", "0"),
    ("rbd_read_from_replica_policy", "default"),
    ("rbd_disable_zero_copy_writes", "true"),
];

/// Keeps librbd from evicting a lock holder whose watch has expired, for which it has no option. Ceph 16 to 21.2 send an
/// expiry in a form that the monitors reject, so the acquisition fails with EINVAL, and the holder keeps its lock. A release
/// that corrects this fences the holder for ten years, which is safe too. With Ceph's default, the fence would end after an
/// hour, and the holder's old writes could land then.
pub(crate) const NO_EVICTION: (&str, &str) = ("rbd_blocklist_expire_seconds", "315360000");

/// Returns whether `found` is a safe value for an option of [`IMAGE_SAFETY`].
pub(crate) fn is_safe((option, wanted): (&str, &str), found: &str) -> bool {
    found == wanted || (option, found) == NO_EVICTION
}

/// The options that every client has, whatever the configuration says.
///
/// - `rados_replica_read_policy`: a replica may return stale data, and discards the acknowledgement of a notification.
/// - `rbd_op_threads`: with more than librados has, the open of an image replaces the callback threads. For a clone's
///   parent that happens on one of them, which aborts the process.
pub(crate) const FIXED: [(&str, &str); 2] =
    [("rados_replica_read_policy", "default"), ("rbd_op_threads", "1")];

/// The option for the number of librados's callback threads.
pub const CALLBACK_THREADS: &str = "librados_thread_count";

/// The fewest callback threads that a client has, and Ceph's default. When librbd looks for a missing pool or unprotects a
/// snapshot, one of them waits until another has handled the monitors' reply. These waits share a strand, so only one blocks at
/// a time.
pub const CALLBACK_THREADS_MIN: usize = 2;

/// The options that no client takes from the monitors, with the reasons.
const LOCAL: &str = include_str!("local_options.txt");

/// The options that older Ceph releases lack. Those releases behave as if the safe value were set.
pub(crate) const MISSING_IN_OLD_RELEASES: [&str; 1] = ["rados_replica_read_policy"];

/// The objecter's limits on in-flight operations and bytes, which are disabled (0) for image I/O. At a limit,
/// submission blocks until other operations complete, so one hung pool would stall every image of the client
/// indefinitely. Callers enforce their own bounds: the daemon has its buffer pool and command windows.
pub(crate) const THROTTLES: [&str; 2] = ["objecter_inflight_ops", "objecter_inflight_op_bytes"];

/// The options whose defaults we replace for image I/O: the name, Ceph's default and ours. A non-default value from the
/// configuration file or command line is kept.
///
/// - `ms_tcp_prefetch_max_size`: with Ceph's default, the reply to a 4 KiB read takes several system calls. With ours,
///   one call reads several replies.
pub(crate) const DEFAULTS: [(&str, &str, &CStr); 1] = [("ms_tcp_prefetch_max_size", "4096", c"32768")];

/// The size of the entries into which librbd splits a journaled write, with the value that a client for image I/O always
/// has. If the owner dies between two entries, the replay applies only the first. With Ceph's default, that would tear a
/// sector. Ours holds 64 KiB, the largest physical block, after a header of 44 bytes.
pub(crate) const JOURNAL_PAYLOAD: (&str, &CStr) = ("rbd_journal_max_payload_bytes", c"65580");

/// Settings for [`Cluster::connect`](crate::Cluster::connect). Later sources override earlier ones: the configuration
/// file, `CEPH_ARGS`, `argv`, `keyring`, `options`, `monitors`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterOptions {
    /// The configuration file. `None` selects `$CEPH_CONF` or Ceph's default locations.
    pub conf: Option<PathBuf>,
    /// The cluster's local name, almost always `ceph`. Default paths contain it.
    pub cluster: String,
    /// The full cephx entity name, such as `client.lus.a`.
    pub name: String,
    /// The keyring file. `None` selects the one in the configuration.
    pub keyring: Option<PathBuf>,
    /// Ceph options as name-value pairs, applied in order. An unknown name is an error.
    pub options: Vec<(String, String)>,
    /// Ceph's own command-line options (`--mon-host X`, `--debug-ms=1`). An unknown argument is an error.
    pub argv: Vec<String>,
    /// The monitors that a client of this program has seen last.
    pub monitors: MonitorList,
    /// The options that this client does not take from the monitors, besides those that no client does.
    pub local: &'static [&'static str],
    /// Whether to set and verify the options that image I/O requires.
    pub(crate) for_images: bool,
    /// Whether to set [`NO_EVICTION`].
    pub(crate) never_evicts: bool,
}

impl ClusterOptions {
    /// Creates settings for a cephx entity such as `client.admin`, with Ceph's defaults for everything else.
    pub fn new(name: impl Into<String>) -> ClusterOptions {
        ClusterOptions {
            conf: None,
            cluster: "ceph".into(),
            name: name.into(),
            keyring: None,
            options: vec![("admin_socket".into(), String::new())],
            argv: Vec::new(),
            monitors: MonitorList::default(),
            local: &[],
            for_images: false,
            never_evicts: false,
        }
    }

    /// Takes the entity, configuration file and cluster name from `CEPH_ARGS`. The entity defaults to `client.admin`.
    /// librados itself applies `CEPH_CONF`, `CEPH_KEYRING` and the rest of `CEPH_ARGS` on every connect.
    pub fn from_env() -> ClusterOptions {
        let mut options = ClusterOptions::new("client.admin");
        let args = std::env::var("CEPH_ARGS").unwrap_or_default();
        let rest = options.take_args(args.split_whitespace().map(str::to_owned));
        drop(rest);
        options
    }

    /// Allows the client to open images. The options that safe image I/O requires are set and verified on connect.
    #[must_use]
    pub fn for_images(mut self) -> ClusterOptions {
        self.for_images = true;
        // An image's access timestamp then shows only the reads of other programs: see `Pool::has_recent_read`.
        self.option("rbd_atime_update_interval", "0")
            // Otherwise the submitting thread waits for librbd's locks, and one image can stall a whole shard.
            .option("rbd_non_blocking_aio", "true")
            // The shards merge adjacent writes. The scheduler would let only one request for each object reach its OSD.
            .option("rbd_io_scheduler", "none")
    }

    /// Makes [`Image::lock_acquire`](crate::Image::lock_acquire) fail instead of fencing an unresponsive holder. The caller
    /// must then break the lock of a dead client itself.
    #[must_use]
    pub fn without_eviction(mut self) -> ClusterOptions {
        self.never_evicts = true;
        self
    }

    /// Overrides the operation timeouts that a site has set for its other programs. A write that has timed out may still
    /// take effect, so its client would have to be fenced. And the watchdog would take a timeout for a response.
    #[must_use]
    pub fn without_timeouts(self) -> ClusterOptions {
        self.option("rados_osd_op_timeout", "0").option("rados_mon_op_timeout", "0")
    }

    /// Makes librados end each request, and the connection attempt, after `timeout`. For a trial client, which a call
    /// that its caller has abandoned would otherwise keep alive with all its threads.
    #[must_use]
    pub fn with_timeouts(self, timeout: std::time::Duration) -> ClusterOptions {
        ["client_mount_timeout", "rados_mon_op_timeout", "rados_osd_op_timeout"]
            .into_iter()
            .fold(self, |options, name| options.option(name, timeout.as_secs().to_string()))
    }

    /// Tunes the client for the data path: librados gets `threads` messenger threads, and as many callback threads but at
    /// least [`CALLBACK_THREADS_MIN`]. Each further thread costs CPU time, and helps only once one is saturated, above
    /// about 30,000 IOPS.
    #[must_use]
    pub fn tuned(self, threads: usize) -> ClusterOptions {
        let threads = threads.max(1).to_string();
        self.option(CALLBACK_THREADS, threads.clone()).option("ms_async_op_threads", threads)
    }

    /// The names of the options that keep their local values.
    pub(crate) fn local_options(&self) -> impl Iterator<Item = &'static str> {
        let lines = LOCAL.lines().filter(|line| !line.starts_with('#'));
        lines.flat_map(str::split_whitespace).chain(self.local.iter().copied())
    }

    /// Adds one option.
    #[must_use]
    pub fn option(mut self, name: impl Into<String>, value: impl Into<String>) -> ClusterOptions {
        self.options.push((name.into(), value.into()));
        self
    }

    /// Extracts Ceph's standard identity and configuration options from a command line: `--conf/-c FILE`, `--cluster
    /// NAME`, `--name/-n TYPE.ID`, `--id/--user ID` and `--keyring/-k FILE`. Accepts both `--conf=FILE` and `--conf
    /// FILE`, and stops at `--`. Returns the remaining arguments in order, including any option that lacks its value.
    pub fn take_args(&mut self, args: impl IntoIterator<Item = String>) -> Vec<String> {
        let mut rest = Vec::new();
        let mut args = args.into_iter().peekable();
        while let Some(arg) = args.next() {
            if arg == "--" {
                rest.push(arg);
                rest.extend(args);
                return rest;
            }
            let (key, inline) = match arg.split_once('=') {
                Some((key, value)) if key.starts_with("--") => (key, Some(value.to_owned())),
                _ => (arg.as_str(), None),
            };
            if !matches!(
                key,
                "--conf" | "-c" | "--cluster" | "--name" | "-n" | "--id" | "--user" | "--keyring" | "-k"
            ) {
                rest.push(arg);
                continue;
            }
            let Some(value) = inline.or_else(|| args.next()) else {
                rest.push(arg);
                continue;
            };
            match key {
                "--conf" | "-c" => self.conf = Some(value.into()),
                "--cluster" => self.cluster = value,
                "--name" | "-n" => self.name = value,
                "--keyring" | "-k" => self.keyring = Some(value.into()),
                _ => self.name = format!("client.{value}"),
            }
        }
        rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(args: &[&str]) -> (ClusterOptions, Vec<String>) {
        let mut options = ClusterOptions::new("client.admin");
        let rest = options.take_args(args.iter().map(|a| a.to_string()));
        (options, rest)
    }

    #[test]
    fn ceph_user_conf_keyring_and_cluster_arguments_are_consumed_and_the_rest_returned() {
        let (o, rest) = take(&[
            "-c",
            "/x/ceph.conf",
            "status",
            "--id",
            "lus.a",
            "--keyring=/k",
            "--debug-ms",
            "1",
            "--cluster",
            "blue",
        ]);
        assert_eq!(o.conf, Some("/x/ceph.conf".into()));
        assert_eq!(o.name, "client.lus.a");
        assert_eq!(o.keyring, Some("/k".into()));
        assert_eq!(o.cluster, "blue");
        assert_eq!(rest, ["status", "--debug-ms", "1"]);
        assert_eq!(take(&["-n", "client.x"]).0.name, "client.x");
        assert_eq!(take(&["--name=client.y", "--user", "z"]).0.name, "client.z");
    }

    #[test]
    fn ceph_option_without_a_value_or_after_a_double_dash_is_returned_unparsed() {
        assert_eq!(take(&["--id"]).1, ["--id"]);
        let (o, rest) = take(&["a=b", "--", "--id", "x"]);
        assert_eq!(rest, ["a=b", "--", "--id", "x"]);
        assert_eq!(o.name, "client.admin");
    }
}
