"""Encodes OSD maps. osdmaptool reads any map, but can set few of its fields."""

import dataclasses
import ipaddress
import struct
from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")
PgId = tuple[int, int]

ONE = 0x10000
REPLICATED, ERASURE = 1, 3
HASH_LINUX, HASH_RJENKINS = 1, 2
LEGACY, MSGR2 = 1, 2
EXISTS, UP = 1, 2


@dataclasses.dataclass
class Address:
    kind: int
    ip: ipaddress.IPv4Address | ipaddress.IPv6Address
    port: int
    nonce: int

    def __str__(self) -> str:
        return f"{self.ip if self.ip.version == 4 else f'[{self.ip}]'}:{self.port}/{self.nonce}"


@dataclasses.dataclass
class Osd:
    state: int
    reweight: int
    affinity: int
    addresses: list[Address]


@dataclasses.dataclass
class Pool:
    size: int
    rule: int
    pg_num: int
    pgp_num: int
    flags: int
    kind: int = REPLICATED
    name_hash: int = HASH_RJENKINS
    tier_of: int = -1
    # A bit for each shard that cannot be the primary. None selects the encoding before Ceph 20.
    nonprimary_shards: int | None = None
    is_stretched: bool = False


@dataclasses.dataclass
class Map:
    """`upmap_primary` is None for the encoding before Ceph 18."""

    fsid: bytes
    epoch: int
    flags: int
    osds: list[Osd]
    pools: dict[int, Pool]
    crush: bytes
    pg_temp: dict[PgId, list[int]]
    primary_temp: dict[PgId, int]
    upmap: dict[PgId, list[int]]
    upmap_items: dict[PgId, list[tuple[int, int]]]
    upmap_primary: dict[PgId, int] | None


def _int(value: int) -> bytes:
    return struct.pack("<i", value)


def _blob(content: bytes) -> bytes:
    return _int(len(content)) + content


def _list(items: Iterable[bytes]) -> bytes:
    encoded = list(items)
    return _int(len(encoded)) + b"".join(encoded)


def _ints(values: Iterable[int]) -> bytes:
    return _list(map(_int, values))


def _versioned(version: int, compatible: int, *fields: bytes) -> bytes:
    return bytes([version, compatible]) + _blob(b"".join(fields))


def _pg(pg: PgId) -> bytes:
    return struct.pack("<BqIi", 1, *pg, -1)


def _pg_table(table: dict[PgId, T], value: Callable[[T], bytes]) -> bytes:
    return _list(_pg(pg) + value(table[pg]) for pg in sorted(table))


def _address(address: Address) -> bytes:
    port = struct.pack(">H", address.port)
    socket = b"\2\0" + port + address.ip.packed + bytes(8) if address.ip.version == 4 else b"\12\0" + port + bytes(4) + address.ip.packed + bytes(4)
    return b"\1" + _versioned(1, 1, _int(address.kind), _int(address.nonce), _blob(socket))


def _addresses(addresses: list[Address]) -> bytes:
    return b"\2" + _list(map(_address, addresses))


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)


def _pool(pool: Pool) -> bytes:
    """Version 29 or 32 of pg_pool_t. The runs of zeros are numbers and empty lists that do not affect placement."""
    stretch = struct.pack("<B4I", 1, 2, 2, 1, 2**31 - 1) if pool.is_stretched else b"\0"
    return _versioned(
        29 if pool.nonprimary_shards is None else 32,
        5,
        struct.pack("<4B2I40x", pool.kind, pool.size, pool.rule, pool.name_hash, pool.pg_num, pool.pgp_num),
        struct.pack("<Q4xB20x", pool.flags, 1),  # With min_size.
        struct.pack("<qBqq4x", pool.tier_of, 0, -1, -1),  # With the cache mode, read tier and write tier.
        _versioned(1, 1, b"\0"),  # Hit set parameters.
        bytes(82),
        _versioned(2, 1, _list([])),  # Options.
        struct.pack("<16x3I13x", pool.pg_num, pool.pgp_num, pool.pg_num),
        _versioned(1, 1, _pg((0, 0)), bytes(36)),  # The last merge.
        b"" if pool.nonprimary_shards is None else stretch + _varint(pool.nonprimary_shards) + _varint(0),
    )


def _crc_table_entry(value: int) -> int:
    for _ in range(8):
        value = (value >> 1) ^ (0x82F63B78 if value & 1 else 0)
    return value


_CRC_TABLE = [_crc_table_entry(byte) for byte in range(256)]


def _crc(content: bytes) -> bytes:
    """CRC-32C without the final inversion."""
    crc = 0xFFFFFFFF
    for byte in content:
        crc = _CRC_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    return struct.pack("<I", crc)


def encode(osdmap: Map) -> bytes:
    """The map as `ceph osd getmap` would write it."""
    osds, pools, empty = osdmap.osds, sorted(osdmap.pools.items()), _list([])
    for_clients = _versioned(
        9 if osdmap.upmap_primary is None else 10,
        1,
        osdmap.fsid + _int(osdmap.epoch) + bytes(16),
        _list(struct.pack("<q", number) + _pool(pool) for number, pool in pools),
        _list(struct.pack("<q", number) + _blob(b"pool%d" % number) for number, _ in pools),
        _int(max(osdmap.pools)) + _int(osdmap.flags) + _int(len(osds)),
        _ints(osd.state for osd in osds),
        _ints(osd.reweight for osd in osds),
        _list(_addresses(osd.addresses) for osd in osds),
        _pg_table(osdmap.pg_temp, _ints),
        _pg_table(osdmap.primary_temp, _int),
        _ints(osd.affinity for osd in osds) if any(osd.affinity != ONE for osd in osds) else empty,
        _blob(osdmap.crush),
        empty,  # Erasure code profiles.
        _pg_table(osdmap.upmap, _ints),
        _pg_table(osdmap.upmap_items, lambda pairs: _list(_int(source) + _int(target) for source, target in pairs)),
        bytes(28),  # The CRUSH version, two lists of snapshots, and two times.
        b"" if osdmap.upmap_primary is None else _pg_table(osdmap.upmap_primary, _int),
    )

    def for_each_osd(entry: bytes) -> bytes:
        return _list([entry] * len(osds))

    blank = for_each_osd(_addresses([]))
    history, uuids, details = for_each_osd(b"\1" + bytes(24)), for_each_osd(bytes(16)), for_each_osd(_versioned(1, 1, bytes(16)))
    for_osds = _versioned(1, 1, blank, history, empty, blank, bytes(8), uuids, details, blank)
    without_crc = _versioned(8, 7, for_clients, for_osds, bytes(4))[:-4]
    return without_crc + _crc(without_crc)
