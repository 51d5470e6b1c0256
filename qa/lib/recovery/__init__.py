"""The recovery drill of qa/checks/recovery."""
