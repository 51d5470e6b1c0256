"""A Ceph cluster in stretch mode, with Ceph's default timeouts. Each site has a monitor, two OSDs, a pool and two LUS daemons."""

import contextlib
import json
import pathlib
import re
import shutil
import signal
import subprocess
import uuid
from collections.abc import Iterator
from typing import Any

import build
import procs
import qa
from stretch.topology import SITES, TIEBREAKER, address, on, other, silenced

MONITORS = (*SITES, TIEBREAKER)
OSDS = {"east": (0, 1), "west": (2, 3)}
POOLS = (".lus", *(f"rbd-{site}" for site in SITES))
# It only guards against a hang.
WAIT_S = 180
# The number of that election strategy in the monitor map.
_CONNECTIVITY = 3

_CONF = """\
[global]
fsid = {fsid}
mon host = {monitors}
public network = 198.18.0.0/24
ms bind msgr1 = false
run dir = {dir}
crash dir = {dir}/crash
log file = {dir}/$name.log
mon cluster log file = {dir}/cluster.log
keyring = {dir}/keyring
mon data = {dir}/data/$name
mgr data = {dir}/data/$name
osd data = {dir}/data/$name
mon data avail crit = 1
mgr initial modules =
osd pool default pg autoscale mode = off
osd objectstore = memstore
osd fast shutdown = false
osd crush update on start = false
osd class update on start = false
osd mclock skip benchmark = true

[client.admin]
log file =
# The probe must find a working monitor sooner than LUS can.
mon client ping interval = 0.5
mon client ping timeout = 2
mon client hunt interval = 1
mon client hunt interval max multiple = 1
objecter tick interval = 0.5

[client.lus.a]
crush location = root=default datacenter=east host=$host

[client.lus.c]
crush_location = "datacenter:west|rack:r1"
"""
# lus.b starts without a location.
_ARGUMENTS = {"d": ["--crush-location", "datacenter=west,rack=r2"]}


def _crush_map() -> str:
    """The rules are those of the manual."""
    lines = [f"device {osd} osd.{osd}" for osds in OSDS.values() for osd in osds]
    lines += ["type 0 osd", "type 1 host", "type 8 datacenter", "type 11 root"]
    buckets = [(f"host node{osd}", [f"osd.{osd}"]) for osds in OSDS.values() for osd in osds]
    buckets += [(f"datacenter {site}", [f"node{osd}" for osd in osds]) for site, osds in OSDS.items()]
    for name, items in (*buckets, ("root default", list(SITES))):
        lines += [f"{name} {{", "alg straw2", *(f"item {item}" for item in items), "}"]
    rule = re.findall(r"rule east_first \{.*?\}", (qa.ROOT / "doc" / "stretch.md").read_text(), re.DOTALL)[0]
    mirrored = re.sub("east|west", lambda site: other(site[0]), rule).replace("id 11", "id 12")
    return "\n".join([*lines, rule, mirrored, ""])


