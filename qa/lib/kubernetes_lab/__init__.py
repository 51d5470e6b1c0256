"""A real Kubernetes whose nodes are namespaces of this machine, and the scenarios of qa/checks/kubernetes."""
