"""What each changing command of `lus` may do to a host that writes. qa/checks/confirmations runs the rows.

Capitalized words stand for the objects of that check's scene. WRITER and PEER are in the host group `nodes`, and share DISK, which has the
snapshot `s`, and is in the disk group SET with the snapshot `g`. OTHER has a secret and its own disk. IDLE never logs in, and SPARE is unmapped.
FILE.spec has no target."""

import dataclasses
import enum
import pathlib
import re

WAYS = ("host", "group", "all")
REFERENCE = pathlib.Path(__file__).resolve().parents[2] / "doc" / "cli.md"


class Effect(enum.Enum):
    # The command succeeds, and no host or snapshot is harmed.
    NONE = enum.auto()
    # The command changes nothing, says what would be lost, and names its confirmation.
    ASKS = enum.auto()
    # The command changes nothing, and has no confirmation.
    REFUSES = enum.auto()
    # The command names DISK. When it returns, WRITER cannot write, and nothing else is harmed.
    ENDS_ACCESS = enum.auto()


@dataclasses.dataclass(frozen=True)
class Row:
    line: str
    effect: Effect = Effect.NONE
    # A part of the refusal.
    says: str = ""
    # Command lines, separated by semicolons, that prepare the row, and that bring the scene back.
    before: str = ""
    after: str = ""
    ways: tuple[str, ...] = WAYS


