"""The reservation commands of QEMU's live migration (`scsi_generic_pr_state_preempt`), between nodes that use different daemons."""

import struct

import admin
import cdbs
import clusters
import qa

RESERVE, CLEAR, PREEMPT, REGISTER_AND_IGNORE = 1, 3, 4, 6
READ_KEYS, READ_RESERVATION = 0, 1
NONE, WRITE_EXCLUSIVE, REGISTRANTS_ONLY, ALL_REGISTRANTS = 0, 1, 5, 7
GUEST_KEY, PEER_KEY = 0xA, 0xB
CONFLICT = "status 18"


def _reserve_out(host: cdbs.Host, action: int, kind: int, key: int, new: int) -> None:
    cdb, parameters = cdbs.reserve_out(action, kind, key, new)
    host.expect("good", cdb, data_out=parameters)


def _reserve_in(host: cdbs.Host, action: int, layout: str) -> list[tuple[int, ...]]:
    data = host.expect("good", cdbs.reserve_in(action), 512)
    return sorted(struct.iter_unpack(layout, data[8 : 8 + int.from_bytes(data[4:8], "big")]))


def _migrate(source: cdbs.Host, destination: cdbs.Host, kind: int) -> None:
    _reserve_out(destination, REGISTER_AND_IGNORE, NONE, 0, GUEST_KEY)
    _reserve_out(destination, PREEMPT, kind, GUEST_KEY, GUEST_KEY)
    if kind == NONE:
        _reserve_out(destination, REGISTER_AND_IGNORE, NONE, 0, GUEST_KEY)
    found = _reserve_in(destination, READ_KEYS, ">Q"), _reserve_in(destination, READ_RESERVATION, ">Q5xB2x")
    # Under an all-registrants reservation, PREEMPT removes every registration of the key. The guide warns of that.
    wanted = ([(PEER_KEY,)], [(0, kind)]) if kind == ALL_REGISTRANTS else ([(GUEST_KEY,), (PEER_KEY,)], [(GUEST_KEY, kind)] if kind else [])
    qa.require(found == wanted, f"type {kind}: the keys and the reservation are {found}, not {wanted}")
    cdb, data = cdbs.write(0, kind)
    destination.expect(CONFLICT if kind == ALL_REGISTRANTS else "good", cdb, data_out=data)
    source.expect(CONFLICT if kind else "good", cdb, data_out=data)


def run(cluster: clusters.Cluster) -> None:
    """A guest migrates and returns, while its peer stays registered."""
    with cluster.target("migration") as target:
        lun = target.create("rbd/migration", "16M")
        admin.move(cluster, "rbd/migration", "a")
        first, second, peer = (cdbs.Host(target.url(lun, cluster.portals[index % 2]), f"{qa.IQN}:node{index}") for index in range(3))
        for kind in (NONE, WRITE_EXCLUSIVE, REGISTRANTS_ONLY, ALL_REGISTRANTS):
            _reserve_out(peer, REGISTER_AND_IGNORE, NONE, 0, PEER_KEY)
            _reserve_out(first, REGISTER_AND_IGNORE, NONE, 0, GUEST_KEY)
            if kind:
                _reserve_out(first, RESERVE, kind, GUEST_KEY, 0)
            _migrate(first, second, kind)
            _migrate(second, first, kind)
            _reserve_out(peer, CLEAR, NONE, PEER_KEY, 0)
        for host in (first, second, peer):
            host.end()
