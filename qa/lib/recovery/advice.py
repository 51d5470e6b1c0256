"""Finds the commands that LUS prints as the next step."""

import re

_PROGRAM = r"(?:lus|rbd|rados|ceph|systemctl|nvme) "
# What precedes and follows a command that is not in backticks.
_BEFORE, _AFTER = r": |\b(?:run|with|then|see|use) |^ +", r"[;,] |\.? *$|\. | \(|\)| (?:and|or|if|first|to|on) "
_COMMAND = re.compile(rf"`({_PROGRAM}[^`]+)`|(?:{_BEFORE})({_PROGRAM}.*?)(?={_AFTER})", re.MULTILINE)
_OPTIONS = re.compile(r"\b(?:pass|add) (--confirm [\w,-]+|--yes-i-really-mean-it)")


def commands(output: str) -> list[str]:
    """The commands in their order, each once."""
    return list(dict.fromkeys(quoted or plain for quoted, plain in _COMMAND.findall(output)))


def remedies(output: str) -> list[str]:
    """The commands, without those that are an alternative to another remedy, as in "start a daemon, or run: lus portal rm"."""
    return commands(re.sub(r", or run: .*", "", output))


def options(refusal: str) -> str | None:
    """The options with which a refusal says to repeat its command."""
    found = _OPTIONS.search(refusal)
    return found[1] if found else None
