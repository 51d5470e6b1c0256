"""Promotes the copies as doc/site.md says, and compares each with the history of its disk."""

import collections
import datetime
import json
import pathlib
from typing import Any

import rados
import rbd

import qa
from second_site import sites
from second_site.oracle import model
from second_site.oracle.disk import SURE, Disk

_PROMOTED_S = 400
CONSISTENT = "consistent"
# `lus` promises nothing for these, so a wrong one is only counted.
LIKELY = "likely-consistent"


def _promote(b: sites.Site, *flags: str) -> dict[str, Any]:
    done = b.cluster.lus("map", "promote", "--force", *flags, "-f", "json", check=False, timeout=_PROMOTED_S)
    qa.require(done.stdout, f"lus map promote lists nothing: {done.stderr}")
    with open(b.folder / "promote.log", "a") as log:
        log.write(done.stdout + done.stderr)
    listing = json.loads(done.stdout)
    return {row["name"]: row for row in (*listing["disks"], *listing.get("other_images", ()))}


def _read(copies: rados.Ioctx, disk: Disk, snapshot: str | None = None) -> model.State:
    with rbd.Image(copies, disk.plan.name, snapshot=snapshot, read_only=True) as image:
        return model.decode(image.read(0, image.size()))


def _wrong_snapshots(copies: rados.Ioctx, disk: Disk, counts: collections.Counter[str]) -> list[str]:
    with rbd.Image(copies, disk.plan.name, read_only=True) as image:
        names = [entry["name"] for entry in image.list_snaps() if entry["namespace"] == rbd.RBD_SNAP_NAMESPACE_TYPE_USER]
    found = {name: _read(copies, disk, name) for name in names}
    wrong = [f"{disk.name}@{name} {model.difference(state, disk.snapshots[name])}" for name, state in found.items() if state != disk.snapshots[name]]
    counts.update({"snapshots of consistent copies, equal": len(found) - len(wrong), "snapshots of consistent copies, WRONG": len(wrong)})
    return wrong


def judge(b: sites.Site, copies: rados.Ioctx, disks: list[Disk], backup: pathlib.Path) -> tuple[collections.Counter[str], list[str]]:
    """Returns the number of copies for each claim and verdict, and a line for each claim that is wrong."""
    b.stop_mirror(kill=True)
    b.cluster.lus("map", "restore", backup)
    rows = _promote(b)
    if likely := [name for name, row in rows.items() if row["data"] == LIKELY]:
        rows |= _promote(b, SURE, *likely)
    counts: collections.Counter[str] = collections.Counter()
    wrong = []
    for disk in disks:
        row = rows.get(disk.name, {"data": "no image"})
        if row["data"] not in (CONSISTENT, LIKELY):
            # The site has demoted no image, so no copy can have every write.
            wrong += [f"{disk.name} is called complete"] if row["data"].endswith("complete") else []
            counts[row["data"]] += 1
            qa.say(f"{disk.name}: {row['data']}" + (f", and the loss met its {disk.running.kind.value}" if disk.running else ""))
            continue
        qa.require(row["primary"], f"lus has not promoted {row}; see {b.folder / 'promote.log'}")
        named = datetime.datetime.strptime(row["time"], "%Y-%m-%dT%H:%M:%S.%f%z").timestamp() if row["time"] else None
        copy = _read(copies, disk)
        verdict = disk.history.judge(copy, named)
        counts[f"{row['data']}, {verdict.value}"] += 1
        if verdict != model.Verdict.EQUAL:
            nearest = disk.history.nearest(copy)
            line = f"{disk.name} is called {row['data']} at {named}, and is {verdict.value}. "
            line += f"Against the state of {nearest.begin:.3f}, it {model.difference(copy, nearest.state)}"
            if verdict.is_wrong and row["data"] == CONSISTENT:
                wrong.append(line)
            else:
                qa.say(line)
        if row["data"] == CONSISTENT:
            wrong += _wrong_snapshots(copies, disk, counts)
    return counts, wrong
