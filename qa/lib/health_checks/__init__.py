"""The inventory of health checks, and helpers that produce their causes."""
