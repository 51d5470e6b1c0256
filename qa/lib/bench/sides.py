"""What is measured beside each other: lusd, tgt, SPDK, and librbd without any target between."""

import contextlib
import errno
import os
import pathlib
import subprocess
import time
from collections.abc import Callable, Iterator

import qa
from tgt import Tgt

from bench import native, nvme, osds, probe
from bench.rows import BACKENDS, LARGE_OBJECT, NVME_BLOCK_MAX, RBD_BACKENDS, SIZE, Row
from bench.spdk import Spdk

NULL_SIZE = 1 << 40  # tgt's null device has this size and no other
_LUSD_START_S = 30
_TGT_END_S = 5
# Reads that reach each OSD. Their offsets differ from the measurement's, which must not find its blocks cached.
# Each shard of lusd has its own connections to the OSDs, so there is a session for each core.
_WARM_UP = ("--rw=randread", "--bs=4k", "--iodepth=4", f"--size={SIZE}", "--number_ios=256", "--randrepeat=0", f"--numjobs={os.cpu_count()}")
_WARM_UP_S = 15  # for lusd's native path to come up
_WATCH_S = 45  # an image that a client left open has its watch for 30 s
# One librbd for all who use it: these are what lusd sets (lusd/ceph/src/rados/options.rs), except that lusd needs two callback threads. Without the cache a write that was
# acknowledged is on the OSDs, for everybody; one thread each is what costs least for an operation. So the limit is that of the same librbd.
LIBRBD = {"rbd_cache": "false", "librados_thread_count": "1", "ms_async_op_threads": "1", "ms_tcp_prefetch_max_size": "32768"}
# What nobody may have to gain a figure with: Ceph's own defaults, but for the cache, which would acknowledge what is not on the OSDs.
LIBRBD_AS_SHIPPED = {"rbd_cache": "false"}

TGT_THREADS = 16  # tgtd's default number of I/O threads for a LUN; each executes one command at a time
_MERGED_BLOCK_MAX = 32 << 10  # sequential writes up to this size gain more from being merged than they lose by waiting

# What lusd takes of fio's login, for tgt, which as shipped takes less (R2T before each write, data in pieces of 8 KiB). `agreed` reads back what came of it.
_TGT_LOGIN = {
    "HeaderDigest": "None",  # else tgt takes CRC32C from whoever offers it, in whatever order
    "InitialR2T": "No",
    "MaxRecvDataSegmentLength": 256 << 10,
    "FirstBurstLength": 256 << 10,
    "MaxBurstLength": 1 << 20,
}


class EqualTgt(Tgt):
    """A tgt that agrees at a login to what lusd agrees to."""

    def start(self):
        """Starts it with all its LUNs."""
        super().start()
        for name, value in _TGT_LOGIN.items():
            self._admin("--mode", "target", "--op", "update", "--tid", "1", "--name", name, "--value", str(value))

    def stop(self):
        """Ends it in order: an image that was not closed cannot be removed for half a minute."""
        if self.child and self.child.poll() is None:
            qa.run(["tgtadm", "--lld", "iscsi", "--mode", "target", "--op", "delete", "--force", "--tid", "1"], env=self.env, check=False)
            qa.run(["tgtadm", "--lld", "iscsi", "--mode", "system", "--op", "delete"], env=self.env, check=False)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.child.wait(_TGT_END_S)
        super().stop()


def tgt_threads(row: Row) -> int:
    """A thread for each command that the row keeps in flight."""
    return max(TGT_THREADS, row.depth * row.sessions)


def best_scheduler(row: Row) -> dict[str, str]:
    """The options of librbd's scheduler for the side tgt-best."""
    return {"rbd_io_scheduler_simple_max_delay": "1"} if row.op == "write" and row.block <= _MERGED_BLOCK_MAX else {"rbd_io_scheduler": "none"}


