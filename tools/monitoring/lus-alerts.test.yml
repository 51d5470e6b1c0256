# promtool test rules lus-alerts.test.yml
rule_files:
  - lus-alerts.yml
evaluation_interval: 1m

tests:
  # Two healthy daemons, a host with both paths, and one on a floating portal.
  - interval: 1m
    input_series:
      - {series: 'up{job="lus",instance="a"}', values: "1x30"}
      - {series: 'up{job="lus",instance="b"}', values: "1x30"}
      - {series: 'ceph_lus_gateway_info{instance="a"}', values: "1x30"}
      - {series: 'ceph_lus_gateway_info{instance="b"}', values: "1x30"}
      - {series: 'ceph_lus_leader{instance="a"}', values: "1x30"}
      - {series: 'ceph_lus_leader{instance="b"}', values: "0x30"}
      - {series: 'ceph_lus_units_waiting{instance="a"}', values: "0x30"}
      - {series: 'ceph_lus_host_connection_state{instance="a",nqn="t",host_nqn="h"}', values: "1x30"}
      - {series: 'ceph_lus_host_connection_state{instance="b",nqn="t",host_nqn="h"}', values: "1x30"}
      - {series: 'ceph_lus_host_connection_state{instance="a",nqn="t",host_nqn="vm"}', values: "1x30"}
      - {series: 'ceph_lus_host_floating_sessions{instance="a",nqn="t",host_nqn="vm"}', values: "1x30"}
      - {series: 'ceph_lus_bdev_reads_completed_total{instance="a",bdev_name="rbd/a"}', values: "0+1000x30"}
      - {series: 'ceph_lus_bdev_read_seconds_total{instance="a",bdev_name="rbd/a"}', values: "0+1x30"}
      - {series: 'ceph_lus_bdev_errors_total{instance="a",bdev_name="rbd/a",sense="unit_attention"}', values: "0+1x30"}
    alert_rule_test:
      - {eval_time: 29m, alertname: LUSDaemonGone}
      - {eval_time: 29m, alertname: LUSNoLeader}
      - {eval_time: 29m, alertname: LUSDiskNotServed}
      - {eval_time: 29m, alertname: LUSHostHasOnePath}
      - {eval_time: 29m, alertname: LUSReadsSlow}
      - {eval_time: 29m, alertname: LUSDiskErrors}

  # One daemon is down, there is no leader, and another daemon is slow and cannot serve a disk.
  - interval: 1m
    input_series:
      - {series: 'up{job="lus",instance="a"}', values: "1x30"}
      - {series: 'up{job="lus",instance="b"}', values: "0x30"}
      - {series: 'ceph_lus_gateway_info{instance="a"}', values: "1x30"}
      - {series: 'ceph_lus_gateway_info{instance="c"}', values: "1x30"}
      - {series: 'ceph_lus_leader{instance="a"}', values: "0x30"}
      - {series: 'ceph_lus_units_waiting{instance="a"}', values: "2x30"}
      - {series: 'ceph_lus_health_detail{instance="a",name="LUS_POOL_FULL",severity="HEALTH_WARN"}', values: "1x30"}
      - {series: 'ceph_lus_health_detail{instance="a",name="LUS_LU_SILENT",severity="HEALTH_ERR"}', values: "3x30"}
      # Two addresses of one daemon are one path.
      - {series: 'ceph_lus_host_connection_state{instance="a",nqn="t",host_nqn="h",host_addr="1"}', values: "1x30"}
      - {series: 'ceph_lus_host_connection_state{instance="a",nqn="t",host_nqn="h",host_addr="2"}', values: "1x30"}
      - {series: 'ceph_lus_host_connection_state{instance="c",nqn="t",host_nqn="h"}', values: "0x30"}
      - {series: 'ceph_lus_bdev_reads_completed_total{instance="a",bdev_name="rbd/a"}', values: "0+10x30"}
      - {series: 'ceph_lus_bdev_read_seconds_total{instance="a",bdev_name="rbd/a"}', values: "0+1x30"}
      - {series: 'ceph_lus_bdev_writes_completed_total{instance="a",bdev_name="rbd/a"}', values: "0+10x30"}
      - {series: 'ceph_lus_bdev_write_seconds_total{instance="a",bdev_name="rbd/a"}', values: "0+1x30"}
      - {series: 'ceph_lus_bdev_errors_total{instance="a",bdev_name="rbd/a",sense="medium_error"}', values: "0+1x30"}
      # A disk's first error. Daemons export these counters at 0, so that the alert sees the first increase.
      - {series: 'ceph_lus_bdev_errors_total{instance="a",bdev_name="rbd/b",sense="data_protect"}', values: "0x26 1x4"}
      - {series: 'ceph_lus_data_memory_bytes{instance="a"}', values: "38x30"}
      - {series: 'ceph_lus_data_memory_reserved_bytes{instance="a"}', values: "50x30"}
      - {series: 'ceph_lus_data_memory_limit_bytes{instance="a"}', values: "100x30"}
      - {series: 'ceph_lus_logins_failed_total{instance="a"}', values: "0+5x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="LUSDaemonGone"}', value: 1}
          - {labels: '{alertname="LUSDiskErrors"}', value: 2}
          - {labels: '{alertname="LUSDiskNotServed"}', value: 1}
          - {labels: '{alertname="LUSHealthError"}', value: 1}
          - {labels: '{alertname="LUSHealthWarning"}', value: 1}
          - {labels: '{alertname="LUSHostHasOnePath"}', value: 1}
          - {labels: '{alertname="LUSLoginsFail"}', value: 1}
          - {labels: '{alertname="LUSMemoryShort"}', value: 1}
          - {labels: '{alertname="LUSNoLeader"}', value: 1}
          - {labels: '{alertname="LUSReadsSlow"}', value: 1}
          - {labels: '{alertname="LUSWritesSlow"}', value: 1}
