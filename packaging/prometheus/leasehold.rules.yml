# Alerts on the metrics of docs/reference/observability.md. `promtool check rules` and `promtool test rules` run in the tests.
# Thresholds assume the default TTL of 30 s. For another TTL, set the margin to a sixth of it.
# docs/reference/trouble.md says what to do about each alert.
# The alerts for scheduled jobs are in leasehold-jobs.rules.yml.
groups:
  - name: leasehold
    rules:
      - alert: LeaseholdLockLost
        expr: sum by (job, store, lock, reason) (increase(leasehold_lost_total[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "A lock on {{ $labels.store }} was lost while it was held ({{ $labels.reason }})"
          description: >-
            Work under the lock {{ $labels.lock }} may have overlapped with the next holder, unless the resource checks the
            fencing token. expired: the store did not answer renewals in time; removed: it was broken, or the store lost its data;
            max_hold: the program exceeded its own time limit; cut_off: a partition cut its Redis master off. Start with `lock lost` in its log.
      - alert: LeaseholdReleasedLate
        expr: sum by (job, store, lock) (increase(leasehold_releases_total{result=~"not_held|held_by_other"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A lock on {{ $labels.store }} was already lost when it was released"
          description: "The work that relied on {{ $labels.lock }} continued without the lock. Start with `leasehold show NAME`, which reports the last break."
      - alert: LeaseholdRenewalMarginLow
        expr: >-
          histogram_quantile(0.05, sum by (job, store, le) (rate(leasehold_renewal_margin_seconds_bucket[10m]))) < 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Renewals on {{ $labels.store }} complete with only {{ $value | humanizeDuration }} of the lease left"
          description: "The store is slow, or the process is starved. If this gets worse, locks will be lost. Start with `leasehold doctor` on that host."
      - alert: LeaseholdRenewalsFail
        expr: >-
          sum by (job, store) (rate(leasehold_renewals_total{result="failed"}[5m]))
          / sum by (job, store) (rate(leasehold_renewals_total[5m])) > 0.2
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the renewals on {{ $labels.store }} are failing"
          description: "Held locks are unsure, and will be lost within a TTL unless renewals recover. Start with `leasehold doctor` on that host."
      - alert: LeaseholdLongWaits
        expr: >-
          histogram_quantile(0.95, sum by (job, store, lock, le)
          (rate(leasehold_wait_seconds_bucket{result=~"granted|timeout"}[15m]))) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Waits for {{ $labels.lock }} on {{ $labels.store }} take longer than a minute"
          description: "Start with `leasehold show NAME`, which lists the holder and the waiters. The waiters' `still waiting` events give the reason."
      - alert: LeaseholdNobodyHolds
        expr: >-
          sum by (job, store, lock) (leasehold_waiters) > 0
          unless sum by (job, store, lock) (leasehold_held) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.lock }} on {{ $labels.store }} has waiters, but no scraped process holds it"
          description: "Its holder has crashed and left a long lease, is stuck and not being scraped, or is another program. Start with `leasehold show NAME`."
      - alert: LeaseholdRunLostItsLock
        # A command can exit 123 by itself, as xargs does.
        expr: max by (lock, command) (leasehold_run_exit_code == 123 and leasehold_run_lost_lock == 1)
        labels:
          severity: critical
        annotations:
          summary: "The last run under {{ $labels.lock }} lost its lock"
          description: "Its work may have overlapped with the next holder, unless the resource checks the fencing token. Start with what `leasehold run` printed."
