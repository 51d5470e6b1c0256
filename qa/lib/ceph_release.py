"""The release of the installed Ceph, for checks of features that older releases lack."""

import qa

# The first release with `allow_ec_optimizations`.
TENTACLE = 20


def has_ec_optimizations() -> bool:
    return int(qa.run(["ceph-osd", "--version"]).stdout.split()[2].partition(".")[0]) >= TENTACLE


def require_ec_optimizations() -> None:
    qa.require(has_ec_optimizations(), f"allow_ec_optimizations needs Ceph {TENTACLE} or later")
