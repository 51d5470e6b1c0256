"""One host of the lab: systemd, sshd and podman in their own namespaces, on an overlay of the base.

A host shares this machine's kernel. Its /sys and /proc/sys are therefore read-only, and its /dev has no disk but the lab's.
"""

import os
import pathlib
import signal
import subprocess
import uuid

import qa

# Only guards against a hang, also on an overloaded machine.
LIMIT_S = 1800
# A hard limit far below the 1048576 that cephadm's units ask for.
OPEN_FILES = 20000
ENV = ("env", "-i", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8")
JOIN_CGROUP = 'echo 0 >"$0/cgroup.procs" && exec "$@"'
# Arguments: the host's directory, the base, the host name, the OSD's disk.
BOOT = f"""
cd "$1"
mount -t overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work" overlay root
cd root
mkdir -p var/lib/containers lab
mount --bind ../containers var/lib/containers
mount --bind ../ceph var/lib/ceph
mount --bind ../../share lab
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty $4 dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx
hostname "$3"
pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
[ "$(ulimit -Hn)" -le {OPEN_FILES} ] || ulimit -n {OPEN_FILES}
exec setpriv --bounding-set=-sys_resource {" ".join(ENV)} container=other /usr/lib/systemd/systemd
"""
# Units that would configure this machine's kernel or devices, or only cost time.
MASKED = """systemd-sysctl.service systemd-binfmt.service systemd-modules-load.service systemd-udevd.service systemd-udev-trigger.service systemd-pstore.service
systemd-random-seed.service systemd-udevd-control.socket systemd-udevd-kernel.socket systemd-udevd-varlink.socket console-getty.service getty-static.service
getty.target lvm2-monitor.service blk-availability.service ceph-crash.service apt-daily.timer apt-daily-upgrade.timer fstrim.timer e2scrub_all.timer
e2scrub_reap.service nvmf-autoconnect.service xfs_healer_start.service proc-sys-fs-binfmt_misc.mount proc-sys-fs-binfmt_misc.automount sys-kernel-debug.mount
sys-kernel-tracing.mount sys-kernel-config.mount dev-hugepages.mount""".split()
FILES = {
    "etc/resolv.conf": "",
    "etc/containers/containers.conf": '[containers]\npids_limit = 0\nnetns = "host"\ndefault_sysctls = []\n[engine]\npull_policy = "never"\n',
    # cephadm requires a time service and sets kernel parameters. Both belong to this machine, so the hosts get stand-ins.
    "etc/systemd/system/chrony.service": "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n",
    "usr/local/sbin/sysctl": '#!/bin/sh\ncase $1 in --system) ;; -a) /usr/sbin/sysctl "$@" || true ;; *) exec /usr/sbin/sysctl "$@" ;; esac\n',
    # The lab's cgroups may lack the pids controller, which cephadm's form of "unlimited" needs. A build may not raise this machine's limits.
    "usr/local/sbin/podman": """#!/bin/bash
if [ "$1" = build ]; then
    processes=$(ulimit -Hu)
    set -- build "--ulimit=nofile=$(ulimit -Hn)" "--ulimit=nproc=${processes/unlimited/-1}" "${@:2}"
fi
exec /usr/bin/podman "${@/#--pids-limit=-1/--pids-limit=0}"
""",
}


class Node:
    """A host. Its state is in its directory and its cgroup, so a later run can use a host that an earlier run has booted."""

    def __init__(self, name: str, address: str, lab_dir: pathlib.Path, lab_cgroup: pathlib.Path) -> None:
        self.name, self.address = name, address
        self.dir, self.cgroup = lab_dir / name, lab_cgroup / name
        self.netns = f"{lab_cgroup.name}-{name}"

    def install(self, hosts: str, disk: str) -> None:
        """Writes the files that distinguish the host from the base. `hosts` is its /etc/hosts."""
        units = self.dir / "upper/etc/systemd/system"
        for folder in ("work", "root", "containers", "ceph", units / "multi-user.target.wants"):
            (self.dir / folder).mkdir(parents=True)
        # No udev runs, but cephadm mounts its directory, and ceph-volume needs a record of the disk.
        device = os.stat(disk).st_rdev
        runtime = "".join(f"d /run/{folder}\n" for folder in ("udev", "udev/data", "lvm", "lock/lvm"))
        runtime += f"f /run/udev/data/b{os.major(device)}:{os.minor(device)} - - - - E:DEVTYPE=disk\n"
        own = {"etc/hostname": f"{self.name}\n", "etc/machine-id": f"{uuid.uuid4().hex}\n", "etc/hosts": hosts, "etc/tmpfiles.d/lab.conf": runtime}
        for path, text in {**FILES, **own}.items():
            file = self.dir / "upper" / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            file.chmod(0o755 if text.startswith("#!") else 0o644)
        for unit in MASKED:
            (units / unit).symlink_to("/dev/null")
        (units / "multi-user.target.wants/chrony.service").symlink_to("../chrony.service")

    def boot(self, base: pathlib.Path, disk: str = "") -> None:
        """Starts systemd, which outlives this process."""
        (self.cgroup / "login").mkdir(parents=True)
        namespaces = ["nsenter", f"--net=/run/netns/{self.netns}", "unshare", "--pid", "--fork", "--mount", "--uts", "--ipc"]
        init = ["sh", "-c", JOIN_CGROUP, str(self.cgroup), "unshare", "--cgroup", "sh", "-ec", BOOT, "boot", str(self.dir), str(base), self.name, disk]
        with (self.dir / "console").open("w") as console:
            child = subprocess.Popen([*namespaces, *init], stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True)

        def is_up() -> bool:
            qa.require(child.poll() is None, f"{self.name} does not boot: {(self.dir / 'console').read_text()}")
            return bool(self.init_pid()) and self.attempt("systemctl is-active multi-user.target").returncode == 0

        qa.await_true(f"{self.name} is up", is_up, LIMIT_S, pause=1)

    def init_pid(self) -> int:
        """systemd's pid on this machine, or 0."""
        procs = self.cgroup / "init.scope/cgroup.procs"
        for pid in procs.read_text().split() if procs.exists() else []:
            try:
                if f"NSpid:\t{pid}\t1\n" in pathlib.Path(f"/proc/{pid}/status").read_text():
                    return int(pid)
            except OSError:
                continue
        return 0

    def command(self, script: str) -> list[str]:
        """The command line that runs a shell script on the host."""
        (self.cgroup / "login").mkdir(exist_ok=True)
        enter = ["nsenter", f"--target={self.init_pid()}", "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--root", "--wd"]
        return ["sh", "-c", JOIN_CGROUP, str(self.cgroup / "login"), *enter, *ENV, "bash", "-eo", "pipefail", "-c", script]

    def attempt(self, script: str) -> "subprocess.CompletedProcess[str]":
        """Runs a script that may fail."""
        return qa.run(self.command(script), check=False, timeout=LIMIT_S)

    def run(self, script: str) -> str:
        """Runs a script that must succeed, and returns its output."""
        result = self.attempt(script)
        qa.require(result.returncode == 0, f"{self.name}: {script} exited with {result.returncode}\n{result.stdout}{result.stderr}")
        return result.stdout

    def power_off(self) -> None:
        """Kills all processes of the host."""
        if not self.cgroup.exists():
            return
        if pid := self.init_pid():
            os.kill(pid, signal.SIGKILL)
        # For a host that has not finished booting. Linux has this file since 5.14.
        if (self.cgroup / "cgroup.kill").exists():
            (self.cgroup / "cgroup.kill").write_text("1")
        qa.await_true(f"{self.name} is off", lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text(), LIMIT_S)
        for folder, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(folder)
