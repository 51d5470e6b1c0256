meta:
- desc: Linux 6.12
overrides:
  lus_nvme:
    kernel: "6.12"
