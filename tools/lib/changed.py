"""Maps changed files to the steps of `tools/check --full` that cover them."""

import fnmatch
import pathlib
import subprocess
from collections.abc import Iterable, Sequence

from ui import Failure

EVERYTHING = ("*",)
# In the rules, this name stands for all parts of the simulation.
SIMULATION = "whole simulation"
DATA_PATH = (
    *("suite nvme", "microbench", "hostile peers", "suite clients"),
    *("suite conformance", "suite durability", "qa memory", "qa one-pool-hangs", "qa two-daemons"),
)
PATHS = ("qa floating-portals", "qa host-paths", "qa partitions")
OWNERSHIP = (
    *("whole simulation", "suite thrash", "suite multipath", "suite durability", "suite smoke", "suite admin-model"),
    *("qa two-daemons", "qa restart", "qa many-lus", "qa hung-data-pool", "qa full-osd", "qa images", "qa keys", "qa cephx-caps", "qa revocation", *PATHS),
    *("qa group-snapshots", "qa snapshot-retention", "qa second-copies", "suite failover", "suite stale-write", "suite upgrade"),
)
STALE_WRITES = ("whole simulation", "suite stale-write", "suite nvme", "suite boot", "suite upgrade", "qa paused-host", "qa slow-path", "qa refused-write")
NATIVE = ("qa native-*", "suite clients", "suite thrash", "suite admin-model")
PACKAGES = ("qa packages", "qa rpm", "qa ansible")
MONITORING = ("qa daemon", "qa health*", "qa report")
ADMIN = ("qa cli", "qa manual", "suite admin-model", "qa address-rules", "qa group-snapshots", "qa snapshot-retention", "qa second-copies")
LUS_COMMAND = (*ADMIN, *MONITORING, "qa api", "qa map-backup", "qa released", "qa cephx-caps", "qa site*", "qa two-daemons", "suite auth", *PATHS)