ASKS, REFUSES, ENDS_ACCESS = Effect.ASKS, Effect.REFUSES, Effect.ENDS_ACCESS
UNGROUP, REGROUP = "lu group rm SET DISK", "lu group add SET DISK"
ROWS = (
    Row("init --reset-secrets"),
    Row("set nomove"),
    Row("health mute LUS_FLAG_SET"),
    Row("health unmute"),
    Row("unset nomove"),
    Row("daemon out b"),
    Row("daemon drain b"),
    Row("daemon in b"),
    Row("daemon rm a", REFUSES, "is up"),
    Row("location set datacenter=east --lu SPARE"),
    Row("location unset --lu SPARE"),
    Row("target create TARGET"),
    Row("target rm TARGET", ASKS, "OTHER"),
    Row("target allow TARGET 0.0.0.0/0", after="target allow TARGET --off"),
    Row("target allow TARGET 127.9.9.9", ASKS, "WRITER"),
    Row("target auth set TARGET"),
    Row("target auth set TARGET", ASKS, "would replace it"),
    Row("target auth rm TARGET"),
    Row("discovery auth set"),
    Row("discovery auth set", ASKS, "would replace it"),
    Row("discovery auth rm"),
    Row("lu create DISK 16M", REFUSES, "its data is older"),
    Row("lu add DISK"),
    Row("lu move DISK b"),
    Row("lu pin DISK a"),
    Row("lu unpin DISK"),
    Row("lu takeover DISK"),
    Row("lu release DISK", ENDS_ACCESS, after="lu reacquire DISK"),
    Row("lu reacquire DISK --image SPARE", ASKS, "another disk"),
    Row("lu resume DISK"),
    Row("lu migrate DISK ssd", REFUSES, "snapshot"),
    Row("lu unreserve DISK"),
    Row("lu resize DISK 8M", ASKS, "DISK"),
    Row("lu access DISK read-only", ENDS_ACCESS, after="lu access DISK read-write"),
    Row("lu limit DISK --iops 1000", after="lu limit DISK --off"),
    Row("lu detect-zeroes DISK on", after="lu detect-zeroes DISK off"),
    Row("lu snap create DISK s", REFUSES, "its data is older"),
    Row("lu snap create DISK t"),
    Row("lu snap hold DISK t"),
    Row("lu snap release DISK t"),
    Row("lu clone DISK@t DISK-clone"),
    Row("lu flatten DISK-clone", after="lu rm DISK-clone SURE"),
    Row("lu snap rm DISK t"),
    Row("lu snap purge SPARE", ASKS, "kept", before="lu snap create SPARE kept", after="lu snap purge SPARE --confirm data-loss"),
    Row("lu snap rollback DISK s", ASKS, "WRITER"),
    Row("lu snap rollback DISK s SURE", REFUSES, "WRITER writes"),
    Row("lu group rm SET", ASKS, "1 snapshot"),
    Row("lu group add SET DISK"),
    Row("lu group snap create SET g", REFUSES, "its data is older"),
    Row("lu group snap create SET h"),
    Row("lu group snap hold SET h"),
    Row("lu group snap release SET h"),
    Row("lu group snap rm SET h"),
    Row("lu group snap purge SET", ASKS, "1 snapshot"),
    Row("lu group snap rollback SET g", ASKS, "WRITER"),
    Row("lu group snap rollback SET g SURE", REFUSES, "WRITER writes"),
    Row("lu group clone SET@g SET-copy"),
    Row(
        "lu group snap rollback SET-spare g SURE",
        REFUSES,
        "is released",
        before="lu group add SET-spare SPARE; lu group snap create SET-spare g; lu release SPARE",
        after="lu reacquire SPARE; lu group snap purge SET-spare --confirm data-loss; lu group rm SET-spare",
    ),
    Row("lu schedule add DISK --every 1d --keep 2"),
    Row("lu schedule rm DISK"),
    Row("lu op clear DISK"),
    Row("lu rename DISK DISK-new", after="lu rename DISK-new DISK"),
    Row("lu forget-names DISK"),
    Row("lu trash DISK", ASKS, "LUN 5", before=UNGROUP, after=REGROUP),
    Row("lu trash DISK SURE", ENDS_ACCESS, before=UNGROUP, after=f"lu restore DISK; {REGROUP}"),
    Row("lu restore DISK"),
    Row("lu rm DISK", ASKS, "lus lu trash DISK"),
    Row("lu rm DISK --keep-image", ASKS, "LUN 5"),
    Row("host add TARGET WRITER"),
    Row("host rm TARGET WRITER", ASKS, "would lose DISK (LUN 5)"),
    Row("host rm TARGET IDLE", after="host add TARGET IDLE"),
    Row("host rename TARGET WRITER WRITER-new", ASKS, "would lose DISK (LUN 5)"),
    Row("host limit TARGET WRITER --iops 1000", after="host limit TARGET WRITER --off"),
    Row("host register-by-name TARGET IDLE on", after="host register-by-name TARGET IDLE off"),
    Row("host forget TARGET WRITER SURE", REFUSES, "WRITER"),
    Row("host disconnect TARGET --withdrawn"),
    Row("host allow TARGET WRITER 127.9.9.9", ASKS, "last path to DISK"),
    Row("host portals TARGET WRITER PORTAL-B", ASKS, "last path to DISK"),
    Row("host group portals TARGET nodes PORTAL-B", ASKS, "last path to DISK"),
    Row(
        "host group add TARGET remote OTHER",
        ASKS,
        "last path",
        before="host group add TARGET remote; host group portals TARGET remote PORTAL-B",
        after="host group rm TARGET remote",
    ),
    Row("host group rm TARGET nodes", ASKS, "nodes"),
    Row("host group rm TARGET nodes WRITER", ASKS, "would lose DISK (LUN 5)", ways=("group",)),
    Row("host group rm TARGET nodes WRITER", after="host group add TARGET nodes WRITER", ways=("host", "all")),
    Row("host auth set TARGET OTHER", ASKS, "would replace it"),
    Row("host auth set TARGET IDLE"),
    Row("host rm TARGET IDLE", ASKS, "deletes the secrets"),
    Row("host auth rm TARGET IDLE"),
    Row("lun map TARGET DISK --host PEER --read-only --replace", after="lun map TARGET DISK --host PEER --replace", ways=("host",)),
    Row("lun map TARGET DISK --host PEER --read-only --replace", ASKS, "WRITER", ways=("group", "all")),
    Row("lun map TARGET DISK --group nodes --replace", ASKS, "OTHER", ways=("all",)),
    Row("lun map TARGET DISK WAY --lun 9 --replace", ASKS, "would lose DISK (LUN 5)"),
    Row("lun map TARGET DISK WAY --read-only --replace", ENDS_ACCESS, after="lun map TARGET DISK WAY --replace"),
    Row("lun unmap TARGET DISK WAY", ENDS_ACCESS, after="lun map TARGET DISK WAY --lun 5"),
    Row("restriction rm --all --if-exists"),
    Row("map backup FILE.backup"),
    Row("map restore FILE.backup", ASKS, "would be lost", before="target create TARGET-later", after="target rm TARGET-later"),
    Row("map enable"),
    Row("apply -i FILE.spec --prune", ASKS, "takes a disk from"),
    Row("apply -i FILE.spec --prune --confirm data-loss", ASKS, "would lose DISK (LUN 5)"),
    Row("apply -i FILE.spec --prune --confirm disruption", ASKS, "deletes the secrets"),
    Row("apply -i FILE.spec --prune --dry-run"),
    Row("upgrade start"),
    Row("upgrade finish"),
    Row("daemon ok-to-stop a", REFUSES, "WRITER"),
)
# The other commands that are no listing, and why they have no row.
EXEMPT = {
    **dict.fromkeys(("health", "dump", "events", "top", "report", "daemon tree", "lu snap holds", "host connections", "export"), "only reads"),
    **dict.fromkeys(("completion", "man", "schema", "orch spec", "lun pv", "version"), "only prints a file"),
    **dict.fromkeys(("orch apply", "orch rm"), "needs cephadm; qa/checks/cephadm runs it"),
    **dict.fromkeys(("portal add", "portal move", "portal rm"), "needs a host on a floating portal; qa/checks/floating-portals runs it"),
    **dict.fromkeys(("map promote", "lu resync"), "needs a second cluster; qa/checks/second-copies runs it"),
    **dict.fromkeys(("host tls set", "host tls drop-old", "host tls rm"), "needs an NVMe host; qa/checks/withdrawn-keys has those that ask"),
    "target copy": "only offers an optional command of NVMe",
    "daemon auth": "changes only a cephx user",
    "host test": "changes only its own scratch disk",
    "import": "only adds",
    "restriction ack": "does nothing",
    "api": "qa/checks/api has its routes",
}


def uncovered() -> set[str]:
    """The changing commands of the reference that have neither a row nor a reason."""
    commands = set(re.findall(r"^## lus (.*)$", REFERENCE.read_text(), re.MULTILINE))
    covered = {max((it for it in commands if f"{row.line} ".startswith(f"{it} ")), key=len) for row in ROWS}
    changing = {it for it in commands if it.split()[-1] not in ("ls", "info", "status")}
    return changing - covered - EXEMPT.keys()