class Side:
    """One side of a backend's rows: its name, its process, and where the load finds it, a URL for iSCSI or POOL/IMAGE."""

    polls = False  # whether it uses a whole core whatever it does
    nvme_host: nvme.Host | None = None  # replaces the iSCSI clients for an NVMe side
    load_options: tuple[str, ...] = ()  # for lus-load
    busy_url: str | None = None  # the second disk of a -busy row

    def __init__(self, name, pid=None, url=None, image=None, env=None):
        self.name, self.pid, self.url, self.image, self.env = name, pid, url, image, env

    @property
    def portal(self):
        """ADDRESS:PORT, None without iSCSI."""
        return self.url.split("/")[2] if self.url else None

    def configure(self, row: Row) -> None:
        """Before the measurements of a row."""

    def resume(self):
        """Before a measurement."""

    def pause(self):
        """After a measurement."""

    def warm_up(self):
        """Before a measurement on RBD: makes the target connect to the OSDs."""
        if self.nvme_host:
            self.nvme_host.warm_up()
        elif self.url:
            qa.fio(self.url, *_WARM_UP)

    def counters(self):
        """The target's own counters before a measurement, for `figures`."""

    def figures(self, row, before, runtime_s):
        """Further figures of a measurement, from the target's own counters."""
        return {}


class NativeSide(Side):
    """lusd on RBD in one mode of `lus_native_io`. Two such sides share a daemon, so each sets its mode before a measurement."""

    def __init__(self, name, pid, url, control, mode, optional=False):
        super().__init__(name, pid, url)
        self.control, self.mode = control, mode
        self.expected, self.optional = mode, optional  # optional: the daemon may leave this kind of image to librbd

    def resume(self):
        self.control.set_mode(self.mode)

    def warm_up(self):
        """Repeats the warm-up until its reads take the path of this mode. If they never do, `figures` rejects the measurement."""
        deadline = time.monotonic() + _WARM_UP_S
        while True:
            before = self.control.reads()
            super().warm_up()
            reads = self.control.reads().since(before)
            if reads.fit(self.expected):
                self.optional = False
                return
            if time.monotonic() > deadline:
                if self.optional and reads.fit(native.FEW):
                    qa.say(f"{self.name} does not read this image natively: {reads}")
                    self.expected = native.FEW
                return

    def counters(self):
        return self.control.reads()

    def figures(self, row, before, runtime_s):
        """The share of native reads. qa.Failed if the reads did not take the path of this mode."""
        if "read" not in row.directions:
            return {}
        reads = self.control.reads().since(before)
        wanted = {native.READS: f"at least {native.PERCENT_MIN} %", native.FEW: "few", native.OFF: "none"}[self.expected]
        qa.require(reads.fit(self.expected), f"{row.name} on {self.name}: expected {wanted} of the reads to be native, but {reads}")
        return {"native_percent": reads.percent, "native_reads": reads.native, "librbd_reads": reads.librbd}


class TgtSide(Side):
    """tgt reads its settings only at its start, so it restarts for a row that needs others. `tune` rewrites its ceph.conf, and returns whether that has changed."""

    def __init__(self, name: str, tgt: Tgt, lun: int, tune: Callable[[Row], bool]) -> None:
        super().__init__(name, tgt.pid, tgt.url(lun))
        self._tgt, self._tune = tgt, tune

    def configure(self, row: Row) -> None:
        flags = [f"--nr_iothreads={tgt_threads(row)}"] if tgt_threads(row) != TGT_THREADS else []
        if self._tune(row) or flags != self._tgt.flags:
            self._tgt.stop()
            self._tgt.flags = flags
            self._tgt.start()
            # The first write takes the image's lock.
            for url in filter(None, (self.url, self.busy_url)):
                qa.run([qa.client("firstwrite"), _LUSD_START_S, url])

    def resume(self) -> None:
        self.pid = self._tgt.pid

    def figures(self, row, before, runtime_s):
        """qa.Failed if the process has too few threads. The null device needs none."""
        count = sum(probe.threads(self.pid).values())
        qa.require(row.backend == "null" or count > tgt_threads(row), f"{row.name} on {self.name}: {count} threads are too few for {tgt_threads(row)} commands")
        return {}


class SpdkSide(Side):
    """SPDK runs only while it is measured."""

    polls = True

    def __init__(self, name, spdk):
        super().__init__(name, spdk.pid, spdk.url)
        self.resume, self.pause, self.counters = spdk.resume, spdk.pause, spdk.busy_seconds

    def figures(self, row, before, runtime_s):
        """The share of the time in which the reactor had work. During the rest it polled in vain, which counts as CPU too."""
        return {"busy_percent": (self.counters() - before) * 100 / runtime_s}


