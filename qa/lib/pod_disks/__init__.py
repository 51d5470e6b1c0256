"""The node and the scenarios of qa/checks/pod-disks."""
