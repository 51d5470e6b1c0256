//! The table of health codes, from which health output, its help and `doc/health.md` are generated. Also defines the
//! format in which a daemon reports its own health checks.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::health::Severity;
use crate::map::LusMap;
use crate::value::id::LuId;
use crate::value::time::Timestamp;

/// Key of the JSON-encoded [`Report`] in a daemon's status in Ceph's service map.
pub const STATUS_KEY: &str = "troubles";
/// Key of the daemon's ID in its status in Ceph's service map. The name of the service map entry may differ from that
/// ID.
pub const ID_KEY: &str = "lus_id";
/// Key of the map epoch that the daemon has applied, in its status in Ceph's service map.
pub const EPOCH_KEY: &str = "map_epoch";
/// Key of the name of the pool that holds that map.
pub const POOL_KEY: &str = "map_pool";
/// Key of the daemon's current time in its status in Ceph's service map. The value is in microseconds since the Unix
/// epoch.
pub const CLOCK_KEY: &str = "clock";
/// Key of the lasting reasons why reads are not native, in a daemon's status in Ceph's service map. The value is a JSON
/// object with a description for each reason.
pub const NOT_NATIVE_KEY: &str = "reads_not_native";
/// Key of the JSON-encoded [`IoRates`] in a daemon's status in Ceph's service map.
pub const IO_KEY: &str = "io";
/// Maximum number of problems listed in one health report. The rest are only counted.
pub const REPORTED_MAX: usize = 200;
/// Maximum length of one problem's text in a health report, in bytes.
pub const TEXT_BYTES_MAX: usize = 400;

/// The reads and writes that a daemon has executed in the last seconds. The names are those of `ceph -s`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoRates {
    /// Bytes read per second.
    pub read_bytes_sec: u64,
    /// Bytes written per second.
    pub write_bytes_sec: u64,
    /// Reads per second.
    pub read_op_per_sec: u64,
    /// Writes per second.
    pub write_op_per_sec: u64,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $code:ident $name:literal $severity:ident, $one:literal, $many:literal, $cause:literal, $remedy:literal;)+) => {
        /// A health check code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $(#[doc = $cause] $code,)+
        }

        impl Code {
            /// All codes, in the order of the documentation.
            pub const ALL: &[Self] = &[$(Self::$code),+];

            fn row(self) -> &'static Row {
                match self {
                    $(Self::$code => &Row {
                        name: $name, severity: Severity::$severity, one: $one, many: $many, cause: $cause, remedy: $remedy,
                    },)+
                }
            }
        }
    };
}

/// The properties of one health code.
struct Row {
    name: &'static str,
    severity: Severity,
    one: &'static str,
    many: &'static str,
    cause: &'static str,
    remedy: &'static str,
}

