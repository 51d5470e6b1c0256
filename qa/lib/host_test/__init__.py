"""The administrator of `lus host test`, for qa/checks/host-test and host-test-linux."""
