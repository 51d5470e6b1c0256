"""Captures the traffic of the test cluster's NVMe ports, and lets tshark decode it."""

import collections
import contextlib
import json
import pathlib
import subprocess
import time
from collections.abc import Iterator

import qa
from nvme_linux.host import WAIT_S
from nvme_linux.testbed import Testbed

PDU_TYPES = {0: "ICReq", 1: "ICResp", 4: "CapsuleCmd", 5: "CapsuleResp", 6: "H2CData", 7: "C2HData", 9: "R2T"}
# dumpcap reads packets from the kernel in batches.
FLUSH_S = 1
GOOD_DIGEST = "1"


@contextlib.contextmanager
def recorded(bed: Testbed) -> Iterator[pathlib.Path]:
    """Yields the capture file, which is complete after the block."""
    portals = [portal.split(":") for portal in (*bed.portals.values(), bed.discovery_portal)]
    bridge = json.loads(qa.run(["ip", "-json", "route", "get", portals[0][0]]).stdout)[0]["dev"]
    wanted = " or ".join(f"(host {address} and tcp port {port})" for address, port in portals)
    path = bed.archive / "nvme.pcapng"
    with path.open("wb") as file:
        dumpcap = qa.spawn(["dumpcap", "-q", "-B", "64", "-i", bridge, "-f", wanted, "-w", "-"], stdout=file, stderr=subprocess.DEVNULL)
    try:
        qa.await_true("dumpcap captures", lambda: path.stat().st_size, WAIT_S)
        yield path
        time.sleep(FLUSH_S)
    finally:
        qa.end(dumpcap)


@contextlib.contextmanager
def decoded(bed: Testbed) -> Iterator[None]:
    """The block must cause every type of PDU but termination requests, and both digests. No PDU may be malformed."""
    with recorded(bed) as path:
        yield
    ports = {f"-dtcp.port=={portal.rpartition(':')[2]},nvme-tcp" for portal in (*bed.portals.values(), bed.discovery_portal)}
    settings = ("nvme-tcp.check_hdgst:true", "nvme-tcp.check_ddgst:true", "tcp.reassemble_out_of_order:true")
    fields = ("frame.number", "_ws.malformed", "nvme-tcp.type", "nvme-tcp.hdgst.status", "nvme-tcp.ddgst.status")
    words = ["tshark", "-n", "-r", path, *ports, "-T", "fields", *(f"-o{setting}" for setting in settings), *(f"-e{field}" for field in fields)]
    types, headers, data = (collections.Counter[str]() for _ in range(3))
    for line in qa.run(words, timeout=600).stdout.splitlines():
        frame, malformed, *columns = line.split("\t")
        qa.require(not malformed, f"frame {frame} of {path}: {malformed}")
        for counter, column in zip((types, headers, data), columns, strict=True):
            counter.update(filter(None, column.split(",")))
    qa.require(set(map(int, types)) == set(PDU_TYPES), f"{path} has the PDU types {types}, not those of {PDU_TYPES}")
    qa.require(set(headers) == set(data) == {GOOD_DIGEST}, f"the statuses of the digests in {path}: header {headers}, data {data}")
    bed.say(f"tshark decoded {types.total()} PDUs, and verified {headers.total()} header and {data.total()} data digests")
    path.unlink()
