"""QEMU's options for a firmware that is configured to boot LUN 0 of a target, with mutual CHAP."""

import dataclasses
import ipaddress
import pathlib
import struct
import uuid

from san_boot import PACKAGES

_EMPTY_VARIABLES = pathlib.Path("/usr/share/OVMF/OVMF_VARS_4M.fd")
# The headers of the firmware volume and of the variable store.
_FIRST_VARIABLE_AT = 100
_ATTEMPT_BYTES = 1049
_ISCSI_NAME_GUID = "59324945-ec44-4c0d-b1cd-9db139df070c"
_ISCSI_CONFIG_GUID = "4b47d616-a8d6-4552-9d44-ccad2e0f4cf9"
_GLOBAL_GUID = "8be4df61-93ca-11d2-aa0d-00e098032b8c"


@dataclasses.dataclass(frozen=True)
class Login:
    """The firmware's settings. The CHAP names are the iSCSI names."""

    mac: str
    address: ipaddress.IPv4Interface
    portal: ipaddress.IPv4Address
    port: int
    host: str
    host_secret: str
    target: str
    target_secret: str


def ipxe(login: Login, folder: pathlib.Path) -> list[str]:
    """SeaBIOS starts iPXE with the script of doc/hosts/boot.md."""
    settings = {
        "net0/ip": login.address.ip,
        "net0/netmask": login.address.netmask,
        "initiator-iqn": login.host,
        "username": login.host,
        "password": login.host_secret,
        "reverse-username": login.target,
        "reverse-password": login.target_secret,
    }
    lines = ["#!ipxe", "ifopen net0", *(f"set {name} {value}" for name, value in settings.items())]
    script = folder / "boot.ipxe"
    script.write_text("\n".join([*lines, f"sanboot iscsi:{login.portal}::{login.port}:0:{login.target}", ""]))
    return ["-kernel", PACKAGES["ipxe"], "-initrd", str(script)]


def edk2(login: Login, folder: pathlib.Path) -> list[str]:
    """OVMF, with the variables that its menu "iSCSI Configuration" would store."""
    file = _wide(r"\EFI\BOOT\BOOTX64.EFI")
    # A device path with only a file name makes the firmware search every disk.
    path = struct.pack("<BBH", 4, 4, 4 + len(file)) + file + struct.pack("<BBH", 0x7F, 0xFF, 4)
    variables = [
        _variable(_ISCSI_NAME_GUID, "I_NAME", login.host.encode() + b"\0"),
        _variable(_ISCSI_NAME_GUID, "Attempt 1", _attempt(login)),
        _variable(_ISCSI_CONFIG_GUID, "AttemptOrder", bytes([1])),
        _variable(_ISCSI_CONFIG_GUID, "InitialAttemptOrder", bytes(range(1, 9))),
        _variable(_GLOBAL_GUID, "Boot0100", struct.pack("<IH", 1, len(path)) + _wide("SAN") + path),
        _variable(_GLOBAL_GUID, "BootNext", struct.pack("<H", 0x100)),
    ]
    store = folder / "variables.fd"
    store.write_bytes(_patched(_EMPTY_VARIABLES.read_bytes(), {_FIRST_VARIABLE_AT: b"".join(variables)}))
    flash = "if=pflash,format=raw"
    return ["-machine", "q35", "-drive", f"{flash},readonly=on,file={PACKAGES['ovmf']}", "-drive", f"{flash},file={store}"]


def _attempt(login: Login) -> bytes:
    """EDK2's ISCSI_ATTEMPT_CONFIG_NVDATA."""
    fields = {
        16: bytes([1, 1]),  # indexes of the interface and of the attempt
        26: b"Attempt 1",
        38: login.mac.upper().encode(),
        182: struct.pack("<H?", login.port, True),  # enabled
        186: login.address.ip.packed,
        202: login.address.netmask.packed,
        224: login.target.encode(),
        448: login.portal.packed,
        473: struct.pack("<HB", 20_000, 3),  # connection timeout in ms, and retries
        476: bytes([0, 0, 1, 0, 0, 1]),  # ISID
        757: bytes([1, 1]),  # CHAP, mutual
        759: login.host.encode(),
        886: login.host_secret.encode(),
        903: login.target.encode(),
        1030: login.target_secret.encode(),
        1048: bytes([1]),  # active
    }
    return _patched(bytes(_ATTEMPT_BYTES), fields)


def _variable(guid: str, name: str, value: bytes) -> bytes:
    """An AUTHENTICATED_VARIABLE_HEADER with its name and value, aligned to four bytes."""
    start, added = 0x55AA, 0x3F
    # Non-volatile and for boot services. Global variables are also visible at run time.
    attributes = 7 if guid == _GLOBAL_GUID else 3
    record = struct.pack("<HHI28xII16s", start, added, attributes, len(_wide(name)), len(value), uuid.UUID(guid).bytes_le) + _wide(name) + value
    return record + b"\xff" * (-len(record) % 4)


def _patched(original: bytes, fields: dict[int, bytes]) -> bytes:
    data = bytearray(original)
    for offset, value in fields.items():
        data[offset : offset + len(value)] = value
    return bytes(data)


def _wide(text: str) -> bytes:
    return f"{text}\0".encode("utf-16le")
