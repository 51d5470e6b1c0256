"""The root file system that the lab's hosts and its Ceph image share: Debian forky with Ceph, cephadm and podman."""

import hashlib
import pathlib
import shutil

import qa
from systems import clean_system

PACKAGES = """buildah catatonit ceph-common ceph-mgr ceph-mgr-cephadm ceph-mon ceph-osd ceph-volume cephadm crun dbus iproute2 libtcmalloc-minimal4 logrotate
lvm2 mount openssh-server passwd podman procps python3-jinja2 python3-routes python3-yaml systemd systemd-sysv udev""".split()
# The user ceph gets the ids that it has in Ceph's own images.
RENUMBER = """
uid=$(id -u ceph) gid=$(id -g ceph)
groupmod --gid 167 ceph
usermod --uid 167 ceph
chown -hR --from=$uid 167 /etc /var
chown -hR --from=:$gid :167 /etc /var
"""


def root() -> pathlib.Path:
    """The directory of the root file system. It is built once, in target/qa/systems."""
    cached = qa.BUILD / "systems" / f"cephadm-{hashlib.sha256(' '.join(PACKAGES).encode()).hexdigest()[:12]}"
    if not cached.exists():
        archive = clean_system.archive("forky", PACKAGES)
        system = clean_system.System(archive.with_suffix(".new"))
        shutil.rmtree(system.root, ignore_errors=True)
        system.root.mkdir()
        qa.run(["tar", "--numeric-owner", "-C", system.root, "-xf", archive], timeout=clean_system.LIMIT_S)
        system.run("sh", "-ec", RENUMBER)
        # With Python 3.14's default start method, the manager often fails to load its cephadm module.
        with system.path("/usr/share/ceph/mgr/cephadm/__init__.py").open("a") as module:
            module.write('import multiprocessing\nmultiprocessing.set_start_method("fork", force=True)\n')
        system.root.rename(cached)
        archive.unlink()
    return cached
