"""
Boot a diskless machine from a LUS disk
"""

import contextlib
import functools
import hashlib
import ipaddress
import logging
import pathlib
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

from teuthology.exceptions import ConfigError

from tasks import lusd

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import cdbs  # noqa: E402
import faults  # noqa: E402
import late_write  # noqa: E402
import qa  # noqa: E402
import remote_client  # noqa: E402
from portals import floating  # noqa: E402
from san_boot import console, disks, firmware  # noqa: E402
from slow_relay import SlowRelay  # noqa: E402
from vm import tap  # noqa: E402

log = logging.getLogger(__name__)

DEFAULTS = {"client": "client.0", "kind": "ipxe"}
FIRMWARE = {"ipxe": firmware.ipxe, "edk2": firmware.edk2, "linux": firmware.ipxe}
TARGET, TARGET_SECRET = "iqn.2026-11.io.lus.qa:boot", "target-secret-1"
HOST, HOST_SECRET = "iqn.2026-11.io.lus.qa:diskless", "machine-secret-1"
TEMPLATE, CLONE = "rbd/qa-boot-template", "rbd/qa-boot"
# GRUB's rounds: the disk's owner, and the pause before the write. The portal stays on lus.a. The last pause exceeds lus_nop_timeout.
ROUNDS = (("a", 5), ("b", 5), ("b", 16))
FILES = {f"file{number}": random.Random(number).randbytes(256 << 10) for number in range(len(ROUNDS))}
READ_PAUSE_S = 4
OTHER_HOST = "iqn.2026-11.io.lus.qa:reader"
GRUB_PROMPT, SHELL_PROMPT = "grub> ", "# "
RECORDS_PER_STEP = 10


def task(ctx: Any, config: Any) -> None:
    """
    A virtual machine's firmware logs in to a floating portal with mutual CHAP, and boots a clone
    of a template, as in doc/hosts/boot.md. Whatever the machine writes must be in `rbd export`.

    The task needs lus.a, lus.b and `overrides: {lusd: {cuts: true}}`. It runs only under qa/run,
    because it attaches the machine to the bridge of tools/vstart.

    Keys, all optional; `overrides: lus_boot:` is merged into them:

        client: client.0    where `lus` and `rbd` run
        kind: ipxe
            ipxe            iPXE under a BIOS starts GRUB, which writes and reads after pauses and
                            after a move of the disk. It boots again through a relay that
                            delays writes: one that LUS refuses must not pass for a success
            edk2            the same with the UEFI firmware's own initiator
            linux           iPXE and GRUB start Debian, which takes the disk over through the iBFT.
                            It writes while the daemon with portal and disk is restarted, then killed
    """
    config = lusd.merged(ctx, config, "lus_boot", DEFAULTS)
    kind = config["kind"]
    if kind not in FIRMWARE:
        raise ConfigError(f"task lus_boot: the kind is one of {', '.join(FIRMWARE)}, not {kind}")
    if not getattr(ctx, "local", None):
        raise ConfigError("task lus_boot runs only under qa/run")
    (remote,) = ctx.cluster.only(config["client"]).remotes
    daemons = lusd.Daemons(ctx)
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(dir=ctx.local["work"])))
        disk = disks.debian(folder, HOST) if kind == "linux" else disks.grub(folder, FILES)
        ((address, portal),) = stack.enter_context(floating.portals(daemons.lus, floating.addresses(ctx, None, 1))).items()
        stack.enter_context(_mapped_clone(remote, disk))
        disk.unlink()
        _gather(daemons, address)
        network = stack.enter_context(tap.on_public_bridge(pathlib.Path(ctx.local["cluster"])))
        own, port = ipaddress.IPv4Interface(network.addresses[0]), int(portal.rpartition(":")[2])
        login = firmware.Login(network.mac, own, ipaddress.IPv4Address(address), port, HOST, HOST_SECRET, TARGET, TARGET_SECRET)
        with console.running(FIRMWARE[kind](login, folder), network, pathlib.Path(ctx.archive) / "console.log") as guest:
            written = _use_linux(guest, daemons, address) if kind == "linux" else _use_grub(guest, daemons)
        if kind != "linux":
            bridge = own.network[1]
            relay = stack.enter_context(SlowRelay(portal, str(bridge)))
            login = firmware.Login(network.mac, own, bridge, int(relay.portal.rpartition(":")[2]), HOST, HOST_SECRET, TARGET, TARGET_SECRET)
            with console.running(FIRMWARE[kind](login, folder), network, pathlib.Path(ctx.archive) / "console-late.log") as guest:
                written += _write_late(guest, daemons, relay, functools.partial(_saved_lines, remote, disk, kind))
        stored = _saved_lines(remote, disk, kind)
        qa.require(stored == written, f"the machine wrote {written}, but the image has {stored}")


