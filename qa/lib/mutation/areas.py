"""The code that guards data, and the tests without a cluster that can notice a fault in it."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Tests:
    """Some tests of one program."""

    # Cargo's arguments that select the program.
    program: tuple[str, ...]
    # The program's arguments that select the tests.
    filters: tuple[str, ...]
    # Unit tests run only for the mutants of their own package.
    package: str | None = None


@dataclasses.dataclass(frozen=True)
class Area:
    name: str
    files: tuple[str, ...]
    # The cheapest come first. The first failure ends a mutant's run.
    tests: tuple[Tests, ...]


def _unit(package: str, filters: str = "") -> Tests:
    return Tests(("--package", package, "--lib"), tuple(filters.split()), package)


def _data_path(filters: str) -> Tests:
    return Tests(("--workspace", "--all-features", "--test", "data_path"), (*filters.split(), "--skip=full_queues_for_a_disk_without_an_owner"))


def _simulation(filters: str) -> Tests:
    return Tests(("--workspace", "--all-features", "--test", "simulation"), (*filters.split(), "--skip=exhaustive::", "--skip=same_seed_"))


def _files(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"lusd/{folder}/{name}.rs" for name in names.split())


# An area leaves the time that it does not need to those after it, so the cheapest come first.
AREAS = (
    Area(
        "other-clients",
        _files("ceph/src/maintenance", "header_watch notification preparations quiesce rebuild write_hold"),
        (_unit("lusd-ceph", "maintenance::"),),
    ),
    Area(
        "write-tracker",
        _files("rbd/src", "write_tracker listed_objects") + _files("native/src", "recent_writes"),
        (_unit("lusd-native"), _unit("lusd-rbd")),
    ),
    Area(
        "barriers",
        _files("block/src", "barrier"),
        (
            _unit("lusd-block"),
            _simulation("barriers:: takeover::barriers"),
            _data_path("barriers:: preempted:: stalled_record:: management:: reservations:: read_only:: copies::"),
        ),
    ),
    Area(
        "gate",
        _files("block/src", "gate gate/range_lock gate/stall"),
        (_unit("lusd-block"), _simulation("iscsi::"), _data_path("gate:: disconnects:: atomic:: waiting:: stale:: order::")),
    ),
    Area(
        "takeover",
        _files("control/src/owner", "steps attempt attempt/foreign"),
        (_unit("lusd-control", "owner::steps::"), _simulation("locks:: takeover:: invariants_hold_")),
    ),
    Area(
        "stale-writes",
        _files("block/src", "stale stale/history") + _files("tasks/src", "task_set/stale task_set/writer writer"),
        (_unit("lusd-block"), _simulation("iscsi::tests:: nvme::random:: nvme::scenarios::"), _data_path("stale:: late_changes:: other_hosts::")),
    ),
    Area(
        "copies",
        _files("block/src", "copy copy/abort copy/addressed copy/chunks stale/history/copies") + _files("tasks/src", "forward/copy"),
        (_unit("lusd-block"), _simulation("iscsi::barriers::"), _data_path("copy copies")),
    ),
)
