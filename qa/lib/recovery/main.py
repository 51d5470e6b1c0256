"""The command line of the drill: its losses, each on a new site."""

import argparse
import contextlib
import os
import pathlib
import textwrap
from collections.abc import Callable, Sequence

import qa
from recovery import backup_page, site, site_page
from recovery.drill import Drill

LOSSES: dict[str, Callable[[Drill, backup_page.NewSite], None]] = {
    "object": backup_page.lose_object,
    "contents": backup_page.lose_contents,
    "pool": backup_page.lose_pool,
    "osd": backup_page.lose_osd,
    "replies": backup_page.lose_replies,
    "backup": backup_page.lose_backup,
    "cluster": backup_page.lose_cluster,
    "site": site_page.lose_site,
}


def _run(check: str, loss: str, programs: pathlib.Path | None) -> list[str]:
    """Returns the faults of one loss."""
    qa.say(f"==== {loss}")
    name = f"{check}-{loss}"
    folder = qa.scratch(name)
    faults: list[str] = []
    # The clusters keep their logs if an exception ends them.
    with contextlib.suppress(qa.Failed), contextlib.ExitStack() as stack:

        def new_site(id_: str) -> site.Site:
            return stack.enter_context(site.started(name, id_, folder, programs))

        try:
            drill = Drill(new_site("a"))
            faults = drill.faults
            try:
                LOSSES[loss](drill, new_site)
            finally:
                for host in drill.estate.hosts.values():
                    host.abandon()
        except qa.Failed as failure:
            qa.say(f"FAULT: {failure}")
            faults.append(str(failure))
        qa.require(not faults, loss)
    return faults


def main(check: str, description: str, default: Sequence[str] = tuple(LOSSES)) -> None:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=LOSSES, help="run only this loss (repeatable)")
    parser.add_argument("--programs", type=pathlib.Path, metavar="DIR", help="take lus, lusd and lusd-portal-helper from DIR (default: those built last)")
    options = parser.parse_args()
    if os.geteuid() != 0:
        raise qa.Skipped("a floating portal needs network namespaces, and so root")
    results = {loss: _run(check, loss, options.programs and options.programs.resolve()) for loss in options.only or default}
    for loss, faults in results.items():
        print(f"{loss}: {'FAILED' if faults else 'recovered'}", *(textwrap.indent(f"* {fault}", "    ") for fault in faults), sep="\n")
    qa.require(not any(results.values()), f"the recovery is wrong after these losses: {', '.join(loss for loss in results if results[loss])}")
