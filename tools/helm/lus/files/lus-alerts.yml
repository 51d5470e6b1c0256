# Alert rules for the metrics of lusd. Test them with `promtool test rules lus-alerts.test.yml`.
groups:
  - name: lus
    rules:
      - alert: LUSDaemonGone
        expr: up{job="lus"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: "Hosts continue through the other daemons. See `lus health detail` and the daemon's log."

      - alert: LUSNoLeader
        expr: max(ceph_lus_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "LUS has no leader"
          description: "Failover is not possible without a leader. See `lus quorum status`."

      - alert: LUSHealthError
        expr: sum by (instance, name) (ceph_lus_health_detail{severity="HEALTH_ERR"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.name }} on {{ $labels.instance }}"
          description: "See `lus health detail` for the cause, and health.md#{{ $labels.name | toLower }} in the manual for the remedy."

      - alert: LUSHealthWarning
        expr: sum by (instance, name) (ceph_lus_health_detail{severity="HEALTH_WARN"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.name }} on {{ $labels.instance }}"
          description: "See `lus health detail` for the cause, and health.md#{{ $labels.name | toLower }} in the manual for the remedy."

      - alert: LUSDiskNotServed
        expr: ceph_lus_units_waiting > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not serve {{ $value }} of its logical units"
          description: "See `lus lu ls` for the affected logical units."

      - alert: LUSDiskErrors
        expr: sum by (bdev_name, sense) (increase(ceph_lus_bdev_errors_total{sense=~"medium_error|hardware_error|data_protect"}[5m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Hosts got errors from {{ $labels.bdev_name }}: {{ $labels.sense }}"
          description: "data_protect means a full pool or a write to a read-only disk. The owning daemon logs each of the other errors."

      - alert: LUSReadsSlow
        expr: |
          sum by (bdev_name) (rate(ceph_lus_bdev_read_seconds_total[5m]))
            / (sum by (bdev_name) (rate(ceph_lus_bdev_reads_completed_total[5m])) > 0) > 0.010
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Reads of {{ $labels.bdev_name }} take {{ $value | humanizeDuration }}"
          description: "`lus top --sort latency` shows whether the time is spent in RADOS or in the daemon."

      - alert: LUSWritesSlow
        expr: |
          sum by (bdev_name) (rate(ceph_lus_bdev_write_seconds_total[5m]))
            / (sum by (bdev_name) (rate(ceph_lus_bdev_writes_completed_total[5m])) > 0) > 0.020
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Writes to {{ $labels.bdev_name }} take {{ $value | humanizeDuration }}"
          description: "`lus top --sort latency` shows whether the time is spent in RADOS or in the daemon."

      - alert: LUSHostHasOnePath
        expr: |
          count by (nqn, host_nqn) (max by (instance, nqn, host_nqn) (ceph_lus_host_connection_state) == 1) == 1
            and on () count(ceph_lus_gateway_info) > 1
            unless on (nqn, host_nqn) ceph_lus_host_floating_sessions
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.host_nqn }} has one path to {{ $labels.nqn }}"
          description: "The host loses access to its disks if that path fails. Log it in to the other daemons' portals, and use multipath. Or use a floating portal."

      - alert: LUSMemoryShort
        # Large commands wait at about three quarters of the unreserved memory. Daemons before 0.10 reserve none.
        expr: ceph_lus_data_memory_bytes / (ceph_lus_data_memory_limit_bytes - ceph_lus_data_memory_reserved_bytes or ceph_lus_data_memory_limit_bytes) > 0.7
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its unreserved data memory"
          description: "Commands wait for data memory. Raise lus_data_memory, or look for a slow pool."

      - alert: LUSLoginsFail
        expr: increase(ceph_lus_logins_failed_total[10m]) > 10
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} logins at {{ $labels.instance }} failed in 10 minutes"
          description: "The daemon's log names the hosts. A host may have an outdated CHAP secret."
