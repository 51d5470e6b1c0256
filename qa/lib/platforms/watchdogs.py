"""The programs that reboot a cluster node when its shared disk fails, with the settings of doc/hosts/clusters.md."""

import re
import time

import qa
from nvme_linux.host import await_value
from platforms.testbed import HOST_FILES, Testbed

STALL_S = 20
# The default `test-timeout` of watchdog(8), after which it reboots the node.
CHECK_TIMEOUT_S = 60
CHECKS = ("fence_scsi_check", "fence_mpath_check")
# Runs a check as watchdog(8) does, and logs each exit status and duration.
CHECK_LOOP = "until [ -e /run/stop ]; do SECONDS=0; /usr/share/cluster/{0} test &>>/run/{0}.log; echo $? $SECONDS >>/run/{0}; sleep 10; done"
# Without Pacemaker or a watchdog device. With -ZZ, sbd logs a reset instead of carrying it out.
SBD = "SBD_PACEMAKER=no SBD_SYNC_RESOURCE_STARTUP=no SBD_MOVE_TO_ROOT_CGROUP=no sbd -ZZ -W -W -R"
SBD_RESET = "Would have fenced"
LOCKSPACE = "qa:{host_id}:{device}:0"


def _from_manual(pattern: str) -> str:
    found = re.findall(pattern, (HOST_FILES / "clusters.md").read_text(), re.MULTILINE)
    qa.require(found, f"doc/hosts/clusters.md has nothing that matches {pattern}")
    return "\n".join(found)


def watchdogs(bed: Testbed) -> None:
    """No program resets the node when the disks' owner is killed, or when Ceph stalls. With their defaults, sbd and fence_scsi_check would."""
    host, images = bed.host, [bed.create() for _ in range(5)]
    bed.put("/etc/multipath/conf.d/keys.conf", "defaults {\n" + _from_manual(r"^ +(reservation_key .*)$") + "\n}\n")
    host.do("multipathd reconfigure")
    # Each check opens the paths for writing, after which udev would probe them. An emulated machine cannot keep up.
    host.do("""echo 'OPTIONS:="nowatch"' >/etc/udev/rules.d/99-nowatch.rules; udevadm control --reload""")
    bed.login()
    scsi, mpath, sbd, sbd_defaults, sanlock = map(bed.map_of, images)
    try:
        _start_sbd(bed, "tested", sbd, _from_manual(r"^ +sbd -d \S+ (.*) create$"), _from_manual(r'^ +SBD_OPTS="(.*)"$'))
        _start_sbd(bed, "defaults", sbd_defaults, "", "")
        lockspace = _start_sanlock(bed, sanlock)
        _start_checks(bed, scsi, mpath)

        owner = bed.daemons.ids()[0]
        bed.daemons.kill(owner)
        bed.require_data(sanlock, 32, "W")
        _await_checks(bed)
        bed.daemons.start(owner)
        for image in images:
            bed.map_of(image)
        control = _stall_ceph(bed)
        _await_checks(bed)
        # Without monitors and OSDs, the daemons reset their sessions, and the host has no path.
        with bed.ceph.stopped():
            time.sleep(STALL_S)
        bed.require_data(sanlock, 32, "W")
        _await_checks(bed)

        qa.require(control != 0, "fence_scsi_check passes with its defaults during the stall, so the stall proves nothing")
        resets = {name: _sbd_resets(bed, name) for name in ("tested", "defaults")}
        qa.require(resets["defaults"], "sbd passes with its defaults, so the faults prove nothing")
        qa.require(not resets["tested"], f"sbd would have reset the node:\n{host.read('tail -n 40 /run/syslog')}")
        host.do(f"sanlock client inq_lockspace -s {lockspace}")
        # `log_dump` exits with 1 although it prints the log.
        log = host.read("sanlock client log_dump || true")
        qa.require("add_lockspace" in log, f"sanlock's log is incomplete:\n{log}")
        qa.require("check_our_lease" not in log, f"sanlock has nearly lost its lease:\n{log}")
        for check in CHECKS:
            runs = [tuple(map(int, line.split())) for line in host.read(f"cat /run/{check}").splitlines()]
            bed.say(f"{check} ran {len(runs)} times, for at most {max(seconds for _, seconds in runs)} s")
            qa.require(all(status == 0 and seconds < CHECK_TIMEOUT_S for status, seconds in runs), f"{check}: {runs}\n{host.read(f'tail /run/{check}.log')}")
    finally:
        host.status("touch /run/stop; sanlock client shutdown -f 1 -w 1 || true; kill $(cat /run/sbd-*.pid); sleep 3")