codes! {
    // Columns: variant, code, severity, singular summary, plural summary, cause, remedy.
    DaemonDown "LUS_DAEMON_DOWN" Warn, "1 daemon is down", "{} daemons are down",
        "a daemon is down or was shut down", "start the daemon, or remove it with lus daemon rm ID";
    DaemonSilent "LUS_DAEMON_SILENT" Warn, "1 daemon does not answer", "{} daemons do not answer",
        "a daemon is marked up in the LUS map but does not respond, or its reports do not reach Ceph's manager", "check the daemon's \
         node, log and network, including the way to the manager";
    DaemonFlapping "LUS_DAEMON_FLAPPING" Warn, "1 daemon is flapping", "{} daemons are flapping",
        "a daemon fails repeatedly, so no logical units are moved back to it", "check the daemon's log for the cause; \
         the warning clears once the daemon is stable";
    DaemonCrashes "LUS_DAEMON_CRASHES" Warn, "1 series of daemon crashes", "{} series of daemon crashes",
        "daemons have crashed or hung repeatedly, and no single disk is known to be the cause; the detail says whether that \
         follows a daemon or a host", "read the reports with ceph crash info ID, or the daemon's log after a hang, and report the \
         bug; drain the daemon, disconnect the host, or release a disk that is named as a candidate; the warning clears 30 minutes \
         after the last crash or hang";
    DaemonStuck "LUS_DAEMON_STUCK" Err, "1 thread is stalled", "{} threads are stalled",
        "a thread or a RADOS client of a daemon does not respond", "check the CPU load, memory and local disks of the \
         daemon's node, and ceph health detail; the daemon restarts by itself unless it is only overloaded";
    DaemonCaps "LUS_DAEMON_CAPS" Err, "1 daemon lacks capabilities", "{} daemons lack capabilities",
        "a daemon's cephx user lacks capabilities that the daemon needs", "run lus daemon auth ID to add the missing capabilities";
    DaemonKey "LUS_DAEMON_KEY" Warn, "1 daemon has a key that the monitors refuse", "{} daemons have keys that the monitors refuse",
        "a daemon's key is refused, missing or unreadable; the daemon keeps running on its old key for a few hours", "update the daemon's keyring with the \
         output of lus daemon auth ID -o -; under cephadm, restart its container when it is ok to stop";
    DaemonSecrets "LUS_DAEMON_SECRETS" Warn, "1 daemon cannot read the secrets", "{} daemons cannot read the secrets",
        "a daemon cannot read the CHAP secrets and NVMe keys; it keeps using the old ones, and refuses hosts that were added since",
        "fix the cause that lus health detail names; the daemon keeps retrying";
    DaemonTurn "LUS_DAEMON_TURN" Warn, "1 daemon is waiting to restart", "{} daemons are waiting to restart",
        "a daemon must restart to use its new key or capabilities, but has waited several minutes for a safe time to restart", "start the daemon named by lus health \
         detail; if the nofailover flag is set, run lus unset nofailover";
    DaemonFenced "LUS_DAEMON_FENCED" Err, "1 daemon is fenced", "{} daemons are fenced",
        "a daemon's address is on the OSD blocklist; the daemon keeps retrying", "find the entry with ceph osd blocklist \
         ls; if LUS did not add it, run ceph osd blocklist rm ADDRESS";
    DaemonLog "LUS_DAEMON_LOG" Warn, "1 daemon cannot write its log", "{} daemons cannot write their log",
        "a daemon cannot write its log and keeps running without it", "free disk space, or give the daemon's user the log file and its directory";
    DaemonMetrics "LUS_DAEMON_METRICS" Warn, "1 daemon cannot export its metrics", "{} daemons cannot export their metrics",
        "a daemon cannot listen on its Prometheus port; disks are still served", "stop the process that uses the port, \
         or change lus_metrics_port";
    DaemonSocket "LUS_DAEMON_SOCKET" Warn, "1 daemon has no admin socket", "{} daemons have no admin socket",
        "a daemon cannot open its admin socket, so `ceph daemon` commands fail; disks are still served", "stop the process that uses the socket, \
         give the daemon's user the socket and its directory, or change admin_socket";
    NvmePortal "LUS_NVME_PORTAL" Warn, "1 NVMe port is closed", "{} NVMe ports are closed",
        "a daemon cannot listen on an NVMe/TCP port, and keeps trying; iSCSI is not affected", "stop the process that uses the port, \
         or change lus_nvme_portals or lus_nvme_discovery_port";
    DaemonFull "LUS_DAEMON_FULL" Warn, "1 portal or daemon is at a resource limit", "{} portals or daemons are at a resource limit",
        "a daemon has reached a limit on open files, threads or memory, or a limit set by an option, so it cannot \
         start, accept more connections, logins or sessions, or buffer command data", "raise the limit named by lus health detail, and restart the daemon";
    DaemonOption "LUS_DAEMON_OPTION" Warn, "1 daemon option is not in effect", "{} daemon options are not in effect",
        "a daemon does not recognize a configuration option or an entry of crush_location, or is not permitted to read the monitors' configuration database; \
         or osd_client_watch_timeout is below 5, or the limit on open files is too low for lus_connections_max, or the removal of \
         librados_thread_count would abort the daemon", "correct the option or the limit, or run lus \
         daemon auth ID; then restart the daemon. For librados_thread_count, run the command that lus health detail names";
    DaemonOldVersion "LUS_DAEMON_OLD_VERSION" Warn, "1 daemon runs an older version", "{} daemons run an older version",
        "a daemon is older than another one, and no upgrade is in progress; hosts that use it lack the newer fixes and features",
        "upgrade and restart the daemon; for a rolling upgrade, run lus upgrade start first";
    DaemonClock "LUS_DAEMON_CLOCK" Warn, "1 daemon has clock skew", "{} daemons have clock skew",
        "the daemons' clocks are not synchronized", "run chrony or another NTP client on all gateway machines";
    DaemonPortal "LUS_DAEMON_PORTAL" Warn, "1 portal has a missing or guessed address", "{} portals have a missing or guessed address",
        "a daemon's portal address is not configured on its node or has no carrier, or the daemon had to guess which of its addresses hosts can reach", "restore the link, or set the option lus_portal or \
         lus_portal_announce to the correct address";
    DaemonLink "LUS_DAEMON_LINK" Warn, "1 link between daemons is down or unstable", "{} links between daemons are down or unstable",
        "a daemon has no connections to other daemons, cannot reach one of them, or keeps losing the connection, \
         usually because jumbo frames are dropped; the daemon cannot forward I/O for the other daemon's disks, \
         and crashes take longer to detect", "use the same MTU on the gateways and \
         the switches between them; make sure that daemons can reach each other's lus_peer_address";
    DaemonCutOff "LUS_DAEMON_CUT_OFF" Warn, "1 network path of a daemon is cut", "{} network paths of daemons are cut",
        "a daemon does not reach the monitors, the OSDs, any other daemon, or the hosts of its floating portals",
        "check the firewall, routes and switch ports of the daemon's node; the daemon recovers by itself";
    DaemonNative "LUS_DAEMON_NATIVE" Warn, "1 daemon has failing native reads", "{} daemons have failing native reads",
        "a daemon's native reads have been failing for a minute, or their fence is unproven; librbd serves them instead, which takes more CPU", "fix the cause named by lus health \
         detail, or set lus_native_io to off";
    NoLeader "LUS_NO_LEADER" Warn, "no leader: failover is not possible", "no leader: failover is not possible",
        "no daemon is the leader, or the leader cannot renew its lease or write the LUS map, so logical units cannot fail over", "wait a few seconds; if this persists, \
         see lus health detail or the daemons' logs";
    FlagSet "LUS_FLAG_SET" Warn, "1 flag is set", "{} flags are set",
        "the noout, nomove or nofailover flag was set with lus set, or an upgrade has begun", "run lus unset FLAG when the flag is no longer \
         needed, or lus upgrade finish";
    FenceMissing "LUS_FENCE_MISSING" Err, "1 fence was missing", "{} fences were missing",
        "RADOS clients that must be fenced are not on the OSD blocklist: their entries were removed, or a daemon \
         cannot add them; LUS keeps retrying", "do not remove blocklist entries made by LUS; if a daemon lacks a capability, \
          run lus daemon auth ID and restart that daemon";
    MapLost "LUS_MAP_LOST" Err, "the LUS map is lost", "the LUS map is lost",
        "the LUS map is missing, or is older than the map that the daemons have already seen", "restore the map from a backup with lus \
         map restore FILE";
    MapDisabled "LUS_MAP_DISABLED" Err, "the LUS map is not enabled: nothing is served", "the LUS map is not enabled: nothing is served",
        "the map was restored from another cluster, whose disks have the same WWNs", "make sure that no host sees the disks of both clusters, then: lus map enable";
    MapPlacement "LUS_MAP_PLACEMENT" Warn, "the LUS pool is less available than 1 pool of disks", "the LUS pool is less available than {} pools of disks",
        "the loss of one failure domain can stop the pool with the LUS map, and so every failover, while a pool of disks stays active", "give the LUS \
         pool the CRUSH rule and the size of that pool, with the commands that lus health detail shows";
    MapRefused "LUS_MAP_REFUSED" Err, "1 daemon cannot use the map", "{} daemons cannot use the map",
        "a daemon's version is too old for the LUS map, or the daemon cannot read the map or the list of logged-in hosts, or cannot update a \
         restored map", "see lus health detail for the cause. Upgrade a daemon that is too old, but after a restore, leave the daemons running";
    PoolFull "LUS_POOL_FULL" Warn, "1 pool is full or nearly so", "{} reports of a pool that is full or nearly so",
        "a pool that holds logical units has little or no free space", "add OSDs, raise the pool's quota, or remove data";
    PoolSilent "LUS_POOL_SILENT" Warn, "1 pool does not answer", "{} reports of a pool that does not answer",
        "requests to a pool hang, so a daemon cannot tell whether the pool is full", "repair the inactive placement groups or slow OSDs that Ceph reports";
    LuNoOwner "LUS_LU_NO_OWNER" Err, "1 logical unit has no owner that is up", "{} logical units have no owner that is up",
        "a logical unit is not assigned to any daemon that is up", "start a daemon, or mark one in: lus daemon in ID";
    LuNotServed "LUS_LU_NOT_SERVED" Err, "1 logical unit is not served by its owner", "{} logical units are not served by their owners",
        "the daemon that owns a logical unit has not started serving it within the expected time", "find the cause with lus health detail \
         or lus lu info LU";
    LuStarting "LUS_LU_STARTING" Warn, "1 logical unit is not served yet", "{} logical units are not served yet",
        "the daemon that owns a logical unit is about to serve it, or is waiting for the image's exclusive lock", "wait until the daemon serves the logical unit";
    LuSilent "LUS_LU_SILENT" Err, "1 logical unit is waiting for RADOS", "{} logical units are waiting for RADOS",
        "I/O to a logical unit does not complete: its pool, or one of the pool's placement groups, does not respond", "find the affected OSDs with ceph \
         health detail, and bring them back up; if Ceph is healthy and the image has no rbd_qos_* limit, restart the disk's owner";
    LuHung "LUS_LU_HUNG" Err, "1 logical unit hangs in librbd", "{} logical units hang in librbd",
        "I/O to a logical unit does not complete, although Ceph promptly answers its owner for the same objects", "the disk's \
         owner restarts by itself, unless lus health detail asks you to restart it; report the bug, unless placement groups were created again";
    LuErrors "LUS_LU_ERRORS" Warn, "1 logical unit returns I/O errors", "{} logical units return I/O errors",
        "hosts get I/O errors from a logical unit: its data cannot be read or written, or was partly erased", "see lus health detail for the cause, \
         and ceph health detail for damaged data";
    LuReleased "LUS_LU_RELEASED" Warn, "1 logical unit is released", "{} logical units are released",
        "a disk was released with lus lu release, or for a command such as a rollback; hosts get NOT READY", "wait for that command, or \
         run lus lu reacquire LU to serve the disk again";
    LuSuspended "LUS_LU_SUSPENDED" Err, "1 logical unit is suspended", "{} logical units are suspended",
        "a disk has crashed or hung its owners, so no daemon serves it until the next retry; its hosts wait", "read the reports \
         with ceph crash info ID, or the daemons' logs after a hang, and report the bug; remove the cause, then run lus lu resume LU";
    LuMigrating "LUS_LU_MIGRATING" Warn, "1 logical unit has an unfinished migration", "{} logical units have unfinished migrations",
        "lus lu migrate is copying a disk to another pool, or was interrupted; hosts can still use the disk", "wait for lus lu migrate to finish, or \
         run it again to resume";
    LuOperation "LUS_LU_OPERATION" Warn, "1 operation was interrupted", "{} operations were interrupted",
        "a lus command died while it was changing a disk", "repeat the command, or abandon the operation: lus lu op clear LU";
    LuQuarantined "LUS_LU_QUARANTINED" Err, "1 logical unit is quarantined", "{} logical units are quarantined",
        "an image cannot be opened safely: a pool or parent image that it needs was deleted, it has an unsafe \
         librbd option, a rollback, an import or a migration's preparation is unfinished, another client's persistent cache has writes for it, or opening it hangs; other disks are not affected", "run the command shown by lus health \
         detail, or remove the logical unit: lus lu rm LU";
    LuSuspect "LUS_LU_SUSPECT" Warn, "1 logical unit has hung a daemon", "{} logical units have hung daemons",
        "a daemon hung while opening an image, and the image has not been opened since; the disk may be quarantined \
         (not served) at its next move or failover", "check the image with rbd info, then \
         reopen it with the command shown by lus health detail";
    ForeignHolder "LUS_FOREIGN_HOLDER" Err, "1 logical unit is locked by a non-LUS client", "{} logical units are locked by non-LUS \
     clients",
        "a client outside of LUS holds the lock of an image, so the disk is not served. That client is dead or frozen, has locked the image \
         explicitly, or has had it since before the disk was added or reacquired", "let that client close the image, or stop it and run lus \
         lu takeover LU. Restart an rbd-mirror instead, because a takeover fences all its images. Complete an interrupted flatten with lus \
         lu flatten LU";
    ImageMissing "LUS_IMAGE_MISSING" Warn, "1 logical unit without a readable image", "{} logical units without a readable image",
        "the image of a logical unit cannot be read", "bring the image or its pool back, or remove the logical unit: lus lu rm LU";
    ImageChanged "LUS_IMAGE_CHANGED" Warn, "1 image was changed outside of LUS", "{} images were changed outside of LUS",
        "the image of a logical unit was renamed, trashed, migrated, removed or recreated outside of LUS, or is a non-primary mirror \
         copy", "see lus health detail. A rename needs only the new name. Correct the other changes before the logical unit next moves \
         to another daemon. Promote a copy only if no other site serves the disk";
    ImageOption "LUS_IMAGE_OPTION" Warn, "1 pool or image has an unsafe option", "{} pools or images have an unsafe option",
        "a pool or an image overrides a librbd option, such as rbd_cache, and the affected disks are served only until \
         their next move or failover; or a journal's settings let a failover tear a sector, and the disk stays served", "remove the override: rbd config pool remove POOL OPTION, or rbd config image remove POOL/IMAGE OPTION. For a journal, \
         run the command that lus health detail names between lus lu release and lus lu reacquire";
    MirrorClone "LUS_MIRROR_CLONE" Warn, "1 mirrored disk is a clone", "{} mirrored disks are clones",
        "a cloned image is mirrored, and its copy at the other site may lack data from the parent image", "run lus lu flatten \
         LU --yes-i-really-mean-it, which replaces the copy. That deletes the other site's image, so save it first if the disk was \
         promoted here";
    MirrorResync "LUS_MIRROR_RESYNC" Warn, "1 mirrored disk needs a resync", "{} mirrored disks need a resync",
        "the copy may have wrong data, as after a crash of rbd-mirror in a transfer, or a rollback, a shrink or a flatten by \
         release 1.0.0-rc.1 or earlier", "at the primary site, \
         run lus lu resync LU --yes-i-really-mean-it. If the copy has been promoted since, first save the other site's image, \
         which the resync erases";
    MirrorNoCopy "LUS_MIRROR_NO_COPY" Warn, "1 mirrored disk has no safe copy", "{} mirrored disks have no safe copy",
        "the disk might not survive the loss of this site, because the other site has not finished its first copy or a resync, or \
         one more transfer after that", "let rbd-mirror finish, and take a mirror snapshot; after an interrupted command, run lus lu resync LU; after a forced promotion, first save \
         and resync the other site's image as in doc/site.md";
    MirrorBehind "LUS_MIRROR_BEHIND" Warn, "1 disk's copy has stopped advancing", "{} disks' copies have stopped advancing",
        "the other site's copy is older than 26 hours, a mirror snapshot has waited an hour for its transfer, or no site replays the \
         disk's journal", "repair the schedule of mirror snapshots, or the other site's rbd-mirror; to allow another age instead of both \
         limits, run rbd image-meta set POOL/IMAGE lus_mirror_max_age SECONDS";
    ImageTwice "LUS_IMAGE_TWICE" Warn, "1 image is primary at two sites", "{} images are primary at two sites",
        "a mirrored image is primary at both sites: after a forced promotion, both sites serve the disk and their \
         data diverges; it is only a warning because it also appears for up to a minute after a planned switchover", "serve the disk at one site only; see the section 'Site A is there again' in doc/site.md";
    NvmeHostNoEvents "LUS_NVME_HOST_NO_EVENTS" Warn, "1 NVMe host cannot write", "{} NVMe hosts cannot write",
        "a host sends no Asynchronous Event Request, so LUS cannot tell its current writes from abandoned ones, and \
         refuses them", "reconnect the host, or use an initiator that handles asynchronous events, as Linux does";
    TlsKeyMissing "LUS_TLS_KEY_MISSING" Warn, "1 host lacks its TLS key", "{} hosts lack their TLS keys",
        "a host must use TLS but has no key, as after a restore without the secrets file, so it cannot connect", "give \
         it a key with lus host tls set, or allow plain text with lus host tls rm";
    TlsHopUnencrypted "LUS_TLS_HOP_UNENCRYPTED" Warn, "1 setting exposes the data of TLS hosts", "{} settings expose the data of TLS hosts",
        "a host uses TLS, but its data may travel unencrypted between daemons, to the OSDs, or between OSDs", "set the \
         option that lus health detail names to secure, and restart the daemons that it names; if that network is trusted, mute the check";
    WithdrawnKeyInUse "LUS_WITHDRAWN_KEY_IN_USE" Warn, "1 host is connected without a valid key", "{} hosts are connected without valid keys",
        "a connection began with a CHAP secret or NVMe key that is no longer valid, or before its host needed one. It \
         keeps its access, and its host may be refused at the next login", "give the host its current key, and log its paths out \
         and in one at a time; then end the remaining connections with lus host disconnect TARGET HOST --withdrawn";
    HostRefused "LUS_HOST_REFUSED" Warn, "1 login is refused repeatedly", "{} logins are refused repeatedly",
        "a host's logins are refused repeatedly: its CHAP secret or NVMe key is wrong, it was not added to the target, its \
         address is not allowed, or the target no longer exists", "see lus health detail for the cause \
         and the remedy, or stop the host's login attempts";
    HostTwice "LUS_HOST_TWICE" Warn, "1 host name is used by two hosts", "{} host names are used by two hosts each",
        "two hosts log in with the same iSCSI name, from different addresses or from behind one NAT address, and \
         keep replacing each other's sessions; or one NQN is connected with two host IDs", "give each host a unique iSCSI name, or a unique \
         /etc/nvme/hostnqn and /etc/nvme/hostid";
    HostPaths "LUS_HOST_PATHS" Warn, "1 host has one path only", "{} hosts have one path only",
        "a host has sessions with only one of several daemons, and none through a floating portal that can move", "log the host in to the other daemons' \
         portals and use multipath, or log it in to a floating portal; on an NVMe host, start lus-nvme-connect or run nvme connect-all";
    HostConnection "LUS_HOST_CONNECTION" Warn, "1 connection of a host has failed", "{} connections of hosts have failed",
        "in the last ten minutes, one of an iSCSI session's several connections has timed out, which delayed the \
         session's other commands", "repair the network path from that address, or use multipath with one connection for each session";
    HostDetour "LUS_HOST_DETOUR" Warn, "1 host uses non-optimized paths", "{} hosts use non-optimized paths",
        "a host sends I/O over non-optimized paths, although it is logged in to the daemon that owns the disk", "configure the host's multipath to use \
         ALUA priorities, or use native NVMe multipath; see doc/hosts";
    HostPortals "LUS_HOST_PORTALS" Warn, "1 host has no portal", "{} hosts have no portal",
        "a host is restricted to certain portals, and no daemon that is up has one of them", "start a daemon that has an allowed portal, or \
         allow other portals with lus host portals";
    HostRegistration "LUS_HOST_REGISTRATION" Warn, "1 host has lost a registration", "{} registrations were lost by their hosts",
        "in the last ten minutes, a host got a reservation conflict because its key belongs to an earlier session with another \
         ISID. QEMU's iSCSI driver takes a new ISID at each login", "let the host register again. For a virtual machine, first stop its cluster, \
         remove the old keys with lus lu unreserve, and turn on lus host register-by-name. The warning ends ten minutes after the last conflict";
    PortalNoHolder "LUS_PORTAL_NO_HOLDER" Err, "1 floating portal is not served", "{} floating portals are not served",
        "no daemon that is up has an interface in a floating portal's subnet, or its holder has not configured the address", "start a daemon in that \
         subnet, fix the other problems that lus health detail lists, or remove the portal with lus portal rm ADDRESS";
    PortalNoStandby "LUS_PORTAL_NO_STANDBY" Warn, "1 floating portal cannot fail over", "{} floating portals cannot fail over",
        "no second daemon is up with a portal helper and a working interface in a floating portal's subnet", "restore the link or the \
         address of a second daemon's node in that subnet, or start a daemon there";
    PortalUnreachable "LUS_PORTAL_UNREACHABLE" Warn, "1 probe of a floating portal is failing", "{} probes of floating portals are failing",
        "a floating portal does not answer another daemon's ARP or neighbour discovery probes, so hosts cannot reach it now, or could not after a failover",
        "check the switch ports and VLANs of both nodes; if hosts cannot reach the holder, run lus portal move ADDRESS ID";
    PortalConflict "LUS_PORTAL_CONFLICT" Err, "1 floating portal has an address conflict", "{} floating portals have address conflicts",
        "another machine answers for the address of a floating portal, or a Ceph daemon has bound to it", "remove the address from the machine with the MAC address that lus health \
         detail names, restart the Ceph daemon with public_addr and cluster_addr set, or remove the portal with lus portal rm ADDRESS";
    PortalDaemon "LUS_PORTAL_DAEMON" Warn, "1 problem keeps a daemon from holding floating portals", "{} problems keep daemons from holding floating portals",
        "a daemon's lusd-portal-helper is not running or lacks privileges, or the daemon cannot listen on a floating portal", "start the daemon as root, or \
         with CAP_NET_ADMIN and CAP_NET_RAW; stop any other process that uses the portal's port";
    LocationEmpty "LUS_LOCATION_EMPTY" Warn, "1 preferred location has no daemon", "{} preferred locations have no daemon",
        "a disk, pool or floating portal prefers a location at which no daemon is up and in, so daemons elsewhere serve it", "start a daemon \
         there, correct its option crush_location, or change the preference with lus location set or lus location unset";
    ScheduleBehind "LUS_SCHEDULE_BEHIND" Warn, "1 snapshot schedule is behind", "{} snapshot schedules are behind",
        "a scheduled snapshot is overdue by its interval, but at least 30 seconds and at most 10 minutes", "fix the cause that lus health detail \
         names, or remove the schedule with lus lu schedule rm";
    ScheduleRetention "LUS_SCHEDULE_RETENTION" Warn, "1 schedule cannot remove old snapshots", "{} schedules cannot remove old snapshots",
        "a schedule repeatedly fails to remove a snapshot that has expired and has no clones, or has long waited for a reader, a hold or rbd-mirror", "fix the cause \
         that lus health detail names: let the reader finish, repair mirroring to every site, remove the peer of a lost site, or release the hold. If no backup needs it, remove the snapshot with lus lu snap rm or lus lu group snap rm";
    SnapshotRefused "LUS_SNAPSHOT_REFUSED" Warn, "1 disk has refused a snapshot", "{} disks have refused snapshots",
        "the disk's owner has refused a snapshot that would have had wrong data, as behind slow writes or during an erase; if it was \
         a mirror snapshot, the copy at the other site is falling behind", "fix the cause that lus health detail names; the warning ends \
         with the disk's next snapshot, or after a day";
    MirrorUnchecked "LUS_MIRROR_UNCHECKED" Warn, "1 disk's mirror cannot be checked", "{} disks' mirrors cannot be checked",
        "the image was promoted without lus map promote, and LUS cannot tell whether that has left half of a transfer in it",
        "if the promotion was forced, check the disk's data before you resync the other site; then run rbd image-meta remove \
         POOL/IMAGE lus_unverified";
    SnapshotLeftover "LUS_SNAPSHOT_LEFTOVER" Warn, "1 incomplete snapshot cannot be removed", "{} incomplete snapshots cannot be removed",
        "a group snapshot or scheduled snapshot was interrupted while it was created or removed, and the leader cannot clean it up", "put its \
         disks back into service, flatten its clones and let mirroring catch up, or remove it with lus lu group snap rm";
    LunHigh "LUS_LUN_HIGH" Warn, "1 target is near the Windows LUN limit", "{} targets are near the Windows LUN limit",
        "the LUNs of a target are approaching 254, the highest that Windows supports", "use another target, or log hosts out so that old LUNs can be reused";
    LunUnscanned "LUS_LUN_UNSCANNED" Warn, "1 reused LUN has not been scanned", "{} reused LUNs have not been scanned",
        "Cinder attached a volume under a reused LUN, and the host has not scanned that LUN; it may still have the device of an earlier volume there",
        "detach the volume and attach it again";
    LimitNear "LUS_LIMIT_NEAR" Warn, "1 limit is nearly reached", "{} limits are nearly reached",
        "the map, a target or a daemon has used 80 % of a limit", "remove unused entries, or raise the option that lus health detail \
         names; see doc/sizing.md";
    NoFailover "LUS_NO_FAILOVER" Warn, "1 problem would stop a failover", "{} problems would stop a failover",
        "other daemons are up, but could not take over: they are out, have failed to open the disks, or lack capabilities",
        "run lus daemon in ID; or run lus daemon auth ID and restart that daemon";
}

