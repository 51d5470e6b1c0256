meta:
- desc: more stale writes, path policies, limits and a file system
tasks:
- lus_nvme:
    kernel: "6.12"
    scenarios: [held-first-write, held-across-move, held-two-hosts, policies, dirty-disconnect, discovery-events, limits, file-system, administration]