# The first row with a matching pattern decides. `*` also matches `/`. A file that no row matches selects every step.
# The steps are patterns too. `{}` stands for the name that follows the row's first folder.
RULES: tuple[tuple[tuple[str, ...], tuple[str, ...]], ...] = (
    (("lusd/tests/hostile/*", "lusd/tests/data_path/gateway.rs", "lusd/tests/data_path/initiator*"), ("hostile peers",)),
    (("lusd/tests/simulation/*",), ("whole simulation",)),
    (("qa/tests/test_runner.py", "qa/tests/suites/*", "qa/tests/workunits/*"), ("qa runner",)),
    (("lusd/ceph/tests/*", "qa/load/tests/*"), ("timing",)),
    (("qa/lib/san_boot/*", "qa/tasks/lus_boot.py"), ("suite boot",)),
    (("qa/lib/nvme_linux/*", "qa/tasks/lus_nvme.py"), ("suite nvme", "suite nvme procedures", "suite thrash", "suite upgrade")),
    (("qa/lib/mixed_versions.py", "qa/lib/build-released"), ("suite upgrade",)),
    (("qa/lib/slow_relay.py", "qa/lib/late_write.py"), ("qa slow-path", "qa refused-write", "suite boot")),
    (("qa/lib/test_cu.py",), ("suite conformance",)),
    (("qa/lib/health_checks/health_scenarios.py", "qa/clients/fast_clock.c"), ("qa health-*", *PATHS)),
    (("qa/lib/admin.py", "qa/clients/hang_open.c"), ("qa operations", "qa quarantine", *PATHS)),
    (("qa/lib/manual/production_guide.py",), ("qa manual",)),
    (("qa/lib/portals/portal_testbed.py",), (*PATHS, "qa portal-networks")),
    (("qa/lib/host_test/*",), ("qa host-test", "qa host-test-linux")),
    (("qa/lib/no_retry/*", "qa/load/*"), ("qa no-retry",)),
    (("lusd/block/src/copy*", "lusd/tasks/src/forward/copy.rs"), ("qa moved-copy",)),
    (("qa/lib/differential/*.py",), ("qa differential",)),
    (("qa/lib/stretch/*",), ("qa stretch",)),
    (("qa/lib/outages/pools.py",), ("qa host-settings", "qa many-hosts")),
    (("qa/lib/outages/*", "qa/clients/nbd_server.c"), ("qa outages*",)),
    (("qa/lib/crashing.py", "qa/clients/crash_librbd.c"), ("qa crashing-disk", "qa packages")),
    (("qa/lib/cut_off/*",), ("qa partitions",)),
    (("qa/lib/portals/portal_switch.py",), ("qa portal-networks",)),
    (("qa/lib/initiator.py", "qa/clients/session.c"), ("suite admin-model", "qa report", *PATHS)),
    (("qa/lib/admin_model/*", "qa/checks/admin-model"), ("suite admin-model",)),
    (("qa/lib/placement/*", "lusd/rados/examples/placement.rs", "lusd/rados/tests/placement/describe.rs"), ("qa placement",)),
    (("qa/lib/cephadm_lab/*",), ()),
    (("qa/lib/native*",), NATIVE),
    # The default tier covers these completely.
    (("qa/lib/health_checks/health_inventory.py",), ()),
    (("*/tests/*", "*/test_*.py", "doc/internals/*", "qa/*.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "lusd/*.md", "lus-map/*.md", "LICENSE"), ()),
    ((".ci/*", ".gitignore", "clippy.toml", "deny.toml", "pyproject.toml", "rustfmt.toml", "tools/lib/lint.py", "tools/lib/layout.py"), ()),
    (("tools/release", "tools/lib/release*.py", "tools/lib/step-times.json", "tools/README.md", "tools/lus/*README.md"), ()),
    (("SECURITY.md", ".github/*", "tools/site", "tools/mkdocs/*", "tools/lib/site_*.py", "tools/lib/benchmark_chart.py"), ()),
    (("doc/measure.md",), ("qa measure",)),
    (("doc/*", "README.md", "CHANGELOG.md"), ("qa manual", "qa packages", "qa api", "qa site")),
    (("qa/checks/vstart-common.sh",), ("qa vstart-*",)),
    (("qa/checks/*",), ("qa {}",)),
    (("qa/suites/lus/*",), ("suite {}",)),
    (("qa/tasks/*", "qa/workunits/*", "qa/lus/*", "qa/lib/teuth/*", "qa/run"), ("suite *", "qa runner")),
    (("qa/released/*", "qa/lib/released_state.py"), ("qa released", "qa interfaces")),
    (("qa/interfaces/*", "qa/lib/stable_names.py", "qa/lib/spec_samples.py", "tools/lus/spec/src/schema*"), ("qa interfaces",)),
    (("qa/fuzz/*",), ("fuzz",)),
    (("qa/micro/*", "qa/bench/micro*"), ("microbench",)),
    (("qa/bench/*", "qa/simulate", "qa/fresh", "qa/ceph-bugs"), ()),
    (("qa/load/*",), ("qa memory", "qa two-daemons", "qa one-pool-hangs")),
    (("tools/debian/*", "tools/rpm/*", "tools/firewalld/*", "tools/container/*", "tools/package", "tools/lib/package.py", "tools/lib/package_*.py"), PACKAGES),
    (("tools/lib/abi.py", "tools/lib/ceph-16.2-symbols.txt", "tools/needrestart/*", "tools/lib/third_party.py", "tools/lib/cross.py"), PACKAGES),
    (("tools/helm/*",), ("qa kubernetes",)),
    (("tools/ansible/*", "qa/lib/systems/ansible_nodes.py"), ("qa ansible",)),
    (("tools/mgr/*", "tools/monitoring/*", "tools/helm/lus/files/lus-*"), (*MONITORING, "qa packages")),
    (("tools/lib/demo.py", "tools/lib/prebuilt.py"), ("qa vstart-demo",)),
    (("tools/lus/src/api*",), ("qa api",)),
    (("tools/lus/src/config/import*",), (*ADMIN, "qa import-*", "fuzz")),
    (("tools/lus/spec/*", "tools/lus/src/config/spec*", "tools/lus/src/config/executor.rs"), (*ADMIN, "qa ansible", "fuzz")),
    (("tools/lus/src/lu/*", "tools/lus/src/lu.rs"), (*ADMIN, "qa images", "qa api", "qa site", "qa full-osd", "qa released")),
    (("tools/lus/src/cluster/*",), (*LUS_COMMAND, "qa images", "qa full-osd")),
    (("tools/lus/*",), LUS_COMMAND),
    (("qa/lib/nvme_host.py",), ("qa nvme-admin", "qa import-nvmeof", "qa released", "qa slow-path")),
    (("lusd/nvme/*",), ("fuzz", "qa import-nvmeof", "suite nvme", "suite thrash")),
    (("lusd/nvme-tcp/*",), ("qa nvme-admin", "qa import-nvmeof", "suite nvme", "suite thrash", *MONITORING)),
    (
        ("lusd/iscsi/*", "lusd/sam/*", "lusd/scsi/*"),
        (*DATA_PATH, "whole simulation", "fuzz", "qa paused-host", "suite auth", "suite boot", "suite kernel", "suite multipath"),
    ),
    (("lusd/tcp/*", "lusd/iscsi-tcp/*", "lusd/tasks/*"),
     (*DATA_PATH, "whole simulation", "qa paused-host", "suite auth", "suite boot", "suite multipath", "suite thrash", *MONITORING, *PATHS)),
    (("lusd/control/src/owner*", "lusd/control/src/rados*", "lusd/peer/*", "lusd/raft/*"), (*OWNERSHIP, "qa health-*")),
    (("lusd/block/*", "lusd/completion/*", "lusd/rbd/*"), (*DATA_PATH, *OWNERSHIP, *MONITORING, *NATIVE)),
    (("lusd/native/*", "lusd/rados/*"), (*NATIVE, "qa placement", "fuzz", "qa keys", "qa one-pool-hangs")),
    (("lusd/control/src/map*",), (*OWNERSHIP, "qa health*", "qa map-backup", "qa released", "qa portals", "qa site", "suite auth")),
    (("lusd/src/admin*", "lusd/src/metrics*", "lusd/src/log*", "lusd/src/crash*"), (*MONITORING, "microbench", "qa released", "qa one-pool-hangs", *PATHS)),
    (("lusd/control/src/portals*",), ("qa portals", "qa portal-networks", "qa health-daemons", "suite smoke", *PATHS)),
    (("lusd/portal-helper/*",), (*PATHS, "qa portal-networks", "suite thrash", "qa packages")),
)

# Code, and the steps that were written for it. Every matching row adds its steps to those of RULES, so that a broad rule cannot hide them.
WRITTEN_FOR: tuple[tuple[tuple[str, ...], tuple[str, ...]], ...] = (
    (("lus-map/src/admin/failure_domains.rs", "lusd/control/src/map/pool_placement.rs", "tools/lus/src/daemons/init.rs"), ("qa real-nodes",)),
    (("lusd/src/process*",), ("qa real-nodes",)),
    (("lus-map/src/*/location.rs", "lus-map/src/*/placement.rs", "tools/lus/src/daemons/location.rs", "doc/stretch.md"), ("qa stretch",)),
    (("lusd/control/src/map/location.rs", "lusd/control/src/map/reconnect*", "lusd/control/src/watchdog.rs", "qa/lib/cut_off/hosts.py"), ("qa stretch",)),
    (("lusd/block/src/*", "lusd/tasks/src/*", "lusd/sam/src/*", "lusd/tcp/src/*", "lusd/iscsi*/src/*", "lusd/nvme*/src/*"), STALE_WRITES),
    (("lusd/block/src/*", "lusd/tasks/src/*", "lusd/nvme*/src/*", "lusd/control/src/owner*", "qa/lib/nvme_host.py", "qa/clients/session.c"), ("qa no-retry",)),
    (("lusd/tasks/src/forward*", "lusd/tasks/src/task_set/remote*", "lusd/tasks/src/task_set/peer*", "lusd/iscsi-tcp/src/peer_session*"), ("suite failover",)),
    (("lusd/tasks/src/*", "lusd/nvme/src/*", "lusd/control/src/portals/nvme*", "tools/lus/src/access*", "tools/lus/src/daemons/daemon*"), ("qa nvme-admin",)),
    (("lusd/control/src/map/admission.rs", "lus-map/store/src/secrets.rs", "tools/lus/src/config/login_reports.rs"), ("qa admission",)),
    (("lusd/tasks/src/view*", "lusd/iscsi-tcp/src/connection/login*", "lusd/control/src/map/view*"), ("qa address-rules",)),
    (("tools/lus/src/lu*", "tools/lus/src/cluster/image*", "lusd/control/src/owner*"), ("qa operations",)),
    (("lusd/rbd/src/*", "lusd/block/src/work.rs", "lusd/control/src/map/reconcile.rs"), ("qa zero-detection",)),
    (("lusd/tasks/src/*", "lusd/block/src/*", "lusd/rbd/src/*", "lusd/control/src/owner*", "lusd/control/src/watchdog*"), ("qa outages*",)),
    (("tools/lus/src/lu/clone.rs",), ("qa clone-object-size",)),
    (("lusd/nvme/src/copy.rs", "lusd/nvme/src/queue/copy.rs", "qa/lib/nvme_linux/copies.py"), ("suite nvme copy",)),
    (("lusd/control/src/owner*", "lusd/control/src/rados*", "tools/lus/src/lu/migrate*"), ("qa quarantine",)),
    (("lusd/control/src/recovery.rs", "lusd/control/src/map/leader*", "lusd/control/src/rados/lock.rs"), (*OWNERSHIP, "qa outage-end", "qa partitions")),
    (("lusd/control/src/rados/pool_usage*", "lusd/control/src/owner/pool_semaphore*", "lusd/control/src/rados/clients*"), ("qa one-pool-hangs",)),
    (("lusd/nvme-tcp/src/admin/discovery.rs", "qa/lib/nvme_linux/stas.py", "qa/lib/vm/extras.py"), ("suite nvme stas",)),
    (("tools/lus/src/access/lun/*", "qa/lib/pod_disks/*", "doc/hosts/kubernetes.md"), ("qa pod-disks",)),
    (("lusd/ceph/src/monitor_list.rs", "lusd/control/src/map/reconnect*", "lusd/src/config/listen.rs"), ("qa replaced-monitors",)),
    (("lusd/ceph/src/key_source.rs", "lusd/src/app/connect.rs"), ("qa real-nodes",)),
    (("lusd/src/metrics/threads.rs", "tools/lus/src/status/top.rs"), ("qa measure",)),
    (("lusd/block/src/shard/balance.rs", "lusd/tcp/src/listener.rs", "lusd/src/links.rs"), ("qa shards",)),
    (("lusd/block/src/barrier*", "lusd/tasks/src/forward*"), ("qa ocfs2",)),
    (("lusd/block/src/admission*", "lusd/block/src/memory*", "lusd/tasks/src/task_set/window.rs"), ("qa many-hosts",)),
    (("lusd/tasks/src/task_set/waiting.rs", "doc/hosts/*.rules", "doc/hosts/iscsid-lus.conf", "doc/hosts/multipath-lus.conf"), ("qa host-settings",)),
    (("lusd/portal-helper/src/*",), ("suite stale-write",)),
    (("lusd/peer/src/*", "lus-map/src/liveness/*"), ("qa rejecting-firewall",)),
    (("lus*/src/*crash*", "lusd/control/src/watchdog*", "lusd/ceph/src/fatal.rs", "tools/container/lusd-of-host"), ("qa crashing-disk",)),
    (("lusd/block/src/barrier*", "lusd/tasks/src/forward*"), ("suite cluster-hosts",)),
    (("lusd/nvme-tcp/src/access*", "tools/lus/src/access*", "doc/hosts/lus-nvme*", "doc/hosts/*.rules"), ("suite nvme procedures",)),
    (("tools/lus/src/daemons/upgrade*", "tools/lus/src/daemons/daemon/stop*"), ("suite upgrade",)),
    (("tools/lus/src/daemons/daemon/auth*",), ("qa keys",)),
    (("tools/lus/src/daemons/portal*",), ("qa portal-networks",)),
    (("tools/lus/spec/src/*", "tools/lus/src/config/spec*", "tools/lus/src/config/executor.rs"), ("qa released",)),
    (("tools/lus/spec/src/batch.rs", "tools/lus/spec/src/step.rs", "tools/lus/src/config/executor.rs"), ("qa import-*",)),
    (("qa/lib/initiator.py", "qa/clients/session.c"), ("suite upgrade", "qa slow-path", "qa refused-write")),
    (("qa/lib/nvme_host.py", "qa/lib/admin_model/nvme_multipath.py"), ("suite upgrade", "suite admin-model", "qa partitions")),
    (("tools/helm/*", "tools/container/lusd-of-host", "lus-map/src/admin/caps.rs", "lusd/control/src/map/reconnect/key.rs"), ("qa kubernetes",)),
    (("tools/container/build", "tools/container/package", "tools/lib/packages.py"), ("qa container-build",)),
    (("lusd/rbd/src/*", "lusd/ceph/src/*", "lusd/block/src/*", "lusd/nvme/src/*copy.rs", "tools/lus/src/lu/*", "qa/lib/no_retry/*"), ("qa differential",)),
    (("lusd/safeguards/src/*",), ("qa differential", "qa full-pool", "qa operations", "qa second-copies")),
    (("lusd/rados/src/*",), ("qa newer-ceph",)),
    (("tools/lib/cross.py", "tools/debian/shlibs.cross"), ("qa arm64",)),
    (("qa/load/src/iscsi*", "qa/load/src/nvme*", "qa/load/src/wire.rs"), ("hostile peers", "whole simulation")),
    (("lusd/src/config*", "qa/lib/nvme_host.py"), ("qa options",)),
    (("lus-map/src/auth/*", "lusd/*/authentication.rs", "lusd/tasks/src/registry*", "lusd/src/app/*", "tools/lus/src/access*"), ("qa withdrawn-keys",)),
    (("lusd/*tls*", "lus-map/*tls*", "tools/lus/*tls*", "qa/lib/nvme_tls.py"), ("suite nvme tls", "suite admin-model", "qa memory", "qa nvme-admin")),
    (("lusd/tcp/*", "lusd/nvme-tcp/*", "qa/lib/nvme_linux/*", "qa/lib/vm/*", "qa/suites/lus/nvme/*", "doc/hosts/lus-nvme-*"), ("suite nvme tls",)),
    (("doc/hosts/tlshd-lus.conf",), ("suite nvme tls",)),
    (("qa/lib/platforms/*", "qa/lib/vm/platforms.py", "qa/tasks/lus_plat*"), ("suite platforms", "suite platforms libvirt", "suite platforms watchdogs")),
    (("lus-map/src/value/default_wwn.rs", "doc/hosts/*.rules"), ("suite platforms", "suite platforms libvirt")),
    (("lusd/block/src/reserve*", "doc/hosts/clusters.md"), ("suite platforms watchdogs",)),
    (("tools/lus/src/access/host/test*", "*/host_test*", "lusd/block/src/stats/scratch.rs"), ("qa host-test", "qa host-test-linux")),
    (("lusd/*/src/*silence.rs", "*/scratch_disk.rs", "lusd/tasks/src/task_set/end.rs"), ("qa host-test", "qa host-test-linux")),
    (("lusd/rbd/src/*", "lusd/ceph/src/pool_space.rs", "lusd/ceph/src/full_probe.rs", "lusd/ceph/src/journal.rs"), ("qa full-pool",)),
    (("tools/lus/spec/src/*", "tools/helm/lus/files/lus-alerts.yml", "lus-map/src/health/code.rs", "lusd/src/config/options.rs"), ("qa interfaces",)),
    (("lusd/ceph/src/pending.rs", "tools/lus/src/cli/timeout.rs"), ("qa ceph-timeout",)),
)


def patterns_of(path: str) -> tuple[str, ...]:
    """The patterns of the step names that cover a file."""
    for paths, covering in RULES:
        if _matches(path, paths):
            name = path.removeprefix(paths[0].removesuffix("*")).split("/")[0]
            dedicated = (step for code, steps in WRITTEN_FOR if _matches(path, code) for step in steps)
            patterns = (*(pattern.replace("{}", name) for pattern in covering), *dedicated)
            return tuple(f"{pattern} *" if pattern == SIMULATION else pattern for pattern in patterns)
    return EVERYTHING


def _matches(text: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(text, pattern) for pattern in patterns)


def covering(paths: Iterable[str], names: Sequence[str]) -> set[str]:
    """The step names in `names` that cover at least one of `paths`."""
    patterns = {pattern for path in paths for pattern in patterns_of(path)}
    return {name for name in names if _matches(name, patterns)}


def default_revision(root: pathlib.Path) -> str:
    """The current branch's upstream, or `main` if it has none."""
    known = (name for name in ("@{upstream}", "main") if _git(root, "rev-parse", "--verify", "--quiet", name).returncode == 0)
    return next(known, "HEAD")


def merge_base(root: pathlib.Path, revision: str) -> str:
    """The commit at which the history left `revision`."""
    base = _git(root, "merge-base", "--end-of-options", revision, "HEAD")
    if base.returncode != 0:
        raise Failure(f"cannot compare with '{revision}': {base.stderr.strip() or 'no common history'}", "name a commit, a branch or a tag")
    return base.stdout.strip()


def paths_since(root: pathlib.Path, revision: str) -> list[str]:
    """The files that have changed since the history left `revision`, including uncommitted and untracked files."""
    base = merge_base(root, revision)
    # Both names of a renamed file count.
    listings = (_git(root, "diff", "--name-only", "--no-renames", "-z", base), _git(root, "ls-files", "--others", "--exclude-standard", "-z"))
    for listing in listings:
        if listing.returncode != 0:
            raise Failure(f"git cannot list the changed files: {listing.stderr.strip()}")
    return sorted({path for listing in listings for path in listing.stdout.split("\0") if path})


def _git(root: pathlib.Path, *words: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(["git", *words], cwd=root, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False)
