"""Test beds and loads for native reads."""
