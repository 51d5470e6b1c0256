name: Fault or host report
description: Report a fault, or tell us how LUS works with your host. We cannot test ESXi and Windows, so a pass helps too.
body:
  - type: markdown
    attributes:
      value: |
        doc/help-wanted.md says what to run if you have ESXi, Windows, Ceph 21 or a cluster of several machines.

        **Do not describe a vulnerability here.** SECURITY.md says how to report one.

        Everything that you attach is public. The reports and logs of LUS contain names and addresses, but no secrets or
        disk data. Read the host's own log before you attach it. Never attach a core dump, a keyring or a backup's
        `.secrets` file.
  - type: textarea
    id: events
    attributes:
      label: What happened?
      description: Say what you did, what you expected, and what you saw. If the host passed its test, just say so.
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions of LUS and Ceph
      description: The output of `lus --version` and `ceph version`.
    validations:
      required: true
  - type: dropdown
    id: protocol
    attributes:
      label: Protocol
      multiple: true
      options: [iSCSI, NVMe/TCP]
  - type: input
    id: host
    attributes:
      label: Host
      description: The operating system or hypervisor with its build, the initiator or adapter, and the multipath policy.
      placeholder: ESXi 8.0 U3, software iSCSI, Round Robin
  - type: textarea
    id: host-test
    attributes:
      label: Report of `lus host test`
      description: >-
        If a host is involved, run `lus host test TARGET HOST` as doc/hosts/test.md describes. It uses a scratch disk of its
        own. Paste its output, and drop the report that it writes into this field.
  - type: textarea
    id: report
    attributes:
      label: Archive of `lus report`
      description: >-
        Run `lus report` before you restart a daemon, because a restart erases that daemon's history of the hosts. Drop the
        archive into this field.
  - type: textarea
    id: measurements
    attributes:
      label: Measurements
      description: >-
        If you have followed doc/measure.md, paste the outputs of fio and `lus top --once`, and describe the machines and
        their network.
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: >-
        For a fault, attach the daemons' logs and the host's log from that time: `vmkernel.log` on ESXi, the System event
        log on Windows, or `journalctl -k` on Linux.
