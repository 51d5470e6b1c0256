"""Types the commands of the manual and those that LUS prints, and keeps what LUS has said."""

import functools
import re
import subprocess
import textwrap
import time
from collections.abc import Callable, Mapping

import qa
from manual import user_pages
from recovery import advice, runbook
from recovery.estate import DISKS, SHARED, Estate
from recovery.hosts import IscsiHost, NvmeHost
from recovery.site import IDS, NAMESPACE, POOL, WAIT_S, Site, each

BACKUP = "backup.json"
# The arguments of commands that advice names in a sentence, as in "check each shared disk with lus lu info".
_OBJECTS = {"lus lu info": SHARED}
# A refusal with these words asks for patience.
_NOT_YET = "not yet"


class Administrator:
    def __init__(self, estate: Estate) -> None:
        self._estate = estate
        # For the placeholders of commands.
        self.values = {"FILE": BACKUP}
        # The disks for which the manual's example `rbd/web1` stands.
        self.disks = DISKS
        # All output of `lus` since the loss.
        self.said = ""
        # The commands that LUS has printed as next steps, and that have not been run since.
        self.owed: list[str] = []

    def _stand_in(self, site: Site, text: str) -> Callable[[], object] | None:
        """The effect of a command for systemd or for a Linux host. The checks `packages` and `manual` type those on real systems."""
        estate = self._estate
        effects: dict[str, Callable[[], object]] = {
            r"systemctl (enable --now|start) .*ceph-lus(@|\.target)": site.start_daemons,
            r"systemctl (disable --now|stop) .*ceph-lus(@|\.target)": site.stop_daemons,
            r"systemctl (enable --now|start) ceph-rbd-mirror@": site.start_mirror,
            r"systemctl kill .*ceph-rbd-mirror@": lambda: site.stop_mirror(kill=True),
            r"iscsiadm .* --logout": lambda: estate.log_out(IscsiHost),
            r"iscsiadm .* --login": lambda: estate.log_in(IscsiHost),
            r"nvme disconnect ": lambda: estate.log_out(NvmeHost),
            r"(iscsiadm|multipathd?|umount|chown) |systemctl stop (--no-block 'ceph-rbd-mirror@|lus-nvme-connect)": lambda: None,
        }
        effect = next((effect for pattern, effect in effects.items() if re.match(pattern, text)), None)
        qa.require(effect or text.startswith(("lus ", "rbd ", "rados ", "ceph ")), f"the drill cannot run: {text}")
        return effect

    def _expand(self, site: Site, text: str) -> list[str]:
        """The command for each daemon, disk or namespace that it stands for."""
        text = user_pages.filled(text, self.values).replace("/etc/ceph/", f"{site.cluster.dir}/")
        if re.match(r"rbd mirror pool (enable|demote|promote) ", text):
            return [user_pages.filled(text, {POOL: pool}).replace(pool, "rbd", 1) for pool in (POOL, NAMESPACE)]
        for word, values in (("ID", IDS), ("rbd/web1", self.disks)):
            if re.search(rf"\b{word}\b", text):
                return [user_pages.filled(text, {word: value}) for value in values]
        return [text]

    def shell(self, site: Site, line: str, quiet: bool = False) -> subprocess.CompletedProcess[str]:
        done: subprocess.CompletedProcess[str] = qa.run(["env", "-C", site.folder, "bash", "-c", line], env=site.cluster.env, check=False, timeout=2 * WAIT_S)
        done.stdout += done.stderr
        if not quiet:
            qa.say(f"{site.name}$ {line}\n{textwrap.indent(done.stdout, ' ' * 12)}".rstrip())
        return done

    def hear(self, output: str) -> None:
        self.said += output
        self.owed += [command for command in advice.commands(output) if command not in self.owed]

    def type(self, site: Site, text: str, repeat: bool = False, page: str | None = None) -> None:
        """Runs a command, which must succeed as it stands. Only a command of a `page` may be refused, if the page and LUS say what to do then."""
        text = f"{text} {_OBJECTS[text]}" if text in _OBJECTS else text
        # Some advice only names a command, and leaves out its arguments.
        lines = [f"{line} " for line in (text, *self._expand(site, text))]
        self.owed = [it for it in self.owed if not any(line.startswith((f"{it} ", f"{user_pages.filled(it, self.values)} ")) for line in lines)]
        if effect := self._stand_in(site, text):
            qa.say(f"{site.name}: in place of `{text}`")
            effect()
        else:
            each(lambda line: self._succeed(site, line, repeat, page), self._expand(site, text))

    def _succeed(self, site: Site, line: str, repeat: bool, page: str | None) -> None:
        deadline = time.monotonic() + WAIT_S
        while (done := self.shell(site, line)).returncode and (repeat or _NOT_YET in done.stderr) and time.monotonic() < deadline:
            time.sleep(3)
        if done.returncode and page and not repeat and line.startswith("lus "):
            self.said += done.stdout
            if options := advice.options(done.stdout):
                unknown = [word for word in re.split("[ ,]", options) if word not in runbook.text_of(page)]
                qa.require(not unknown, f"`{line}` needs {options}, which {page} does not mention:\n{done.stdout}")
                done = self.shell(site, f"{line} {options}")
            elif remedies := advice.commands(done.stderr):
                for remedy in remedies:
                    for remedy_line in self._expand(site, remedy):
                        remedied = self.shell(site, remedy_line)
                        qa.require(remedied.returncode == 0, f"`{remedy_line}`, which `{line}` has printed, fails:\n{remedied.stdout}")
                done = self.shell(site, line)
        qa.require(done.returncode == 0, f"`{line}` exits with {done.returncode}:\n{done.stdout}")
        if line.startswith("lus health"):
            # Its advice counts only if the problem lasts.
            self.said += done.stdout
        elif line.startswith("lus "):
            self.hear(done.stdout)

    def follow_advice(self, site: Site, containing: str = "") -> None:
        """Runs the commands that LUS has printed so far, and those that they print in turn."""
        followed: set[str] = set()
        while command := next((it for it in self.owed if containing in it and it not in followed), None):
            followed.add(command)
            qa.say(f"LUS has advised: {command}")
            self.type(site, command)

    def perform(self, page: str, heading: str, sites: Mapping[str, Site], default: str, phrases: runbook.Phrases, facts: runbook.Facts) -> None:
        """Performs a section of the manual. A step that names no site is for `default`."""
        runbook.perform(page, heading, functools.partial(self._type_step, page, sites, default), phrases, facts)

    def _type_step(self, page: str, sites: Mapping[str, Site], default: str, command: runbook.Command) -> None:
        for name in command.sites or default:
            self.type(sites[name], command.text, command.repeat, page)
