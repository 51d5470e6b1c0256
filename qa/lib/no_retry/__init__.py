"""Hosts that keep many commands in flight and never retry, for qa/checks/no-retry."""
