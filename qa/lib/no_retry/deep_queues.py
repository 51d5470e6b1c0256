"""Hosts that fill their command window with large writes. They are lus-load, which fails at the first refusal."""

import itertools
import pathlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import admin
import clusters
import qa

DEPTH = 128
NVME_KIB_MAX = 1024
TIMEOUT_S = 240


def problems(cluster: clusters.Cluster, lus_load: pathlib.Path, hosts: int, sizes_kib: Sequence[int]) -> Iterator[str]:
    """Each host fills a disk of lus.a with one window of writes, and reads it back: in both protocols, at lus.a and through lus.b."""
    disks = [f"rbd/deep-{hosts}-{number}" for number in range(hosts)]
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda disk: cluster.lus("lu", "create", disk, f"{DEPTH * max(sizes_kib)}K"), disks))
        list(threads.map(lambda disk: admin.move(cluster, disk, "a"), disks))
    seeds = itertools.count(1)
    for scheme, prefix, portals in (("iscsi", qa.IQN, cluster.portals), ("nvme", "nqn.2026-11.io.lus.qa", cluster.env["LUS_NVME_PORTALS"].split())):
        target = f"{prefix}:deep-{hosts}"
        cluster.lus("target", "create", target, "--open")
        for lun, disk in enumerate(disks, 1):
            cluster.lus("lun", "map", target, disk, "--lun", str(lun))
        for (route, portal), kib in itertools.product(zip(("owner", "forwarder"), portals, strict=False), sizes_kib):
            if scheme == "nvme" and kib > NVME_KIB_MAX:
                continue
            argv = [lus_load, f"{scheme}://{portal}/{target}/1", f"--sessions={hosts}", f"--luns={hosts}", f"--initiator={target}-host%"]
            argv += [f"--bs={kib}k", f"--iodepth={DEPTH}", f"--number-ios={hosts * DEPTH}", f"--runtime={TIMEOUT_S}", "--verify", f"--seed={next(seeds)}"]
            # The hosts share the count of writes, and a full NVMe queue has one entry free, so a host may omit its last write.
            for direction, extents in (("write", DEPTH), ("read", DEPTH - 1)):
                result = qa.run([*argv, f"--rw={direction}", f"--size={extents * kib}k"], check=False, timeout=TIMEOUT_S)
                outcome = f"{hosts} x {DEPTH} {direction}s of {kib} KiB, {scheme} at the {route}: {result.stderr.strip() if result.returncode else 'no error'}"
                qa.say(f"    {outcome}")
                if result.returncode:
                    yield outcome
                    break
        cluster.lus("target", "rm", target, admin.SURE)
    for disk in disks:
        cluster.lus("lu", "rm", disk, admin.SURE)
