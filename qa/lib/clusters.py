"""Clusters that tools/vstart made, for checks and benches that start, stop and kill daemons."""

import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time

import qa

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import asok  # noqa: E402
import cluster as vstart  # noqa: E402
import ports  # noqa: E402
import procs  # noqa: E402

VSTART = qa.ROOT / "tools" / "vstart"
# Every cluster from this port on holds its block, also while it is stopped. Other clusters begin far below.
PRIVATE_PORT_BASE = 24000
supports_nvme = vstart.supports_nvme


class Cluster(qa.Cluster):
    """A cluster made by tools/vstart."""

    def __init__(self, env):
        missing = [name for name in ("CEPH_CONF", "LUS_DIR") if not env.get(name)]
        if missing:
            raise qa.Failed(f'{" and ".join(missing)} not set: run `tools/vstart up`, then `eval "$(tools/vstart env)"`, then the check (or tools/check)')
        super().__init__(env)
        self.dir = pathlib.Path(env["LUS_DIR"])

    @property
    def portals(self):
        """The portals of all daemons, whether they run or not."""
        return self.env.get("LUS_PORTALS", "").split()

    @classmethod
    @contextlib.contextmanager
    def private(cls, name, lusds, osds=1, fsid=None, pools=(), hosts=False, profile=None, options=(), osd_size=None, nodes=False):
        """A cluster of the check's own, destroyed afterwards; with `hosts` its daemons can be cut off. `options` are NAME=VALUE, for ceph.conf."""
        path = qa.BUILD / name
        qa.run([VSTART, "destroy", "--dir", path], check=False, timeout=60)
        qa.say(f"starting a cluster with {lusds} daemons in {path}")
        more = [*(("--fsid", fsid) if fsid else ()), *(("--hosts",) if hosts else ()), *(word for pool in pools for word in ("--pool", pool))]
        more += ["--nodes"] if nodes else []
        more += ["--profile", profile] if profile else []
        more += ["--osd-size", osd_size] if osd_size else []
        # The reads with which a check verifies data must not delay its removal of snapshots.
        more += ["--option", "rbd_atime_update_interval=0"]
        more += [word for option in (*options, *os.environ.get("QA_OPTIONS", "").split()) for word in ("--option", option)]
        qa.run([VSTART, "up", "--dir", path, "--port-base", PRIVATE_PORT_BASE, "--osds", osds, "--lusds", lusds, "--no-build", *more], timeout=360 if nodes else 180)
        try:
            with ports.hold_running(vstart.Cluster(path).state["port_base"]):
                yield cls(_vstart_env(path))
        except Exception:
            kept = path.with_name(f"{name}-logs")
            shutil.rmtree(kept, ignore_errors=True)
            with contextlib.suppress(OSError):
                shutil.copytree(path / "log", kept)
                qa.say(f"the cluster's logs are in {kept}")
            raise
        finally:
            qa.end_children()
            qa.run([VSTART, "destroy", "--dir", path], check=False, timeout=60)

    def optimized(self):
        """This cluster, if it runs the release build. A benchmark of the dev build would mean nothing."""
        profile = vstart.Cluster(self.dir).state["profile"]
        qa.require(profile == "release", f"the cluster runs the {profile} build; run `tools/vstart down`, then `tools/vstart up --profile release`")
        return self

    def vstart(self, *words, timeout=180):
        """tools/vstart on this cluster."""
        return qa.run([VSTART, *words, "--dir", self.dir], timeout=timeout)

    def set_option(self, daemon: str, name: str, value: object) -> None:
        """Sets an option of a Ceph daemon through its admin socket. Unlike `ceph tell`, this takes only milliseconds."""
        reply = asok.ask(vstart.Cluster(self.dir).admin_socket(daemon), "config set", var=name, val=[str(value)])
        qa.require(reply and "success" in reply, f"{daemon} has not set {name}: {reply}")

    @contextlib.contextmanager
    def flag(self, name):
        """Sets a flag of the map, such as `nomove`, for the length of a block."""
        self.lus("set", name)
        try:
            yield
        finally:
            self.lus("unset", name)

    def daemons(self):
        """The cluster's daemons, in the order of their names."""
        made = vstart.Cluster(self.dir)
        made.require()
        return [Lusd(made, name) for name in made.lusd_names()]

    @contextlib.contextmanager
    def target(self, name):
        """As `qa.Cluster.target`; daemons that the block left dead are started."""
        with super().target(name) as target:
            try:
                yield target
            finally:
                for daemon in self.daemons():
                    if not daemon.running():
                        daemon.start()


