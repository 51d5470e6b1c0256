"""The Debian packages that each check needs. `qa.run_check` installs them before the check starts; a shell check runs this file with its own path."""

import os
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tools" / "lib"))
import cross  # noqa: E402
import packages  # noqa: E402
import ui  # noqa: E402

CHECKS = ROOT / "qa" / "checks"
# A package's name, and the command or path that proves its presence.
Group = dict[str, str]


def _named(*names: str) -> Group:
    known = {**packages.BENCH, **packages.BUILD, **packages.CHECKS, **packages.SOAK}
    return {name: known[name] for name in names}


_EVERY_CHECK = (packages.CLUSTER, packages.CLIENTS, packages.TESTS, packages.TEST_CLIENTS, _named("gcc", "libc6-dev"))
_BEYOND_GATE = (packages.NETWORK, _named("procps"))
# For checks that build the packages, and install them on a clean system.
_SYSTEM = (packages.PACKAGE, _named("mmdebstrap"))
_FIO = _named("dpkg-dev", "make", "pkg-config", "zlib1g-dev")
_REST_API = {"openssl": "openssl"}
EXTRA: dict[str, tuple[Group, ...]] = {
    "admin-model": (_REST_API,),
    "ansible": (*_SYSTEM, _named("ansible-core", "openssh-client")),
    "api": (packages.DASHBOARD, packages.VENV, _REST_API),
    "api-edits": (_REST_API,),
    "arm64": (*_SYSTEM, packages.BUILD, cross.PACKAGES),
    "cephadm": (*_SYSTEM, packages.BUILD),
    "container-build": (_named("mmdebstrap"), {"podman": "podman", "crun": "crun"}),
    "daemon": (_named("prometheus"),),
    "differential": (packages.MIRROR,),
    "from-source": (packages.BUILD,),
    "guest-cluster": (packages.VM, packages.FENCING),
    "host-settings": (packages.VM,),
    "health-diagnoses": (_REST_API,),
    "host-test-linux": (packages.VM,),
    "import-ceph-iscsi": (packages.VM, {"openssl": "openssl"}),
    "import-tgt": (packages.VM, _named("tgt", "tgt-rbd")),
    "interfaces": (packages.VENV,),
    "kubernetes": ({"openssl": "openssl"},),
    "linux-guide": (packages.VM,),
    "manual": (packages.VM,),
    "map-backup": (_REST_API,),
    "memory": (packages.BUILD, _named("tgt")),
    "native-reads": (_named("prometheus"),),
    "node-changes": ({"faketime": "faketime"}, _REST_API),
    "newer-ceph": (*_SYSTEM, _FIO, _named("debootstrap")),
    "nvme-admin": ({"openssl": "openssl"},),
    "one-pool-hangs": (packages.BUILD,),
    "operations": (_REST_API,),
    "outage-calls": (_REST_API,),
    "outage-end": ({"nftables": "nft"},),
    "outages-linux": (packages.VM,),
    "packages": _SYSTEM,
    "partitions": ({"nftables": "nft"},),
    "outage-cut-off": ({"nftables": "nft"},),
    "rejecting-firewall": ({"nftables": "nft"},),
    "placement": (packages.BUILD,),
    "pod-disks": (packages.VM, {"openssl": "openssl"}),
    "portal-networks": ({"nftables": "nft"},),
    "refused-write": (packages.VM,),
    "mariadb": (packages.VM,),
    "measure": (packages.VM,),
    "ocfs2": (packages.VM,),
    "recovery": (packages.MIRROR, {"openssl": "openssl"}),
    "recovery-sample": ({"openssl": "openssl"},),
    "released": ({"openssl": "openssl"},),
    "renames": (_REST_API,),
    "revocation": (_REST_API,),
    "withdrawn-keys": ({"openssl": "openssl"},),
    "rpm": (*_SYSTEM, _named("rpmlint")),
    "second-copies": (packages.MIRROR,),
    "site": (packages.MIRROR,),
    "mirror-restarts": (packages.MIRROR,),
    "site-loss": (packages.MIRROR,),
    "site-oracle": (packages.MIRROR,),
    "stretch": ({"nftables": "nft"},),
    "two-daemons": (packages.BUILD,),
    "upgrade": (packages.BUILD,),
}
# With QA_FULL=1.
EXTRA_IN_LONG_FORM: dict[str, tuple[Group, ...]] = {"api": (packages.BROWSER,), "packages": (_named("lintian"),)}


def of(check: pathlib.Path, is_long_form: bool) -> Group:
    groups = [*_EVERY_CHECK, *EXTRA.get(check.name, ())]
    if not re.search(r"(?m)^# tier: (default|ci)$", check.read_text()):
        groups += _BEYOND_GATE
    if is_long_form:
        groups += EXTRA_IN_LONG_FORM.get(check.name, ())
    return {name: proof for group in groups for name, proof in group.items()}


def ensure(program: str) -> None:
    """Installs what `program` lacks if it is a check. If that is impossible, exits with the names of all missing packages."""
    check = pathlib.Path(program).resolve()
    if check.parent != CHECKS:
        return
    needed = of(check, os.environ.get("QA_FULL") == "1")
    try:
        packages.ensure(True, needed)
        if "mmdebstrap" in needed:
            packages.ensure_lists()
    except ui.Failure as failure:
        ui.report(failure, check.name)
        sys.exit(f"FAILED: the check needs these packages: {' '.join(packages.missing(needed))}")


if __name__ == "__main__":
    ensure(sys.argv[1])
