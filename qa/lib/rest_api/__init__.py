"""`lus api` under test, and the third-party clients that use it."""