class Bench:
    """What the sides are made from: the cluster (None: none is needed), a folder for files, SPDK's program."""

    def __init__(self, cluster, folder, spdk=None, librbd=None, lus_load: pathlib.Path | None = None, has_busy_rows: bool = False):
        self.lus_load, self.has_busy_rows = lus_load, has_busy_rows
        self.object_size = LARGE_OBJECT  # of the images of the next sides
        self.cluster, self.folder, self.spdk, self.librbd_options = cluster, pathlib.Path(folder), spdk, librbd or LIBRBD
        self.conf = _librbd_conf(cluster, self.folder, self.librbd_options) if cluster else None

    @contextlib.contextmanager
    def sides(self, backend, names):
        """The sides of a backend, in the order of `names`, each with its disk full of data; they end with the block."""
        with contextlib.ExitStack() as stack:
            made = [stack.enter_context(_MAKERS[_kind(name)](self, name, backend)) for name in names]
            for side in made:
                self.make_ready(side, backend)
            yield made

    def make_ready(self, side, backend, cold=True):
        """Waits until a side that was just started serves its disk. `cold`: the OSDs have not cached the image."""
        side.resume()
        if base(side.name) in NVME_SIDES:
            side.nvme_host = nvme.Host(self.lus_load, side.url, side.load_options)
            side.nvme_host.await_namespace()
            if backend == "ram":
                side.nvme_host.fill()
        elif side.url:
            qa.run([qa.client("firstwrite"), _LUSD_START_S, side.url])
            if backend == "ram":
                qa.fio(side.url, "--rw=write", "--bs=256k", "--iodepth=8", f"--size={SIZE}")
        side.pause()
        # What was written last lies in no cache of an OSD; a first reader must not pay for the others.
        if cold and backend in RBD_BACKENDS:
            self._pass("read", _image(base(side.name)))

    @contextlib.contextmanager
    def lusd(self, name, backend):
        """The cluster's daemon with one LU."""
        daemons = self.cluster.daemons()
        qa.require(len(daemons) == 1, f"the bench needs a cluster with one LUS daemon, this one has {len(daemons)}: the LU may be placed on any")
        is_nvme = name in NVME_SIDES
        lun = 1 if is_nvme else 0
        # Each set of images gets a new target. After the restarts of a variant, LUS may not know that the old LUNs are unused.
        title = f"bench-{name}-{backend}-{self.object_size}".lower()
        with (self._subsystem if is_nvme else self.cluster.target)(title) as target, self._image(name, backend), self._busy_image(name, backend) as busy:
            try:
                if backend in RBD_BACKENDS:
                    self.cluster.lus("lu", "add", _image(name))
                    target.map(_image(name), lun)
                else:
                    target.create(f"{backend}:qa-bench-{name}", f"{({'null': NULL_SIZE, 'ram': SIZE}[backend]) >> 20}M", lun=lun)
                url = f"nvme://{self.cluster.env['LUS_NVME_PORTALS']}/{target.iqn}/{lun}" if is_nvme else target.url(lun, portal=daemons[0].portal)
                with self._lusd_side(name, backend, daemons[0], url) as side:
                    if busy:
                        self.cluster.lus("lu", "add", busy)
                        target.map(busy, lun + 1)
                        side.busy_url = target.url(lun + 1, portal=daemons[0].portal)
                    if name == "lusd-tls":
                        side.load_options = tuple(nvme.require_tls(target, self.folder))
                    yield side
            finally:
                target.remove()  # before its image goes

    @contextlib.contextmanager
    def _subsystem(self, name: str) -> Iterator[qa.Target]:
        target = qa.Target(self.cluster, f"{nvme.NQN}:{name}")
        target.remove()
        self.cluster.lus("target", "create", target.iqn, "--open")
        try:
            yield target
        finally:
            target.remove()

    @contextlib.contextmanager
    def _lusd_side(self, name, backend, daemon, url):
        """A side of the daemon. `lus_native_io` gets its value back afterwards, since the cluster may outlive the run."""
        control = native.Control(self.cluster.dir / "run" / f"ceph-client.{daemon.name}.asok")
        original = control.mode() if backend in RBD_BACKENDS else None
        if original is None:
            if backend in RBD_BACKENDS:
                qa.say(f"{name}: this lusd has no option {native.OPTION}; all its reads go through librbd")
            yield Side(name, daemon.pid, url)
            return
        try:
            yield NativeSide(name, daemon.pid, url, control, LUSD_MODES[name], optional=backend != "rbd")
        finally:
            control.set_mode(original)

    @contextlib.contextmanager
    def tgt(self, name, backend):
        """A tgt of its own with one LUN."""
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        tgt = EqualTgt(folder, iqn=f"{qa.IQN}:{name}")
        conf = _librbd_conf(self.cluster, folder, self.librbd_options) if name == TGT_BEST else self.conf

        def tune(row: Row) -> bool:
            if name != TGT_BEST:
                return False
            before = conf.read_text()
            return _librbd_conf(self.cluster, folder, {**self.librbd_options, **best_scheduler(row)}).read_text() != before

        with _shm_file(name, SIZE if backend == "ram" else qa.MIB) as file, self._image(name, backend), self._busy_image(name, backend) as busy:
            if backend == "null":
                lun = tgt.unit("--bstype", "null", "--backing-store", file)
            elif backend == "ram":
                lun = tgt.unit("--backing-store", file)
            else:
                lun = tgt.unit("--bstype", "rbd", "--backing-store", _image(name), "--bsopts", f"conf={conf};id=admin")
            busy_lun = busy and tgt.unit("--bstype", "rbd", "--backing-store", busy, "--bsopts", f"conf={conf};id=admin")
            try:
                tgt.start()
                side = TgtSide(name, tgt, lun, tune)
                side.busy_url = busy and tgt.url(busy_lun)
                yield side
            finally:
                tgt.stop()

    @contextlib.contextmanager
    def librbd(self, name, backend):
        """An image and nothing before it; the rows of other backends have no such side."""
        with self._image(name, backend):
            yield Side(name, image=_image(name), env={**self.cluster.env, "CEPH_CONF": str(self.conf)})

    @contextlib.contextmanager
    def spdk_side(self, name, backend):
        """A null device, a memory device or an image, served by SPDK."""
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        spdk = nvme.NvmfTgt(self.spdk.with_name("nvmf_tgt"), folder, f"{nvme.NQN}:{name}") if name in NVME_SIDES else Spdk(self.spdk, folder, f"{qa.IQN}:{name}")
        with self._image(name, backend):
            try:
                spdk.start(backend.partition("-")[0], NULL_SIZE if backend == "null" else SIZE, _image(name), self.conf)
                spdk.pause()
                yield SpdkSide(name, spdk)
            finally:
                spdk.stop()

    @contextlib.contextmanager
    def _image(self, name, backend, object_size: int | None = None):
        """For rows on RBD: a new image of the side, written full, or a clone of such an image."""
        if backend not in RBD_BACKENDS:
            yield
            return
        image = _image(name)
        chain = [image, f"{image}-parent"] if backend == "rbd-clone" else [image]
        for leftover in chain:
            self._remove(leftover)
        self.cluster.rbd("create", chain[-1], "--size", f"{SIZE >> 20}M", "--object-size", f"{(object_size or self.object_size) >> 10}K", *(["--data-pool", osds.EC_POOLS[backend]] if backend in osds.EC_POOLS else []))
        try:
            self._pass("write", chain[-1])
            if backend == "rbd-clone":
                self.cluster.rbd("snap", "create", f"{chain[-1]}@base")
                self.cluster.rbd("clone", "--rbd-default-clone-format=2", f"{chain[-1]}@base", image)
            yield
        finally:
            for made in chain:
                self._remove(made)

    @contextlib.contextmanager
    def _busy_image(self, name: str, backend: str) -> Iterator[str | None]:
        """The side's second image, if it has a -busy row."""
        if self.has_busy_rows and backend == "rbd" and _kind(name) in _BUSY_SIDES:
            with self._image(f"{name}-busy", backend, LARGE_OBJECT):
                yield _image(f"{name}-busy")
        else:
            yield None

    def _remove(self, image):
        """Removes an image, if there is one; whoever left it open is waited for."""
        if image.endswith("-parent"):
            self.cluster.rbd("snap", "purge", image, check=False)
        gone = lambda: self.cluster.rbd("rm", "--no-progress", image, check=False).returncode in (0, errno.ENOENT)  # noqa: E731
        qa.await_true(f"{image} is removed", gone, _WATCH_S, pause=1)

    def _pass(self, kind, image):
        """Reads or writes an image from its beginning to its end."""
        self.cluster.rbd("bench", "--io-type", kind, "--io-size", "4M", "--io-threads", "4", "--io-total", f"{SIZE >> 20}M", "--io-pattern", "seq", image)


