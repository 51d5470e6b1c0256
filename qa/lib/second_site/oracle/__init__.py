"""The parts of the check site-oracle: seeded histories of mirrored disks, the faults of their sites, and the verdict on each copy."""
