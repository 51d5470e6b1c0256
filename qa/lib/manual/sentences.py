"""Checks the commands of Ceph that the pages for users mention outside their code blocks.

Most of them are incomplete or have placeholders, so Ceph's own help must know their verbs and options. Those that set an option or ask a
daemon are run."""

import functools
import json
import re
from collections.abc import Collection

import clusters
import qa
from manual import user_pages

# By a command's beginning: why the test cluster does not describe it.
NOT_DESCRIBED = {
    "ceph lus ": "takes the manager module, which qa/checks/health tests",
    "ceph dashboard ": "takes the Dashboard, which qa/checks/api tests",
    "ceph nvmeof": "belongs to another gateway",
    "ceph daemon": "is part of the program, and not of the monitors",
    "rbd persistent-cache ": "is newer than Ceph 16.2",
}
_COMPLETE = re.compile(r"ceph (config set \S+ \S+ \S+( --force)?|daemon client\.lus\.[ab] [^|]+)")
_PLACEHOLDER = re.compile(r"\b[A-Z]{2,}\b|\.\.\.")


def mentions(text: str) -> list[str]:
    """The commands of `ceph`, `rbd` and `rados` in a page's code spans, up to a pipe."""
    spans = re.findall(r"`([^`]+)`", re.sub(r"(?ms)^ *```.*?^ *```", "", text))
    commands = (" ".join(re.split(r" \\?\| ", span)[0].split()) for span in spans)
    return [command for command in commands if command.startswith(("ceph ", "rbd ", "rados "))]


def check(cluster: clusters.Cluster) -> None:
    """Fails with every command that Ceph does not know or refuses."""
    found = {command: page for page in user_pages.pages() for command in mentions((qa.ROOT / page).read_text())}
    problems = [f"{page}: {command}: {problem}" for command, page in found.items() if (problem := problem_of(cluster, command))]
    qa.require(not problems, "\n".join(problems))
    qa.say(f"{len(found)} commands of Ceph in sentences")


def problem_of(cluster: clusters.Cluster, command: str) -> str | None:
    program, *words = command.split()
    if _COMPLETE.fullmatch(command) and not _PLACEHOLDER.search(command):
        done = qa.run([program, *words], env=cluster.env, check=False)
        if words[0] == "config":
            qa.run(["ceph", "config", "rm", *words[2:4]], env=cluster.env, check=False)
        return f"exit code {done.returncode}: {done.stderr.strip()}" if done.returncode else None
    if command.startswith(tuple(NOT_DESCRIBED)):
        return None
    # The pool may come before the verb of `rados`.
    arguments = [word for word in re.sub(r"^-p \S+", "", " ".join(words)).split() if not word.startswith("-")]
    verb = _verb(arguments, _verbs(cluster, program))
    if verb is None:
        return "there is no such command"
    options = [word.partition("=")[0] for word in words if word.startswith("--")]
    known = _options(cluster, program, verb) if options else set()
    return next((f"it has no option {option}" for option in options if option not in known), None)


def _verb(arguments: list[str], known: Collection[str]) -> str | None:
    """The longest command with which the arguments begin, or the arguments themselves if they name a family of commands."""
    starts = [" ".join(arguments[:count]) for count in range(len(arguments), 0, -1)]
    if not starts or any(verb.startswith(f"{starts[0]} ") for verb in known):
        return " ".join(arguments)
    return next((start for start in starts if start in known), None)


@functools.cache
def _verbs(cluster: clusters.Cluster, program: str) -> frozenset[str]:
    if program == "ceph":
        return frozenset(verb for verb, _ in _ceph_commands(cluster))
    if program == "rados":
        return frozenset(re.findall(r"(?m)^ {3}([a-z][\w-]*)", _output(cluster, "rados", "--help")))
    # A line has a command and its aliases, as in `snap remove (snap rm)`. An alias such as `(... rm)` replaces the last word.
    lines = re.findall(r"(?m)^ {4}([a-z][a-z-]*(?: [a-z-]+)*)(?: \((.*?)\))?", _output(cluster, "rbd", "help"))
    return frozenset(name.replace("...", verb.rpartition(" ")[0]) for verb, aliases in lines for name in (verb, *filter(None, aliases.split(", "))))


def _options(cluster: clusters.Cluster, program: str, verb: str) -> set[str]:
    options = set(re.findall(r"--[\w-]+", _output(cluster, program, *(("help", *verb.split()) if program == "rbd" else ("--help", "status")))))
    parameters = (name for known, names in _ceph_commands(cluster) if known == verb for name in names) if program == "ceph" else ()
    return options | {f"--{name.replace('_', '-')}" for name in parameters}


@functools.cache
def _ceph_commands(cluster: clusters.Cluster) -> list[tuple[str, list[str]]]:
    """The words and the parameters of each command of the monitors and the manager."""
    script = """import rados, sys
with rados.Rados(conffile="") as cluster:
    sys.stdout.buffer.write(cluster.mon_command('{"prefix": "get_command_descriptions"}', b"")[1])"""
    signatures = [each["sig"] for each in json.loads(qa.run(["/usr/bin/python3", "-c", script], env=cluster.env).stdout).values()]
    found = []
    for parts in signatures:
        verb, parameters = " ".join(part for part in parts if isinstance(part, str)), [part for part in parts if not isinstance(part, str)]
        # A first parameter with a fixed set of values reads like a verb, as in `osd blocklist rm`.
        choices = parameters[0].get("strings", "").split("|") if parameters else []
        found += [(f"{verb} {choice}".strip(), [part["name"] for part in parameters]) for choice in ("", *choices)]
    return found


def _output(cluster: clusters.Cluster, *words: str) -> str:
    return str(qa.run(list(words), env=cluster.env, check=False).stdout)
