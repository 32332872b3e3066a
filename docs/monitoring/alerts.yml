# Alert rules for Prometheus. The scrape job must be named "litefs".
groups:
  - name: litefs
    rules:
      - alert: LiteFSNoPrimary
        expr: max by (job) (litefs_django_is_primary) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node is the primary, so all writes fail.
          description: Run "manage.py litefs_status" on any node.
      - alert: LiteFSSeveralPrimaries
        expr: sum by (job) (litefs_django_is_primary) > 1
        for: 1m # after a change of primary, this is true until all nodes are scraped again
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} nodes are the primary, and only the writes of one of them will remain."
          description: Run "manage.py litefs_status" on all nodes. Stop litefs_run on the primary that the others do not follow.
      - alert: LiteFSNodeMissing
        expr: up{job="litefs"} == 0 or litefs_django_up == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not respond, or its LiteFS does not."
          description: Run "manage.py litefs_check" on that node.
      - alert: LiteFSReplicaBehind
        expr: litefs_django_lag_seconds > 10
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} last heard from the primary {{ $value | humanizeDuration }} ago."
          description: Run "manage.py litefs_status" on that node.
      - alert: LiteFSOneNodeInSync
        expr: max by (job) (sum by (instance, job) (litefs_django_in_sync) == 1 < count by (instance, job) (litefs_django_in_sync)) unless max by (job) (litefs_django_standby)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Only one node is in sync, so no other node can take over if it fails.
          description: Run "manage.py litefs_status" on any node.
      - alert: LiteFSNoStandby
        expr: sum by (instance, job) (litefs_django_standby) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No other node receives the writes of {{ $labels.instance }}, so it refuses them. With a single replica, it saves them alone, and no node can take over."
          description: Run "manage.py litefs_status" on any node.
      - alert: LiteFSDiskNearlyFull
        expr: litefs_django_free_disk_bytes < 1e9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left for LITEFS[DATA_PATH]."
          description: A primary with a full disk cannot write.
      - alert: LiteFSClockDrift
        expr: abs(litefs_django_clock_offset_seconds) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clocks of {{ $labels.instance }} and {{ $labels.node }} differ by over {{ $value | humanizeDuration }}."
          description: Synchronise the clocks of all nodes (NTP).
      - alert: LiteFSBackupBehind
        # Without "for", which would begin again with each restart and each new primary.
        expr: litefs_django_backup_behind_seconds > 120
        labels:
          severity: critical
        annotations:
          summary: "The last {{ $value | humanizeDuration }} of database {{ $labels.alias }} are not in the backup."
          description: Run "manage.py litefs_check" on {{ $labels.instance }}.
      - alert: LiteFSBackupFailing
        expr: litefs_django_backup_failing_seconds > 120 unless litefs_django_backup_behind_seconds > 60
        labels:
          severity: critical
        annotations:
          summary: "The backup of database {{ $labels.alias }} fails, or could not be restored as a test."
          description: Run "manage.py litefs_status" on {{ $labels.instance }}.
      - alert: LiteFSBackupNotTested
        expr: litefs_django_backup_untested_seconds > 8 * 86400
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The backup of database {{ $labels.alias }} was last tested {{ $value | humanizeDuration }} ago."
          description: The log of litefs_run on {{ $labels.instance }} contains the reason.
      - alert: LiteFSOverloaded
        expr: max by (job) (litefs_django_problem{id="overloaded"}) == 1
        for: 2m # after a single burst, the problem lasts for 80 s
        labels:
          severity: critical
        annotations:
          summary: The site is overloaded, and refuses requests.
          description: Run "manage.py litefs_status" on any node, which shows the views that take the time.
      - alert: LiteFSProblem
        expr: max by (job, id, node) (litefs_django_problem{id!="overloaded"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The cluster has a lasting problem: {{ $labels.id }} {{ $labels.node }}"
          description: Run "manage.py litefs_status" on any node, which shows the fix.