class Daemons:
    """A cluster's daemons as faults.py takes them."""

    UP_S = 60

    def __init__(self, cluster):
        self._cluster = cluster
        self._made = {daemon.id: daemon for daemon in cluster.daemons()}
        self._network = vstart.Cluster(cluster.dir).network()

    def ids(self):
        return list(self._made)

    def kill(self, id_):
        self._made[id_].kill()

    def stop(self, id_):
        self._made[id_].stop()

    def start(self, id_):
        before = self.up_from(id_)
        self._made[id_].start()
        self.wait_until_up(id_, before)

    def signal(self, id_, number):
        qa.require(self._made[id_].process.send(number), f"lus.{id_} does not run")

    def cut(self, id_, network):
        self._network.cut(id_, network)

    def heal(self, id_):
        self._network.heal(id_)

    def up_from(self, id_):
        return self._in_map(id_).get("up_from", 0)

    def wait_until_up(self, id_, after):
        def is_up():
            shown = self._in_map(id_)
            return shown.get("state") == "up" and shown["up_from"] > after

        qa.await_true(f"lus.{id_} is up", is_up, self.UP_S, pause=0.2)

    def lus(self, *words):
        return self._cluster.lus(*words).stdout

    def _in_map(self, id_):
        return next((entry for entry in self._cluster.lus_json("daemon", "ls") if entry["id"] == id_), {})


class Lusd:
    """One LUS daemon of a cluster: vstart's record of it is kept true, so that vstart finds the process that a check started."""

    START_S = 30  # from the start to the first connection that is accepted
    STOP_S = 30

    def __init__(self, made, name):
        self.name = name
        self.id = name.partition(".")[2]
        self.portal = made.portal(name)
        self.process = made.process(name)
        self.log = made.log(name)
        self.argv = json.loads((made.dir / "run" / f"{name}.argv").read_text())

    @property
    def pid(self):
        """The pid of the running daemon."""
        pid = self.process.pid()
        qa.require(pid, f"{self.name} does not run; see {self.log} and {self.process.output}")
        return pid

    def running(self):
        """Whether it runs."""
        return self.process.pid() is not None

    def kill(self):
        """SIGKILL, and its end awaited."""
        qa.require(self.process.send(signal.SIGKILL), f"{self.name} does not run")
        qa.await_true(f"{self.name} is gone", lambda: not self.running(), 10, pause=0.005)

    def stop(self):
        """SIGTERM, and its end awaited."""
        if self.process.send(signal.SIGTERM):
            qa.await_true(f"{self.name} ends on SIGTERM", lambda: not self.running(), self.STOP_S)

    def start(self, *flags, wait=True):
        """Starts it as vstart does, with further flags; returns the time (CLOCK_MONOTONIC) before its start."""
        procs.raise_file_limit()
        begun = time.monotonic()
        self.process.start([*self.argv, *flags])
        if wait:
            qa.await_true(f"{self.name} listens", self._listening, self.START_S, pause=0.01)
        return begun

    def _listening(self):
        if self.process.child and self.process.child.poll() is not None:
            raise qa.Failed(f"{self.name} ended with {self.process.child.returncode}; see {self.log} and {self.process.output}")
        return qa.port_answers(self.portal)

    @contextlib.contextmanager
    def flags(self, *flags):
        """Runs it with further flags for the length of a block, then as before."""
        self.stop()
        self.start(*flags)
        try:
            yield
        finally:
            self.stop()
            self.start()


def _vstart_env(path):
    words = qa.run([VSTART, "env", "--dir", path]).stdout
    script = f"{words}\nenv -0"
    output = subprocess.run(["sh", "-c", script], capture_output=True, check=True, text=True).stdout
    return dict(item.split("=", 1) for item in output.split("\0") if "=" in item)
