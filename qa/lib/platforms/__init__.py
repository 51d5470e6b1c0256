"""Scenarios of the suite lus/platforms: OpenStack's, libvirt's and Pacemaker's storage tools in a Linux guest."""
