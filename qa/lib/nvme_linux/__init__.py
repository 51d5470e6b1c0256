"""Scenarios of the suite lus/nvme: Linux' NVMe/TCP host in a virtual machine."""