TGT_BEST = "tgt-best"
NVME_SIDES = ("lusd-tls", "lusd-nvme", "spdk-nvme")
LUSD_MODES = {"lusd-tls": native.READS, "lusd-nvme": native.READS, "lusd": native.READS, "lusd-librbd": native.OFF}  # the sides that are lusd, with their values of lus_native_io
_MAKERS = {"lusd-tls": Bench.lusd, "lusd-nvme": Bench.lusd, "spdk-nvme": Bench.spdk_side, "lusd": Bench.lusd, "lusd-librbd": Bench.lusd, "spdk": Bench.spdk_side, "tgt": Bench.tgt, TGT_BEST: Bench.tgt, "librbd": Bench.librbd}
_BACKENDS = {**dict.fromkeys(NVME_SIDES, BACKENDS), "lusd": BACKENDS, "lusd-librbd": RBD_BACKENDS, "spdk": BACKENDS, "tgt": BACKENDS, TGT_BEST: RBD_BACKENDS, "librbd": RBD_BACKENDS}
_BUSY_SIDES = ("lusd", "tgt")
SIDES = tuple(_MAKERS)


def base(name):
    """A side's name without its variant."""
    return name.partition("+")[0]


def _kind(name):
    return base(name).removesuffix("-2")


def known(name):
    """Whether a side has this name: one of SIDES, or a second tgt (`tgt-2`), which shows how far ratios are to be trusted."""
    return base(name) in (*SIDES, "tgt-2")


