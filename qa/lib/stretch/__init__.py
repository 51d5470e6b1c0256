"""The network, the Ceph cluster and the probe of the check `stretch`."""
