"""The parts of qa/mutants."""