class Deployment(qa.Cluster):
    def __init__(self, directory: pathlib.Path) -> None:
        self.dir, self._conf = directory, directory / "ceph.conf"
        env = procs.clean_environment()
        super().__init__({**env, "CEPH_CONF": str(self._conf), "PATH": f"{build.bin_dir(build.default_profile('dev'))}:{env['PATH']}"})
        self._processes: dict[str, list[tuple[str, subprocess.Popen[bytes]]]] = {site: [] for site in MONITORS}
        self.rados: Any = None

    def command(self, prefix: str, data: bytes = b"", **arguments: object) -> Any:
        """Runs a monitor command, and returns its JSON."""
        status, output, text = self.rados.mon_command(json.dumps({"prefix": prefix, "format": "json", **arguments}), data)
        qa.require(status == 0, f"ceph {prefix} {arguments}: {text}")
        return json.loads(output) if output.strip() else None

    def _run(self, *words: object) -> str:
        return str(qa.run(words, env=self.env).stdout)

    def _spawn(self, site: str, node: str, program: str, id_: object, *words: object) -> None:
        with open(self.dir / f"{program}.{id_}.out", "ab") as output:
            process = qa.spawn([*on(node), program, "-f", "-i", id_, *words], env=self.env, stdout=output, stderr=output)
        self._processes[site].append((program, process))

    def _create_monitors(self) -> None:
        import rados  # The check installs it first.

        fsid, monmap, keyring = uuid.uuid4(), self.dir / "monmap", self.dir / "keyring"
        addresses = {name: f"[v2:{address(name)}:3300]" for name in MONITORS}
        self._conf.write_text(_CONF.format(fsid=fsid, dir=self.dir, monitors=",".join(addresses.values())))
        caps = "".join(f'caps {service} = "allow *"\n' for service in ("mon", "osd", "mgr"))
        entities = ["mon.", "client.admin", "mgr.x", *(f"osd.{osd}" for osds in OSDS.values() for osd in osds)]
        keyring.write_text("".join(f"[{entity}]\nkey = {self._run('ceph-authtool', '--gen-print-key')}{caps}" for entity in entities))
        self._run("monmaptool", "--create", "--fsid", fsid, "--enable-all-features", *(it for pair in addresses.items() for it in ("--addv", *pair)), monmap)
        (self.dir / "data" / "mgr.x").mkdir(parents=True)
        for name in MONITORS:
            self._run("ceph-mon", "--mkfs", "-i", name, "--monmap", monmap)
            self._start_monitor(name)
        qa.await_true("the monitors have a quorum", lambda: qa.run(["rados", "lspools"], env=self.env, check=False).returncode == 0, WAIT_S, pause=1)
        self.rados = rados.Rados(conffile=str(self._conf), name="client.admin", conf={"rados_mon_op_timeout": str(WAIT_S)})
        self.rados.connect()

    def _create_osds(self) -> None:
        for osd in (osd for osds in OSDS.values() for osd in osds):
            osd_uuid = str(uuid.uuid4())
            self.command("osd new", uuid=osd_uuid, id=osd)
            (self.dir / "data" / f"osd.{osd}").mkdir()
            self._run("ceph-osd", "--mkfs", "-i", osd, "--osd-uuid", osd_uuid, "--no-mon-config")
        source, compiled = self.dir / "crush.txt", self.dir / "crush"
        source.write_text(_crush_map())
        self._run("crushtool", "-c", source, "-o", compiled)
        self.command("osd setcrushmap", compiled.read_bytes())
        self.command("osd crush tunables", profile="optimal")

    def _prepare_monitors(self) -> bool:
        """Makes one missing change, or returns True. Each change causes an election, in which Ceph can lose the next."""
        monmap = self.command("mon dump")
        missing = [monitor["name"] for monitor in monmap["mons"] if "datacenter" not in monitor["crush_location"]]
        if missing:
            self.command("mon set_location", name=missing[0], args=[f"datacenter={missing[0]}"])
        elif monmap["election_strategy"] != _CONNECTIVITY:
            self.command("mon set election_strategy", strategy="connectivity")
        else:
            return True
        return False

    def create(self) -> None:
        self._create_monitors()
        # Only the setup is hurried.
        self.command("config set", who="mon", name="paxos_propose_interval", value="0.05")
        self.command("config set", who="mgr", name="mgr/devicehealth/enable_monitoring", value="false", force=True)
        self._create_osds()
        self._spawn(TIEBREAKER, TIEBREAKER, "ceph-mgr", "x")
        qa.await_true("the monitors have their locations", self._prepare_monitors, WAIT_S, pause=0.5)
        for site in SITES:
            self._start_osds(site)
        for pool in POOLS:
            self.command("osd pool create", pool=pool, pg_num=4, pgp_num=4, rule="east_first")
        qa.await_true("the OSDs are up", lambda: all(osd["up"] for osd in self.command("osd dump")["osds"]), WAIT_S, pause=0.5)
        self.command("mon enable_stretch_mode", tiebreaker_mon=TIEBREAKER, new_crush_rule="east_first", dividing_bucket="datacenter")
        self.command("osd pool set", pool="rbd-west", var="crush_rule", val="west_first")
        self.await_whole()
        self.lus("init")
        for site, daemons in SITES.items():
            self.rbd("pool", "init", f"rbd-{site}")
            for id_ in daemons:
                self.lus("daemon", "auth", id_, "--pool", "rbd-east", "--pool", "rbd-west", "-o", self.dir / f"keyring.{id_}")
            self._start_gateways(site)
        self.command("config rm", who="mon", name="paxos_propose_interval")

    def await_whole(self) -> None:
        """Waits until both sites have all data again."""

        def is_whole() -> bool:
            mode, status = self.command("osd dump")["stretch_mode"], self.command("status")
            is_clean = {entry["state_name"] for entry in status["pgmap"].get("pgs_by_state", ())} == {"active+clean"}
            return bool(mode["stretch_mode_enabled"] and not mode["degraded_stretch_mode"] and is_clean and len(status["quorum"]) == len(MONITORS))

        qa.await_true("Ceph is in healthy stretch mode", is_whole, WAIT_S, pause=1)

    def _start_monitor(self, site: str) -> None:
        self._spawn(site, site, "ceph-mon", site)

    def _start_osds(self, site: str) -> None:
        for osd in OSDS[site]:
            self._spawn(site, site, "ceph-osd", osd)

    def _start_gateways(self, site: str) -> None:
        for id_ in SITES[site]:
            portals = [f"--lus-portal={address(id_)}:3260", f"--lus-nvme-portals={address(id_)}:4420"]
            self._spawn(site, id_, "lusd", id_, "--keyring", self.dir / f"keyring.{id_}", *portals, *_ARGUMENTS.get(id_, ()))

    @contextlib.contextmanager
    def powered_off(self, site: str) -> Iterator[None]:
        """The site falls silent first, so nobody notices that its OSDs stop in order, which memstore needs to keep its data."""
        with silenced(site):
            for program, process in self._processes[site]:
                process.send_signal(signal.SIGTERM if program == "ceph-osd" else signal.SIGKILL)
            yield
            while self._processes[site]:
                self._processes[site].pop()[1].wait(WAIT_S)
        for start in (self._start_monitor, self._start_osds, self._start_gateways):
            start(site)

    def destroy(self) -> None:
        """Leaves the logs."""
        for _, process in (entry for entries in self._processes.values() for entry in entries):
            process.kill()
            process.wait()
        shutil.rmtree(self.dir / "data", ignore_errors=True)
