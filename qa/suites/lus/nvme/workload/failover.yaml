meta:
- desc: the owner hands over, restarts, is killed or loses power; all daemons are killed
tasks:
- lus_nvme:
    scenarios: [pauses, no-path]
