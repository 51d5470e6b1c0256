"""The causes that doc/health.md names, each with the test that produces it on a real cluster.

tools/lib/test_health_inventory.py, in the default tier, fails if a code of lus-map/src/health/code.rs has no row here, or if a row's test is gone.
A check fails if it has not seen the codes of its rows (health_coverage.py). A new code, or a new cause of a code, gets one row."""

from typing import NamedTuple


class Cause(NamedTuple):
    """One way to raise a health code."""

    code: str
    cause: str
    # The file of the test, which mentions the code.
    path: str
    # A function of that file that produces the cause.
    function: str


# Marks a cause that only the long form of its check produces.
LONG_FORM = "(QA_FULL=1)"
HEALTH, DAEMONS, DISKS = "qa/checks/health", "qa/checks/health-daemons", "qa/checks/health-disks"
OPERATIONS, QUARANTINE = "qa/checks/operations", "qa/checks/quarantine"
CRASHING = "qa/checks/crashing-disk"
NETWORKS = "qa/checks/portal-networks"
PORTALS, SNAPSHOTS = "qa/checks/floating-portals", "qa/checks/group-snapshots"

CAUSES = (
    Cause("LUS_DAEMON_DOWN", "the daemon died", HEALTH, "down"),
    Cause("LUS_DAEMON_DOWN", "the daemon ended in order", DAEMONS, "portal_address_missing"),
    Cause("LUS_DAEMON_SILENT", "the process is stopped", HEALTH, "silent"),
    Cause("LUS_DAEMON_FLAPPING", "the daemon died three times", DAEMONS, "flapping"),
    Cause("LUS_DAEMON_OLD_VERSION", "two versions are up", "tools/lus/tests/cluster/scripts.rs", "health_names_an_older_daemon_except_during_an_upgrade"),
    Cause("LUS_DAEMON_CRASHES", "one daemon crashes alone", CRASHING, "bad_node"),
    Cause("LUS_DAEMON_CRASHES", "a search is running", CRASHING, "on_a_thread"),
    Cause("LUS_DAEMON_CRASHES", "one host crashes several disks", CRASHING, "what_counts"),
    Cause("LUS_LU_SUSPENDED", "librbd crashes on one disk", CRASHING, "within_a_call"),
    Cause("LUS_DAEMON_STUCK", "a shard stands still", DAEMONS, "thread_stuck"),
    Cause("LUS_DAEMON_STUCK", "a RADOS client stands still", DAEMONS, "thread_stuck"),
    Cause("LUS_DAEMON_CAPS", "no right to the map's pool", HEALTH, "caps"),
    Cause("LUS_DAEMON_CAPS", "no right to an image's pool", "qa/checks/cephx-caps", "check"),
    Cause("LUS_DAEMON_KEY", "the monitors refuse the key", "qa/checks/keys", "check"),
    Cause("LUS_DAEMON_TURN", "a new key (QA_FULL=1)", DAEMONS, "waits_for_turn"),
    Cause("LUS_DAEMON_TURN", "new capabilities (QA_FULL=1)", DAEMONS, "waits_for_turn"),
    Cause("LUS_DAEMON_FENCED", "the machine's address is blocklisted", DAEMONS, "address_blocklisted"),
    Cause("LUS_DAEMON_LOG", "the log file blocks", HEALTH, "log"),
    Cause("LUS_DAEMON_METRICS", "the port is taken", "qa/checks/daemon", "check_metrics"),
    Cause("LUS_DAEMON_SOCKET", "the folder is missing", DAEMONS, "badly_set_up"),
    Cause("LUS_DAEMON_FULL", "too many connections", DAEMONS, "no_room"),
    Cause("LUS_DAEMON_FULL", "too many logins", DAEMONS, "no_room"),
    Cause("LUS_DAEMON_FULL", "too many sessions", DAEMONS, "no_room"),
    Cause("LUS_DAEMON_FULL", "no data memory", DAEMONS, "no_room"),
    Cause("LUS_DAEMON_FULL", "no file descriptors for a connection", DAEMONS, "no_room"),
    # Not produced: a start without threads or memory, which Ceph's libraries usually abort on before the daemon can report it.
    Cause("LUS_DAEMON_FULL", "no file descriptors to start", DAEMONS, "no_room_to_start"),
    Cause("LUS_DAEMON_NATIVE", "the keyring is gone", "qa/checks/native-reads", "failing"),
    Cause("LUS_DAEMON_OPTION", "an unknown option", HEALTH, "misspelled"),
    Cause("LUS_DAEMON_OPTION", "no right to read the configuration", DAEMONS, "badly_set_up"),
    Cause("LUS_DAEMON_OPTION", "a short watch timeout", HEALTH, "check_watch_timeout"),
    Cause("LUS_DAEMON_OPTION", "an invalid crush_location", "qa/checks/stretch", "register_locations"),
    Cause("LUS_LOCATION_EMPTY", "no daemon has the location", "qa/checks/stretch", "configure"),
    Cause("LUS_LOCATION_EMPTY", "the site is lost", "qa/checks/stretch", "_fail_over"),
    Cause("LUS_DAEMON_CLOCK", "the clock is ahead", DAEMONS, "badly_set_up"),
    Cause("LUS_DAEMON_PORTAL", "the machine lacks the address", DAEMONS, "portal_address_missing"),
    Cause("LUS_DAEMON_PORTAL", "the portal's interface has no carrier", NETWORKS, "standby_unplugged"),
    Cause("LUS_DAEMON_PORTAL", "a detected portal has lost its address", NETWORKS, "without_ipv4"),
    Cause("LUS_DAEMON_PORTAL", "only a loopback address matches lus_portal", NETWORKS, "without_ipv4"),
    Cause("LUS_DAEMON_PORTAL", "the machine is on several networks", DAEMONS, "badly_set_up"),
    Cause("LUS_DAEMON_CUT_OFF", "no monitors, OSDs, peers or hosts", "qa/checks/partitions", "survives"),
    Cause("LUS_DAEMON_LINK", "the daemon has no links", HEALTH, "unlinked"),
    Cause("LUS_DAEMON_LINK", "the other daemon is unreachable", DAEMONS, "link_cut"),
    Cause("LUS_DAEMON_LINK", "the link keeps breaking", DAEMONS, "link_cut"),
    Cause("LUS_DAEMON_LINK", "the link loses large frames", DAEMONS, "large_frames_lost"),
    Cause("LUS_NO_LEADER", "no daemon leads", DISKS, "no_leader"),
    Cause("LUS_NO_LEADER", "the lease is unusable", DISKS, "no_leader"),
    Cause("LUS_FLAG_SET", "a flag is set", HEALTH, "flag"),
    Cause("LUS_FENCE_MISSING", "the blocklist was cleared", HEALTH, "cleared"),
    Cause("LUS_FENCE_MISSING", "the leader may not fence", DAEMONS, "cannot_fence"),
    Cause("LUS_MAP_LOST", "the map is gone", HEALTH, "lost"),
    Cause("LUS_MAP_LOST", "the map is older than the daemons'", DISKS, "map_rolled_back"),
    Cause("LUS_MAP_DISABLED", "a restore on another cluster", "qa/checks/map-backup", "bring_elsewhere"),
    Cause("LUS_MAP_REFUSED", "the daemon is too old", DISKS, "map_unusable"),
    Cause("LUS_MAP_REFUSED", "the map is corrupt", DISKS, "map_unusable"),
    Cause("LUS_MAP_REFUSED", "the record of hosts is corrupt", DISKS, "changed_while_down"),
    Cause("LUS_POOL_FULL", "little room", DISKS, "pool_full"),
    Cause("LUS_POOL_FULL", "no room", DISKS, "pool_full"),
    Cause("LUS_POOL_SILENT", "its placement groups are inactive", "qa/checks/one-pool-hangs", "main"),
    Cause("LUS_LU_NO_OWNER", "no daemon is up", DISKS, "changed_while_down"),
    Cause("LUS_LU_NOT_SERVED", "the owner hangs", DISKS, "owner_hangs"),
    Cause("LUS_LU_STARTING", "the owner has not opened the image yet", DISKS, "owner_hangs"),
    Cause("LUS_LU_SILENT", "a placement group is inactive", DISKS, "data_unavailable"),
    Cause("LUS_LU_ERRORS", "an object is unreadable", DISKS, "data_unavailable"),
    Cause("LUS_LU_ERRORS", "a SANITIZE was cut off", DISKS, "changed_while_down"),
    Cause("LUS_LU_RELEASED", "lus lu release", HEALTH, "released"),
    Cause("LUS_LU_MIGRATING", "an interrupted migration", "qa/checks/images", "check_migrated"),
    Cause("LUS_LU_OPERATION", "a killed flatten", OPERATIONS, "killed_flatten"),
    Cause("LUS_LU_QUARANTINED", "a pool of the image or its parent was deleted", QUARANTINE, "data_pool_removed"),
    Cause("LUS_LU_QUARANTINED", "an unsafe option", QUARANTINE, "unsafe_option"),
    Cause("LUS_LU_QUARANTINED", "opening the image hangs", QUARANTINE, "image_hangs"),
    Cause("LUS_LU_QUARANTINED", "the image or its parent is being imported", QUARANTINE, "unfinished_import"),
    Cause("LUS_LU_QUARANTINED", "another client's persistent cache", QUARANTINE, "dirty_cache"),
    Cause("LUS_LU_SUSPECT", "opening the image hung a daemon that was to take it over", QUARANTINE, "image_hangs"),
    Cause("LUS_FOREIGN_HOLDER", "another client holds the lock", "qa/checks/cli", "check_takeover"),
    Cause("LUS_IMAGE_MISSING", "the image was removed", HEALTH, "gone"),
    Cause("LUS_IMAGE_CHANGED", "renamed", HEALTH, "renamed"),
    Cause("LUS_IMAGE_CHANGED", "trashed", DISKS, "changed_while_down"),
    Cause("LUS_IMAGE_CHANGED", "remade", DISKS, "changed_while_down"),
    Cause("LUS_IMAGE_CHANGED", "not primary", "qa/checks/site", "refuse_copy"),
    Cause("LUS_IMAGE_OPTION", "an image or a pool sets rbd_cache", QUARANTINE, "unsafe_option"),
    Cause("LUS_MIRROR_CLONE", "a clone is mirrored", OPERATIONS, "notes"),
    Cause("LUS_MIRROR_RESYNC", "a rollback, a shrink or a flatten", "qa/checks/second-copies", "resync_is_reported"),
    Cause("LUS_MIRROR_RESYNC", "a full copy with an untrimmed snapshot", "qa/checks/second-copies", "first_copy_is_early"),
    Cause("LUS_MIRROR_RESYNC", "the forced removal of a snapshot", "qa/checks/second-copies", "peer_is_down"),
    Cause("LUS_SCHEDULE_RETENTION", "an expired snapshot is not mirrored yet", "qa/checks/second-copies", "schedule_waits"),
    Cause("LUS_MIRROR_UNCHECKED", "the image's header is damaged", "qa/checks/second-copies", "check_fails"),
    Cause("LUS_SNAPSHOT_REFUSED", "RBD's limits delay earlier writes", "qa/checks/second-copies", "snapshot_is_refused"),
    Cause("LUS_IMAGE_TWICE", "a promotion by force", "qa/checks/site", "come_back"),
    Cause("LUS_HOST_REFUSED", "a wrong secret", DISKS, "hosts_misconfigured"),
    Cause("LUS_HOST_REFUSED", "the host was not added", DISKS, "hosts_misconfigured"),
    Cause("LUS_HOST_REFUSED", "the target is gone", HEALTH, "refused"),
    Cause("LUS_HOST_REFUSED", "an address rule excludes the host", "qa/checks/address-rules", "refusals_are_explained"),
    Cause("LUS_SCHEDULE_BEHIND", "a member is released", SNAPSHOTS, "schedule_problems"),
    Cause("LUS_SCHEDULE_RETENTION", "an expired snapshot's former member is released", SNAPSHOTS, "schedule_problems"),
    Cause("LUS_SCHEDULE_RETENTION", "a client keeps an expired snapshot open", "qa/checks/snapshot-retention", "idle_reader"),
    Cause("LUS_SNAPSHOT_LEFTOVER", "a member of an interrupted snapshot is released", SNAPSHOTS, "killed_command"),
    Cause("LUS_HOST_TWICE", "from two addresses", DISKS, "hosts_misconfigured"),
    Cause("LUS_HOST_TWICE", "from behind one address", DISKS, "hosts_misconfigured"),
    Cause("LUS_HOST_PATHS", "a login at one daemon only", DISKS, "hosts_misconfigured"),
    Cause("LUS_HOST_PATHS", "a host lost a session and did not log in again", "qa/checks/host-paths", "live_sessions"),
    Cause("LUS_HOST_DETOUR", "I/O on all paths (QA_FULL=1)", "qa/checks/two-daemons", "check_detour"),
    Cause("LUS_HOST_PORTALS", "the host's only daemon is down", DAEMONS, "portal_address_missing"),
    Cause("LUS_PORTAL_NO_HOLDER", "no daemon is in the portal's subnet", PORTALS, "unusable_addresses"),
    Cause("LUS_PORTAL_NO_HOLDER", "no daemon can activate the portal", PORTALS, "daemon_cannot_hold"),
    Cause("LUS_PORTAL_UNREACHABLE", "a switch port has a carrier but does not forward", NETWORKS, "port_blocked"),
    Cause("LUS_PORTAL_NO_STANDBY", "the only other daemon has no carrier", NETWORKS, "standby_unplugged"),
    Cause("LUS_PORTAL_CONFLICT", "another machine announces the address briefly", NETWORKS, "announcements"),
    Cause("LUS_PORTAL_CONFLICT", "a Ceph daemon has bound to the address", NETWORKS, "ceph_daemon_bound"),
    Cause("LUS_PORTAL_CONFLICT", "another machine has the IPv4 or IPv6 address", PORTALS, "unusable_addresses"),
    Cause("LUS_PORTAL_DAEMON", "the helper lacks its capabilities", PORTALS, "daemon_cannot_hold"),
    Cause("LUS_PORTAL_DAEMON", "another process has the portal's port", PORTALS, "daemon_cannot_hold"),
    Cause("LUS_NVME_PORTAL", "another process has the port", "qa/checks/nvme-admin", "port_in_use"),
    Cause("LUS_NVME_HOST_NO_EVENTS", "a host sends no event request", "qa/checks/nvme-admin", "host_ignores_pings"),
    Cause("LUS_TLS_HOP_UNENCRYPTED", "the default connection modes", "qa/checks/nvme-admin", "tls_key_stays_secret"),
    Cause("LUS_TLS_HOP_UNENCRYPTED", "ms_client_mode changes at run time", "qa/checks/withdrawn-keys", "hop_becomes_plain"),
    Cause("LUS_WITHDRAWN_KEY_IN_USE", "a dropped TLS key", "qa/checks/withdrawn-keys", "tls"),
    Cause("LUS_WITHDRAWN_KEY_IN_USE", "a first CHAP secret", "qa/checks/withdrawn-keys", "chap"),
    Cause("LUS_TLS_KEY_MISSING", "a restore without the secrets file", "qa/checks/nvme-admin", "tls_key_is_lost"),
    Cause("LUS_LUN_HIGH", "239 disks in one target", DISKS, "many_luns"),
    Cause("LUS_LUN_UNSCANNED", "a forced detach leaves a device (QA_FULL=1)", "qa/lib/rest_api/cloud.py", "forced_detach_on_linux"),
    Cause("LUS_LIMIT_NEAR", "the sessions of a daemon", DAEMONS, "no_room"),
    Cause("LUS_NO_FAILOVER", "the other daemon is out", DAEMONS, "standby_unfit"),
    Cause("LUS_NO_FAILOVER", "the other daemon has old capabilities", DAEMONS, "standby_unfit"),
)
