"""The parts of qa/checks/placement."""
