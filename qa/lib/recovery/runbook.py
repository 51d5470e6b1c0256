"""Reads the numbered steps of a section of the manual, and performs them as a reader would.

A step's commands are the lines of its blocks, and the code spans that a sentence says to run. A sentence that begins with "If" counts
only if the drill's facts say so, and "add `--flag`" extends the step's last command. What a step asks for in prose is found by its
phrase. A step that the drill cannot perform is an error, so no new step goes untested."""

import dataclasses
import re
from collections.abc import Callable, Iterator, Mapping

import qa

# A regular expression, and the action for a sentence that has it. The first match counts. None stands for a mere remark.
Phrases = Mapping[str, Callable[[], object] | None]
# A regular expression for the condition of a sentence, and whether it holds.
Facts = Mapping[str, bool]
_TO_RUN = re.compile(r"\b(?:[Rr]un|then|check|with) `((?:lus|rbd|rados|ceph|systemctl|nvme) [^`]+)`")
_TO_ADD = re.compile(r"\badd `(--[^`]+)`")


@dataclasses.dataclass(frozen=True)
class Command:
    text: str
    # The sites that the step or the command's comment names, of "ab".
    sites: str
    # The step says to repeat the command until it succeeds.
    repeat: bool


def text_of(page: str) -> str:
    return str((qa.ROOT / page).read_text())


def section(page: str, heading: str) -> str:
    """The text below a heading, up to the next heading."""
    found = re.search(rf"(?ms)^#+ {re.escape(heading)}\n(.*?)(?=^#|\Z)", text_of(page))
    if not found:
        raise qa.Failed(f"{page} has no section '{heading}'")
    return found[1]


def steps(page: str, heading: str) -> list[str]:
    found = re.findall(r"(?m)^\d+\. (.*\n(?:(?: {3}.*)?\n)*)", section(page, heading))
    qa.require(found, f"{page}: '{heading}' has no numbered steps")
    return found


def _parts(step: str) -> Iterator[tuple[bool, str]]:
    """The sentences and the lines of blocks, each with whether it is such a line. Tables, links and emphasis are dropped."""
    for paragraph in re.split(r"\n\n+", step.strip()):
        if paragraph.startswith(" " * 7):
            yield from ((True, line.strip()) for line in paragraph.splitlines())
        elif not paragraph.lstrip().startswith("|"):
            text = re.sub(r"\[([^]]*)]\([^)]*\)", r"\1", " ".join(paragraph.split())).replace("**", "")
            yield from ((False, sentence) for sentence in re.split(r"(?<=\.) (?=[A-Z`]|iSCSI)", text))


def _sites(text: str) -> str:
    found = re.search(r"(?:^|# )(?:[Aa]t|On each node of) (?:site ([AB])|both sites)|^Then .* at site ([AB]):$", text)
    return "" if not found else (found[1] or found[2] or "ab").lower()


def _holds(condition: str, facts: Facts) -> bool | None:
    return next((holds for pattern, holds in facts.items() if re.search(pattern, condition)), None)


def _actions(step: str, phrases: Phrases, facts: Facts) -> list[Command | Callable[[], object]]:
    actions: list[Command | Callable[[], object]] = []
    flags, sites, previous, repeat = "", "", "", "Repeat the command" in " ".join(step.split())
    is_understood = False
    for number, (is_command, text) in enumerate(_parts(step)):
        if is_command:
            is_understood = True
            actions.append(Command(re.sub(r"\s+#\s.*", "", text), _sites(text) or sites, repeat))
            continue
        sites, applies = _sites(text) or sites, True
        phrase = next((pattern for pattern in phrases if re.search(pattern, text)), None)
        commands, more = ([], []) if phrase or "Do not" in text else (_TO_RUN.findall(text), _TO_ADD.findall(text))
        if condition := re.match(r"If (.*?), |In that case, ", text):
            holds = _holds(condition[1] or previous, facts)
            qa.require(holds is not None or not (commands or more or number == 0), f"the drill cannot tell whether this applies: {text}")
            if not holds and number == 0:
                return []
            applies = holds is not False
        if applies:
            action = phrases[phrase] if phrase else None
            actions += [action] if action else [Command(command, sites, repeat) for command in commands]
            flags += "".join(f" {flag}" for flag in more)
        is_understood |= bool(phrase or commands)
        previous = text
    qa.require(is_understood, f"the drill cannot perform this step: {step.strip()}")
    if flags:
        at, last = [(at, it) for at, it in enumerate(actions) if isinstance(it, Command)][-1]
        actions[at] = dataclasses.replace(last, text=last.text + flags)
    return actions


def perform(page: str, heading: str, run: Callable[[Command], object], phrases: Phrases, facts: Facts) -> None:
    """Performs all steps of a section in their order. They are all read first."""
    for number, actions in enumerate([_actions(step, phrases, facts) for step in steps(page, heading)], 1):
        qa.say(f"{page}, {heading}, step {number}")
        for action in actions:
            run(action) if isinstance(action, Command) else action()
