"""A real cephadm cluster of two hosts in namespaces of this machine, and the scenarios of qa/checks/cephadm."""