impl Code {
    /// The stable name of the code, such as `LUS_DAEMON_DOWN`.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// The default severity. An individual check may override it.
    pub fn severity(self) -> Severity {
        self.row().severity
    }

    /// Describes the condition that raises this check.
    pub fn cause(self) -> &'static str {
        self.row().cause
    }

    /// Describes how an administrator can clear this check.
    pub fn remedy(self) -> &'static str {
        self.row().remedy
    }

    /// The one-line summary for `count` affected objects.
    pub fn summary(self, count: usize) -> String {
        match count {
            1 => self.row().one.to_owned(),
            count => self.row().many.replace("{}", &count.to_string()),
        }
    }

    /// Looks up a code by its name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The object that a health problem concerns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HealthSubject {
    /// The reporting daemon itself.
    Daemon,
    /// A logical unit.
    Lu(LuId),
    /// A host.
    Host {
        /// The host's iSCSI name.
        initiator: String,
        /// The target, if the problem concerns only one.
        target: Option<String>,
        /// Distinguishes several problems that one host has under the same health code. Used only inside the daemon,
        /// and not included in its health report.
        key: String,
    },
    /// Another object, by name: a pool, client or portal.
    Named(String),
}

/// One health problem in a daemon's report. The fields are strings so that an older `lus` can display codes from a
/// newer daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCheck {
    /// The health code, as given by [`Code::name`].
    pub code: String,
    /// True for `HEALTH_ERR`, false for `HEALTH_WARN`.
    #[serde(default)]
    pub error: bool,
    /// The ID of the affected LU, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lu: Option<String>,
    /// The name of the affected LU, for readers that do not have the map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The iSCSI name of the affected host, if any. Daemons of version 0.2 do not set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The target that the host's problem concerns, if it concerns only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// When the problem started, in microseconds since the Unix epoch.
    #[serde(default)]
    pub since: u64,
    /// The cause and the remedy.
    pub text: String,
}

