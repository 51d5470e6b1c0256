"""A seeded random test of administration. qa/suites/README.md describes it; `python3 -m admin_model --help` runs it."""