def _saved_lines(remote: Any, disk: pathlib.Path, kind: str) -> list[str]:
    """Exports the image to `disk`, and returns the lines that the machine has written."""
    disk.unlink(missing_ok=True)
    _rbd(remote, "export", CLONE, str(disk))
    text = disks.ext4_file(disk, "/records") if kind == "linux" else disks.fat_file(disk, "grubenv")
    return [line for line in text.splitlines() if not line.startswith("#")]


def _use_grub(guest: console.Console, daemons: Any) -> list[str]:
    """Returns the lines that GRUB has saved. GRUB does not repeat a write that fails."""
    guest.expect(GRUB_PROMPT)
    written = []
    for (owner, pause), (name, data) in zip(ROUNDS, FILES.items(), strict=True):
        log.info("GRUB writes after %d s, with the disk on lus.%s", pause, owner)
        written.append(f"{name}={owner}")
        guest.run(f"set {written[-1]}", GRUB_PROMPT)
        _move_disk(daemons, owner)
        time.sleep(pause)
        said = guest.run(f"save_env {name}", GRUB_PROMPT)
        qa.require("error" not in said, f"save_env failed: {said}")
        time.sleep(READ_PAUSE_S)
        said = guest.run(f"sha256sum /{name}", GRUB_PROMPT)
        qa.require(hashlib.sha256(data).hexdigest() in said, f"GRUB read wrong data: {said}")
    return written


def _write_late(guest: console.Console, daemons: Any, relay: SlowRelay, saved_lines: Callable[[], list[str]]) -> list[str]:
    """The relay delays GRUB's writes while another session reads the disk. Returns the lines that GRUB has saved."""

    def save(name: str, host: str, login: str) -> str:
        line = f"{name}=late"
        guest.run(f"set {line}; list_env", GRUB_PROMPT)
        reader = cdbs.Host(f"iscsi://{login}{daemons.portal('b')}/{TARGET}/0", host)
        try:
            reader.attentions()
            outcome = late_write.run(
                relay,
                line.encode(),
                write=lambda: "error" not in guest.run(f"save_env {name}", GRUB_PROMPT),
                read=lambda: reader.expect("good", cdbs.read(0), cdbs.BLOCK),
                is_stored=lambda: line in saved_lines(),
                is_own_host=host == HOST,
            )
        finally:
            reader.end()
        log.info("the late write %s, after a read of %s: %s", name, host, outcome)
        return line

    guest.expect(GRUB_PROMPT)
    written = []
    for via, owner in (("forwarded", "b"), ("local", "a")):
        _move_disk(daemons, owner)
        written += [save(f"{via}1", OTHER_HOST, ""), save(f"{via}2", HOST, f"{HOST}%{HOST_SECRET}@")]
    return written


