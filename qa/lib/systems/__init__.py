"""Clean operating systems on which the packages, the container image and the Ansible role are tested."""
