"""Test beds and hosts for floating portals."""
