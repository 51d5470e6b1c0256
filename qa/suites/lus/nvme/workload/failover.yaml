meta:
- desc: the owner hands over, restarts, is killed or loses power; all daemons are killed
tasks:
- lus_nvme:
    kernel: "6.12"
    scenarios: [pauses, no-path]
