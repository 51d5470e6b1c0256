"""The firewall and the hosts of the check `partitions`."""