def _use_linux(guest: console.Console, daemons: Any, address: str) -> list[str]:
    """Returns the records that Linux has appended to a file of its root file system, each with a synchronous write."""

    def shell(command: str) -> str:
        output, _, status = guest.run(f"{command}; echo status=$?", SHELL_PROMPT).rpartition("status=")
        qa.require(status == "0", f"`{command}` ended with {status}: {output}")
        return output.strip()

    def keeps_writing() -> None:
        shell(f"n=$(wc -l </records); until [ -e /run/end ] || [ $(wc -l </records) -gt $((n + {RECORDS_PER_STEP})) ]; do sleep 1; done; [ ! -e /run/end ]")

    guest.expect(SHELL_PROMPT)
    shell("export PATH=/usr/sbin:/usr/bin; dmesg -n 1")
    names = shell("cat /sys/firmware/ibft/target0/target-name /sys/class/iscsi_session/*/targetname").split()
    qa.require(names == [TARGET, TARGET], f"the iBFT and the session name {names}")
    # Without iscsid nothing logs in again. An init system would start it.
    shell("mkdir -p /run/lock; iscsid && until iscsiadm -m session -P 1 | grep 'Connection State: LOGGED IN'; do sleep 1; done")
    timeout = shell("cat /sys/class/iscsi_session/*/recovery_tmo")
    qa.require(timeout == "120", f"I/O waits {timeout} s for the portal, but doc/hosts/boot.md says 120 s")
    shell("append() { echo $1 >>/records && sync /records; }; append 0")
    shell("( (i=0; while [ ! -e /run/stop ] && append $((i + 1)); do i=$((i + 1)); sleep 0.2; done; echo $i >/run/end) & )")
    for name, fault in (("restarted", daemons.stop), ("killed", daemons.kill)):
        _gather(daemons, address)
        keeps_writing()
        log.info("the daemon with the portal and the root disk is %s", name)
        fault("a")
        keeps_writing()
        daemons.start("a")
    keeps_writing()
    last = int(shell("touch /run/stop; until [ -s /run/end ]; do sleep 1; done; cat /run/end"))
    shell("! dmesg | grep -E 'I/O error|EXT4-fs error'")
    shell("fsfreeze --freeze /")
    return [str(number) for number in range(last + 1)]


def _gather(daemons: Any, address: str) -> None:
    """Puts the portal and the disk on lus.a."""
    daemons.lus("portal", "move", address, "a")
    floating.await_active(daemons.lus, address, "a")
    _move_disk(daemons, "a")


def _move_disk(daemons: Any, owner: str) -> None:
    daemons.lus("lu", "move", CLONE, owner)
    qa.await_true(f"lus.{owner} serves the disk", lambda: faults.served(daemons.lus, daemons.ids(), [CLONE])[owner], faults.SERVED_S, pause=0.3)


@contextlib.contextmanager
def _mapped_clone(remote: Any, disk: pathlib.Path) -> Iterator[None]:
    """Imports `disk` as a template, and maps a clone of it to the host."""
    secrets = disk.with_name("secrets")
    secrets.write_text(f"{HOST_SECRET}\n{TARGET_SECRET}\n")
    _rbd(remote, "import", str(disk), TEMPLATE)
    try:
        for words in (
            ("lu", "add", TEMPLATE),
            ("lu", "snap", "create", TEMPLATE, "v1"),
            ("target", "create", TARGET),
            ("lu", "clone", f"{TEMPLATE}@v1", CLONE),
            ("host", "add", TARGET, HOST),
            ("host", "auth", "set", TARGET, HOST, "--mutual", "-i", str(secrets)),
            # After an earlier task of the job, LUN 0 is still reserved for the machine that was switched off.
            ("lun", "map", TARGET, CLONE, "--host", HOST, "--lun", "0", "--yes-i-really-mean-it"),
            ("host", "add", TARGET, OTHER_HOST),
            ("lun", "map", TARGET, CLONE, "--host", OTHER_HOST, "--lun", "0", "--yes-i-really-mean-it"),
        ):
            remote_client.lus(remote, *words)
        yield
    finally:
        for removal in (("target", "rm", TARGET), ("lu", "rm", CLONE), ("lu", "snap", "purge", TEMPLATE), ("lu", "rm", TEMPLATE)):
            remote_client.lus(remote, *removal, "--yes-i-really-mean-it", check_status=False)


def _rbd(remote: Any, *words: str) -> None:
    remote.run(args=["sudo", "rbd", "--cluster", "ceph", *words, "--no-progress"])