def of_backend(backend, names):
    """Those of `names` that a backend's rows have."""
    return [name for name in names if backend in _BACKENDS[_kind(name)]]


def of_row(row, names):
    """The sides in `names` that a row has. Only lus-load can keep a fixed rate, and it needs a target."""
    names = [name for name in names if not row.busy or _kind(name) in _BUSY_SIDES]
    names = [name for name in names if row.block <= NVME_BLOCK_MAX or base(name) not in NVME_SIDES]
    names = [name for name in names if "write" in row.directions or base(name) != TGT_BEST]
    names = [name for name in names if not row.idle or base(name) not in (*NVME_SIDES, "librbd")]
    return [name for name in of_backend(row.backend, names) if not (row.is_paced and base(name) == "librbd")]


def _image(name):
    return f"rbd/qa-bench-{name}"


def _librbd_conf(cluster, folder, options):
    """The cluster's configuration with `options` for librbd, for those who are not lusd; proved by Ceph's own reader."""
    text = pathlib.Path(cluster.env["CEPH_CONF"]).read_text()
    lines = "".join(f"{name} = {value}\n" for name, value in options.items())
    path = folder / "ceph.conf"
    path.write_text(f"{text}\n[client.admin]\n{lines}")
    for name, value in options.items():
        found = qa.run(["ceph-conf", "-c", path, "-n", "client.admin", "--show-config-value", name], env={**os.environ, "CEPH_ARGS": ""}).stdout.strip()
        qa.require(found == value, f"{path}: {name} is {found}, not {value}")
    keyring = qa.run(["ceph-conf", "-c", path, "-n", "client.admin", "--show-config-value", "keyring"], env={**os.environ, "CEPH_ARGS": ""}).stdout.strip()
    qa.require(pathlib.Path(keyring).exists(), f"{path}: client.admin has no keyring {keyring}")
    return path


@contextlib.contextmanager
def _shm_file(name, size):
    """A sparse file in memory."""
    path = pathlib.Path(f"/dev/shm/lus-qa-bench-{name}")
    with open(path, "wb") as file:
        file.truncate(size)
    try:
        yield path
    finally:
        path.unlink(missing_ok=True)
