"""Kubernetes, etcd and Helm from conda-forge, and containerd and runc from Debian. They are unpacked below target/qa, so no service starts."""

import fcntl
import pathlib
import shutil
import sys
import tempfile

import qa

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import packages  # noqa: E402

CACHE = qa.BUILD / "kubernetes"
# Newer kubelets need containerd 2, which cannot run without cgroup controllers.
CONDA_PACKAGES = ("kubernetes=1.34", "etcd", "kubernetes-helm")
DEBIAN_PACKAGES = ("containerd", "runc")
PROGRAMS = {
    "conda/bin": ("etcd", "helm", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "kubelet"),
    "debian/usr/bin": ("containerd", "containerd-shim-runc-v2", "ctr"),
    "debian/usr/sbin": ("runc",),
}


def install() -> pathlib.Path:
    """Returns a directory with a symbolic link to each of PROGRAMS. The first call downloads them, so it needs the machine's network."""
    CACHE.mkdir(parents=True, exist_ok=True)
    stamp, wanted = CACHE / "installed", repr((CONDA_PACKAGES, DEBIAN_PACKAGES, PROGRAMS))
    with open(CACHE / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != wanted:
            stamp.unlink(missing_ok=True)
            _download(CACHE.resolve())
            stamp.write_text(wanted)
    return CACHE.resolve() / "bin"


def _download(cache: pathlib.Path) -> None:
    if not shutil.which("micromamba"):
        raise qa.Skipped("micromamba is missing; it installs Kubernetes from conda-forge")
    qa.say(f"installs {' '.join(CONDA_PACKAGES + DEBIAN_PACKAGES)}, once")
    for name in ("conda", "debian", "bin"):
        shutil.rmtree(cache / name, ignore_errors=True)
    qa.run(["micromamba", "create", "--yes", "--quiet", "--prefix", cache / "conda", "--channel", "conda-forge", *CONDA_PACKAGES], timeout=1800)
    for name in DEBIAN_PACKAGES:
        with tempfile.TemporaryDirectory() as folder:
            qa.run(["dpkg-deb", "--extract", packages.download(name, pathlib.Path(folder)), cache / "debian"], timeout=600)
    (cache / "bin").mkdir()
    for source, names in PROGRAMS.items():
        for name in names:
            qa.require((cache / source / name).exists(), f"the packages lack {source}/{name}")
            (cache / "bin" / name).symlink_to(f"../{source}/{name}")
