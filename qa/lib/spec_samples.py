"""Small specs with unusual or wrong values, on which the JSON Schema and `lus apply` must agree."""

from collections.abc import Callable, Iterator

TARGET, HOST = "iqn.2026-11.io.lus:sample", "iqn.2026-11.io.lus:sample-host"
SUBSYSTEM, NVME_HOST = "nqn.2026-11.io.lus:sample", "nqn.2026-11.io.lus:sample-host"
IMAGE = {"name": "rbd/sample", "size": "4M"}
UUID, WWN = "5e0d9b13-27aa-4c8e-8b1f-70f2d4c6a831", "60014050b7c2a5591f34f0ea6d43d1c5"
# The caller creates this file beside the spec.
SECRET_FILE = "sample.secret"

Keys = dict[str, object]


def _each(key: str, *values: object) -> list[Keys]:
    return [{key: value} for value in values]


def _disk(keys: Keys) -> Keys:
    return {"disks": [IMAGE | keys]}


def _target(keys: Keys) -> Keys:
    return {"disks": [IMAGE], "targets": [{"name": TARGET} | keys]}


def _subsystem(keys: Keys) -> Keys:
    return _target({"name": SUBSYSTEM} | keys)


# Each row has the function that puts keys into a spec, then the valid keys, and then the invalid ones.
_ROWS: list[tuple[Callable[[Keys], Keys], list[Keys], list[Keys]]] = [
    (
        lambda keys: keys,
        [{}, {"version": "1"}, {"disk-groups": None}, {"x-anchors": [1]}, {"targets": TARGET}, {"<<": {"version": 1}}],
        [{"version": 2}, {"disk": []}, {"disks": [{"size": "1G"}]}, {"disks": [None]}, {"disks": [IMAGE, IMAGE]}, {"targets": ["store"]}],
    ),
    (
        _disk,
        [
            *_each("size", "4194304B", " 4 MiB ", "4mb", "04M"),
            *_each("read-only", "Yes", "OFF", True),
            *_each("name", "null:a", "RAM:b", "rbd/with space"),
            *_each("block_size", 4096, "512", "4K"),
            *_each("physical-block_size", 65536, "8k"),
            *_each("wwn", WWN, "naa.5000A0B123456789", "50:0a:0b:12:34:56:78:90"),
            *_each("uuid", UUID.upper(), UUID.replace("-", "")),
            *_each("vendor", False, 12, "12345678"),
            *_each("features", "layering", ["layering", "fast-diff"]),
            {"id": UUID.upper()},
            {"pin": "None", "location": "NONE"},
            {"object_size": "1024K", "stripe-unit": "64K", "stripe_count": 2},
            {"name": "null:a", "state": "served", "data_pool": None},
        ],
        [
            *_each("size", 1024, "1024", "0M", "1.5G", "4X", "4BB", "8E"),
            *_each("read-only", None, "maybe", 1),
            *_each("name", "web", "rbd/a@b", "rbd//a", "a/b/c/d", "ram:a/b", None),
            *_each("block_size", 1024, "1K"),
            *_each("physical_block_size", 1000, 131072),
            *_each("wwn", "1" * 16, WWN[:-1]),
            {"id": "1"},
            *_each("vendor", "123456789", "", "\u00e9", ["a"]),
            *_each("object_size", "2K", "3M", "64M"),
            *_each("state", "trashed", "lost"),
            {"features": ["striping"]},
            {"pin": "a b"},
            {"location": "east"},
            {"second-wwn": WWN},
            {"image_id": "1@here"},
            {"stripe_unit": "64K", "stripe_count": 2},
            {"object_size": "4M", "stripe_count": 2},
            {"name": "null:a", "data-pool": "rbd"},
            {"name": "ram:a", "state": "released"},
        ],
    ),
    (
        lambda keys: _disk({"limits": keys}),
        [*_each("iops", 10, "100", "None"), *_each("write-bandwidth", "8M", "8192K", "1G"), {"iops": 10, "burst": "3600s"}, {"burst": 0}],
        [*_each("iops", 0, 9, "9", "010", -1, 1.5), *_each("bandwidth", "7M", "8191K", 100), {"iops": 10, "burst": 3601}, {"burst": 5, "iops": "none"}],
    ),
    (
        lambda keys: {"disks": [IMAGE], "schedules": [{"disk": IMAGE["name"], "every": "1h", "keep": 1} | keys]},
        [*_each("every", "10s", "Daily", "366 days", "52w", "min"), *_each("keep", 500, "499")],
        [*_each("every", None, 60, "9s", "1M", "367d", "h", "second"), *_each("keep", None, 0, 501, "501"), *_each("disk", None, "null:a"), {"group": "a"}],
    ),
    (
        lambda keys: {"portals": [{"address": "10.9.8.7/24"} | keys]},
        [{}, {"port": "65535"}],
        [*_each("address", "10.9.8.7", "10.9.8.7/32", "10.9.8.256/24", "127.0.0.2/8", "224.0.0.9/24"), *_each("port", 0, 65536)],
    ),
    (
        _target,
        [
            *_each("name", TARGET.upper(), "eui.0123456789ABCDEF", "iqn.\u00e9"),
            *_each("allow", "10.0.0.1", ["10.0.0.0/8", "10.0.0.0/8", "fd00::/64", "::ffff:10.0.0.1"]),
            *_each("chap", "none", {"secret-file": SECRET_FILE, "mutual_secret": "none"}),
            *_each("luns", IMAGE["name"], {"disk": IMAGE["name"], "lun": 16383}, {"disk": IMAGE["name"], "lun": 0}),
            *_each("groups", "esx", 1),
            {"copy": False},
            {"hosts": [{"name": HOST, "tls": False}]},
            {"open": "on", "hosts": [{"name": HOST, "listed": False, "chap": {"secret_file": SECRET_FILE}}]},
        ],
        [
            *_each("name", "iqn.", "iqn.a b", "eui.12", "iqn." + "a" * 220),
            *_each("allow", None, "", "web", "10.0.0.0/33", "10.0.0.1:3260", "10.0.0", "fd00::/129"),
            *_each("chap", None, "keep", {}, {"name": "a"}, {"secret": "in-the-file-1"}, {"secret": "keep", "secret_file": SECRET_FILE}),
            *_each("luns", {"lun": 1}, {"disk": IMAGE["name"], "lun": 16384}, {"disk": IMAGE["name"], "readonly": True}),
            *_each("hosts", [HOST, HOST], NVME_HOST, {"name": HOST, "tls": True}, {"name": HOST, "listed": "no", "luns": []}),
            *_each("groups", "-esx", "a b"),
            {"open": "maybe"},
            {"copy": True},
            {"serial": "1"},
        ],
    ),
    (
        _subsystem,
        [{"copy": "yes", "serial": 1, "model": "m" * 40, "hosts": NVME_HOST}, {"luns": {"disk": IMAGE["name"], "lun": 1}}],
        [
            {"serial": "s" * 21},
            {"luns": {"disk": IMAGE["name"], "lun": 0}},
            *_each("hosts", HOST, [{"name": HOST}], {"name": NVME_HOST, "tls": False, "tls_key_file": "a"}),
            {"hosts": [{"name": NVME_HOST, "tls_key_file": "NVMeTLSkey-1:01:a:"}]},
        ],
    ),
]


def samples() -> Iterator[tuple[Keys, bool]]:
    """Yields each spec, and whether it is valid."""
    for place, valid, invalid in _ROWS:
        yield from ((place(keys), True) for keys in valid)
        yield from ((place(keys), False) for keys in invalid)
