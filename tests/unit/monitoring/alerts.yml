# For `promtool test rules`.
rule_files: [../../../docs/monitoring/alerts.yml]
evaluation_interval: 15s
tests:
  - name: the only node that responds has every problem
    interval: 15s
    input_series:
      - {series: 'up{job="litefs", instance="a"}', values: "1x40"}
      - {series: 'up{job="litefs", instance="b"}', values: "0x40"}
      - {series: 'litefs_django_up{job="litefs", instance="a"}', values: "1x40"}
      - {series: 'litefs_django_is_primary{job="litefs", instance="a"}', values: "0x40"}
      - {series: 'litefs_django_lag_seconds{job="litefs", instance="a"}', values: "90x40"}
      - {series: 'litefs_django_free_disk_bytes{job="litefs", instance="a"}', values: "5e8x40"}
      - {series: 'litefs_django_clock_offset_seconds{job="litefs", instance="a", node="b"}', values: "-2x40"}
      - {series: 'litefs_django_in_sync{job="litefs", instance="a", node="a"}', values: "1x40"}
      - {series: 'litefs_django_in_sync{job="litefs", instance="a", node="b"}', values: "0x40"}
      - {series: 'litefs_django_backup_behind_seconds{job="litefs", instance="a", alias="default"}', values: "130x40"}
      - {series: 'litefs_django_backup_failing_seconds{job="litefs", instance="a", alias="default"}', values: "130x40"}
      - {series: 'litefs_django_backup_untested_seconds{job="litefs", instance="a", alias="default"}', values: "7e5x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="LiteFSNoPrimary"}', value: 1}
          - {labels: '{alertname="LiteFSNodeMissing"}', value: 1}
          - {labels: '{alertname="LiteFSReplicaBehind"}', value: 1}
          - {labels: '{alertname="LiteFSOneNodeInSync"}', value: 1}
          - {labels: '{alertname="LiteFSDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="LiteFSClockDrift"}', value: 1}
          - {labels: '{alertname="LiteFSBackupBehind"}', value: 1}
          - {labels: '{alertname="LiteFSBackupNotTested"}', value: 1}
  - name: with SYNCHRONOUS_MODE, no other node receives writes
    interval: 15s
    input_series:
      - {series: 'litefs_django_in_sync{job="litefs", instance="a", node="a"}', values: "1x40"}
      - {series: 'litefs_django_in_sync{job="litefs", instance="a", node="b"}', values: "0x40"}
      - {series: 'litefs_django_standby{job="litefs", instance="a", node="b"}', values: "0x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="LiteFSNoStandby"}', value: 1}
  - name: with SYNCHRONOUS_MODE, one of two other nodes receives writes
    interval: 15s
    input_series:
      - {series: 'litefs_django_in_sync{job="litefs", instance="a", node="a"}', values: "1x40"}
      - {series: 'litefs_django_in_sync{job="litefs", instance="a", node="b"}', values: "1x40"}
      - {series: 'litefs_django_in_sync{job="litefs", instance="a", node="c"}', values: "0x40"}
      - {series: 'litefs_django_standby{job="litefs", instance="a", node="b"}', values: "1x40"}
      - {series: 'litefs_django_standby{job="litefs", instance="a", node="c"}', values: "0x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
  - name: two primaries
    interval: 15s
    input_series:
      - {series: 'litefs_django_is_primary{job="litefs", instance="a"}', values: "1x40"}
      - {series: 'litefs_django_is_primary{job="litefs", instance="b"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LiteFSSeveralPrimaries"}', value: 1}
  - name: two nodes report an overload
    interval: 15s
    input_series:
      - {series: 'litefs_django_problem{job="litefs", instance="a", id="overloaded"}', values: "1x60"}
      - {series: 'litefs_django_problem{job="litefs", instance="b", id="overloaded"}', values: "1x60"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="LiteFSOverloaded"}', value: 1}
  - name: a backup that is behind, on a node that keeps restarting
    interval: 15s
    input_series:
      - {series: 'litefs_django_backup_behind_seconds{job="litefs", instance="a", alias="default"}', values: "90 105 stale 120 135"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LiteFSBackupBehind"}', value: 1}
  - name: a backup that fails
    interval: 15s
    input_series:
      - {series: 'litefs_django_backup_behind_seconds{job="litefs", instance="a", alias="default"}', values: "1x40"}
      - {series: 'litefs_django_backup_failing_seconds{job="litefs", instance="a", alias="default"}', values: "130x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LiteFSBackupFailing"}', value: 1}
  - name: a change of primary, seen on the new one first
    interval: 1m
    input_series:
      - {series: 'litefs_django_is_primary{job="litefs", instance="a"}', values: "1 1 1 0x9"}
      - {series: 'litefs_django_is_primary{job="litefs", instance="b"}', values: "0 0 1 1x9"}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[10m])
        eval_time: 10m
