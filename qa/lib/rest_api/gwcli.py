"""ceph-iscsi's own `gwcli`, from Debian's packages, pointed at a `lus api` under test.

The packages are unpacked below target/qa and not installed, because they would start the services of the old gateway."""

import fcntl
import os
import pathlib
import re
import shutil

import qa
from rest_api import rest

PACKAGES = ("ceph-iscsi", *(f"python3-{name}" for name in ("configshell-fb", "distro", "netifaces", "pyparsing", "pyudev", "rtslib-fb", "six", "urwid")))
# Runs the unmodified program with a configuration file outside /etc/ceph. `gwcli` sends some requests to the machine's own name; the API
# under test listens on the loopback only.
LAUNCHER = """
import runpy, socket, sys
from ceph_iscsi_config import settings
settings.Settings.__init__.__defaults__ = (sys.argv.pop(1),)
socket.getfqdn = lambda name="": "localhost"
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
COLOR = re.compile(r"\x1b\[[0-9;]*m")


def unpacked() -> pathlib.Path:
    """The root of the unpacked packages; downloads them once."""
    root = qa.BUILD / "gwcli"
    root.parent.mkdir(parents=True, exist_ok=True)
    with open(root.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            qa.say("downloads ceph-iscsi, once")
            fresh = root.with_suffix(".new")
            shutil.rmtree(fresh, ignore_errors=True)
            fresh.mkdir()
            qa.run(["env", "--chdir", fresh, "apt-get", "--quiet=2", "-o", "APT::Sandbox::User=root", "download", *PACKAGES], timeout=600)
            for package in list(fresh.glob("*.deb")):
                qa.run(["dpkg", "--extract", package, fresh])
                package.unlink()
            fresh.rename(root)
    return root


class Gwcli:
    """Runs one command of `gwcli` per call."""

    def __init__(self, cluster: qa.Cluster, api: rest.Api) -> None:
        root, home = unpacked(), qa.scratch("gwcli")
        shutil.copy(cluster.env["CEPH_CONF"], home / "ceph.conf")
        settings = {"api_secure": "true", "api_port": api.port, "api_user": rest.USER, "api_password": rest.PASSWORD, "ceph_config_dir": home}
        config = home / "iscsi-gateway.cfg"
        config.write_text("[config]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items()))
        self.env = {**cluster.env, "HOME": str(home), "no_proxy": "*", "PYTHONPATH": str(root / "usr/lib/python3/dist-packages")}
        # `gwcli` insists on user id 0.
        as_root = [] if os.getuid() == 0 else ["unshare", "--map-root-user"]
        self.words = [*as_root, "/usr/bin/python3", "-c", LAUNCHER, config, root / "usr/bin/gwcli"]
        self.log = home / "gwcli.log"

    def __call__(self, line: str) -> str:
        """Returns the output. `gwcli` exits with 0 after most errors, so its log decides whether the command worked."""
        self.log.write_text("")
        done = qa.run([*self.words, *line.split()], env=self.env, check=False)
        problems = re.findall(r"(?m)^.* (?:ERROR|CRITICAL) .*$", self.log.read_text())
        qa.require(done.returncode == 0 and not problems, f"gwcli {line}: {problems}\n{done.stdout}{done.stderr}")
        return COLOR.sub("", done.stdout)