def _start_sbd(bed: Testbed, name: str, device: str, timeouts: str, options: str) -> None:
    # Without a slot, `watch` reads all 255 slots and sleeps for 2 s. It gives up if that exceeds the watchdog timeout, by default 5 s.
    bed.host.do(f"sbd -d {device} {timeouts} {options} create; sbd -d {device} {options} allocate $(uname -n)")
    log = f"/run/sbd-{name}.log"
    bed.host.do(f"{SBD} -d {device} {options} -p /run/sbd-{name}.pid watch &>{log} || {{ tail -n 20 {log} /run/syslog; exit 1; }}")


def _sbd_resets(bed: Testbed, name: str) -> bool:
    """Fails if the instance has ended."""
    pid = int(bed.host.read(f"kill -0 $(</run/sbd-{name}.pid); cat /run/sbd-{name}.pid"))
    return any(f"[{pid}]" in line for line in bed.host.status(f"grep '{SBD_RESET}' /run/syslog")[2].splitlines())


def _start_sanlock(bed: Testbed, device: str) -> str:
    """Joins a new lockspace with the default timeouts, and returns its name. The rest of the disk is free for other I/O."""
    bed.write(device, 32, "W")
    bed.host.do(f"sanlock direct init -s {LOCKSPACE.format(host_id=0, device=device)}; sanlock daemon -w 0 -U root -G root &>/dev/null")
    await_value("sanlock answers", lambda: bed.host.status("sanlock client status")[0], 0)
    lockspace = LOCKSPACE.format(host_id=1, device=device)
    bed.host.do(f"sanlock client add_lockspace -s {lockspace}")
    return lockspace


def _start_checks(bed: Testbed, scsi: str, mpath: str) -> None:
    bed.put("/etc/sysconfig/stonith", _from_manual(r"^ +(retry\S*=\d+)$") + "\n")
    bed.host.do(f"fence_scsi --action on --key a1 --devices {scsi}; fence_mpath --action on --plug b2 --devices {mpath}")
    for check in CHECKS:
        bed.host.do(f"setsid bash -c '{CHECK_LOOP.format(check)}' </dev/null &>/dev/null &")
    _await_checks(bed)


def _await_checks(bed: Testbed) -> None:
    """Waits until each check that is running or sleeping now has logged its result."""

    def counts() -> list[int]:
        return [bed.host.status(f"cat /run/{check}")[2].count("\n") for check in CHECKS]

    before = counts()
    qa.await_true("the checks run", lambda: all(now > then for now, then in zip(counts(), before, strict=True)), 2 * CHECK_TIMEOUT_S, pause=2)


def _stall_ceph(bed: Testbed) -> int:
    """Returns the exit status of a fence_scsi_check with default settings that runs during the stall."""
    defaults = "mount --bind /dev/null /etc/sysconfig/stonith; /usr/share/cluster/fence_scsi_check test; echo $? >/run/control"
    bed.ceph.run("ceph", "osd", "pause")
    try:
        end = time.monotonic() + STALL_S
        bed.host.do(f"setsid unshare --mount bash -c '{defaults}' </dev/null &>/dev/null &")
        time.sleep(max(0, end - time.monotonic()))
    finally:
        bed.ceph.run("ceph", "osd", "unpause")
    return int(bed.host.read("until [ -s /run/control ]; do sleep 1; done; cat /run/control"))
