"""The modules of qa/checks/rbd-commands."""
