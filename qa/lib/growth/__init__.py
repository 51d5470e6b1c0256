"""The parts of qa/bench/soak."""
