"""The modules of qa/checks/differential. README.md explains the model."""