impl ReportedCheck {
    /// Builds a report entry, truncating `text` to [`TEXT_BYTES_MAX`].
    pub fn new(code: Code, about: &HealthSubject, since: Timestamp, text: &str) -> Self {
        let (lu, host) = match about {
            HealthSubject::Lu(lu) => (Some(lu.to_string()), None),
            HealthSubject::Host { initiator, .. } => (None, Some(shortened(initiator).to_owned())),
            HealthSubject::Daemon | HealthSubject::Named(_) => (None, None),
        };
        let target = match about {
            HealthSubject::Host { target, .. } => target.as_deref().map(|name| shortened(name).to_owned()),
            _ => None,
        };
        let error = code.severity() == Severity::Err;
        let (code, text) = (code.name().to_owned(), shortened(text).to_owned());
        Self { code, error, lu, name: None, host, target, since: since.0, text }
    }

    /// The problem's severity.
    pub fn severity(&self) -> Severity {
        if self.error { Severity::Err } else { Severity::Warn }
    }

    /// The affected LU, if any.
    pub fn lu(&self) -> Option<LuId> {
        self.lu.as_deref()?.parse().ok()
    }
}

/// Truncates `text` to at most [`TEXT_BYTES_MAX`] bytes, at a character boundary.
pub(crate) fn shortened(text: &str) -> &str {
    let mut end = text.len().min(TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// A daemon's health report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The current problems, at most [`REPORTED_MAX`].
    pub troubles: Vec<ReportedCheck>,
    /// Number of problems omitted from `troubles`.
    #[serde(default)]
    pub more: usize,
}

impl Report {
    /// Fills in the LU names from `map`, and drops problems about LUs that no longer exist.
    #[must_use]
    pub fn with_names(mut self, map: &LusMap) -> Self {
        self.troubles.retain_mut(|trouble| {
            let Some(id) = trouble.lu() else { return true };
            trouble.name = map.lu(&id).map(|lu| lu.name().to_string());
            trouble.name.is_some()
        });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{map_of, with_units};

    #[test]
    fn every_health_code_has_a_unique_name_a_cause_and_a_remedy() {
        for (index, code) in Code::ALL.iter().enumerate() {
            assert_eq!(Code::from_name(code.name()), Some(*code));
            assert!(code.name().starts_with("LUS_"), "{code}");
            assert!(!code.cause().is_empty() && !code.remedy().is_empty(), "{code}");
            assert!(
                Code::ALL[..index].iter().all(|other| other.name() != code.name()),
                "duplicate code {code}"
            );
        }
        assert_eq!(Code::DaemonDown.summary(1), "1 daemon is down");
        assert_eq!(Code::DaemonDown.summary(3), "3 daemons are down");
        assert_eq!(Code::from_name("LUS_NOBODY"), None);
    }

    #[test]
    fn health_report_round_trips_as_json_and_accepts_unknown_codes_and_fields() {
        let lu = LuId(uuid::Uuid::from_u128(7));
        let long = "é".repeat(TEXT_BYTES_MAX);
        let reported = ReportedCheck::new(Code::LuSilent, &HealthSubject::Lu(lu), Timestamp(5), &long);
        assert_eq!(reported.text.len(), TEXT_BYTES_MAX);
        assert_eq!((reported.lu(), reported.severity()), (Some(lu), Severity::Err));
        let report = Report { troubles: vec![reported], more: 2 };
        let json = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<Report>(&json).unwrap(), report);
        // A newer version may add codes and fields, and omit optional fields.
        let later: Report =
            serde_json::from_str(r#"{"troubles":[{"code":"LUS_NEW","text":"x","colour":"red"}],"much":1}"#)
                .unwrap();
        assert_eq!((later.troubles[0].severity(), later.troubles[0].lu()), (Severity::Warn, None));
    }

    #[test]
    fn resolving_lu_ids_to_names_in_a_health_report_drops_the_checks_for_lus_not_in_the_map() {
        let map = with_units(&map_of(&["a"]), 1);
        let about = |n| HealthSubject::Lu(LuId(uuid::Uuid::from_u128(n)));
        let of = |about: &HealthSubject| ReportedCheck::new(Code::LuSilent, about, Timestamp(5), "hangs");
        let report =
            Report { troubles: vec![of(&about(1)), of(&about(9)), of(&HealthSubject::Daemon)], more: 0 };
        let names: Vec<_> = report.with_names(&map).troubles.into_iter().map(|one| one.name).collect();
        assert_eq!(names, [Some("null:u0".to_owned()), None]);
    }
}
