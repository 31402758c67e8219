# `promtool test rules` runs these: each alert fires on its fault, and none fires on a healthy system.
rule_files:
  - leasehold.rules.yml
evaluation_interval: 1m
tests:
  - name: all is well
    interval: 1m
    input_series:
      - series: leasehold_lost_total{job="app",store="redis",lock="a",reason="expired"}
        values: 0x30
      - series: leasehold_releases_total{job="app",store="redis",lock="a",result="released"}
        values: 0+5x30
      - series: leasehold_releases_total{job="app",store="redis",lock="a",result="not_held"}
        values: 0x30
      - series: leasehold_renewals_total{job="app",store="redis",lock="a",result="renewed"}
        values: 0+20x30
      - series: leasehold_renewals_total{job="app",store="redis",lock="a",result="failed"}
        values: 0x30
      - series: leasehold_renewal_margin_seconds_bucket{job="app",store="redis",lock="a",le="25"}
        values: 0x30
      - series: leasehold_renewal_margin_seconds_bucket{job="app",store="redis",lock="a",le="30"}
        values: 0+20x30
      - series: leasehold_renewal_margin_seconds_bucket{job="app",store="redis",lock="a",le="+Inf"}
        values: 0+20x30
      - series: leasehold_wait_seconds_bucket{job="app",store="redis",lock="a",result="granted",le="0.01"}
        values: 0+5x30
      - series: leasehold_wait_seconds_bucket{job="app",store="redis",lock="a",result="granted",le="+Inf"}
        values: 0+5x30
      - series: leasehold_waiters{job="app",store="redis",lock="a"}
        values: 3x30
      - series: leasehold_held{job="app",store="redis",lock="a"}
        values: 1x30
      - series: leasehold_run_exit_code{lock="a",command="run"}
        values: 0x30
    alert_rule_test:
      - { eval_time: 30m, alertname: LeaseholdLockLost, exp_alerts: [] }
      - { eval_time: 30m, alertname: LeaseholdReleasedLate, exp_alerts: [] }
      - { eval_time: 30m, alertname: LeaseholdRenewalMarginLow, exp_alerts: [] }
      - { eval_time: 30m, alertname: LeaseholdRenewalsFail, exp_alerts: [] }
      - { eval_time: 30m, alertname: LeaseholdLongWaits, exp_alerts: [] }
      - { eval_time: 30m, alertname: LeaseholdNobodyHolds, exp_alerts: [] }
      - { eval_time: 30m, alertname: LeaseholdRunLostItsLock, exp_alerts: [] }

  - name: a run loses its lock
    interval: 1m
    input_series:
      - series: leasehold_run_exit_code{lock="a",command="run"}
        values: 123x10
      - series: leasehold_run_lost_lock{lock="a",command="run"}
        values: 1x10
    alert_rule_test:
      - eval_time: 1m
        alertname: LeaseholdRunLostItsLock
        exp_alerts:
          - exp_labels: { severity: critical, lock: a, command: run }
            exp_annotations:
              summary: "The last run under a lost its lock"
              description: "Its work may have overlapped with the next holder, unless the resource checks the fencing token. Start with what `leasehold run` printed."

  - name: a lock is lost, and its holder keeps working
    interval: 1m
    input_series:
      - series: leasehold_lost_total{job="app",store="redis",lock="a",reason="removed"}
        values: 0x4 1x6 1x20
      - series: leasehold_releases_total{job="app",store="redis",lock="a",result="held_by_other"}
        values: 0x5 1x6 1x20
    alert_rule_test:
      - eval_time: 6m
        alertname: LeaseholdLockLost
        exp_alerts:
          - exp_labels: { severity: critical, job: app, store: redis, lock: a, reason: removed }
            exp_annotations:
              summary: "A lock on redis was lost while it was held (removed)"
              description: "Work under the lock a may have overlapped with the next holder, unless the resource checks the fencing token. expired: the store did not answer renewals in time; removed: it was broken, or the store lost its data; max_hold: the program exceeded its own time limit; cut_off: a partition cut its Redis master off. Start with `lock lost` in its log."
      - eval_time: 7m
        alertname: LeaseholdReleasedLate
        exp_alerts:
          - exp_labels: { severity: warning, job: app, store: redis, lock: a }
            exp_annotations:
              summary: "A lock on redis was already lost when it was released"
              description: "The work that relied on a continued without the lock. Start with `leasehold show NAME`, which reports the last break."

  - name: the store gets slow, and then silent
    interval: 1m
    input_series:
      - series: leasehold_renewals_total{job="app",store="etcd",lock="a",result="renewed"}
        values: 0+10x30
      - series: leasehold_renewals_total{job="app",store="etcd",lock="a",result="failed"}
        values: 0+10x30
      - series: leasehold_renewal_margin_seconds_bucket{job="app",store="etcd",lock="a",le="2.5"}
        values: 0+10x30
      - series: leasehold_renewal_margin_seconds_bucket{job="app",store="etcd",lock="a",le="30"}
        values: 0+10x30
      - series: leasehold_renewal_margin_seconds_bucket{job="app",store="etcd",lock="a",le="+Inf"}
        values: 0+10x30
    alert_rule_test:
      - eval_time: 20m
        alertname: LeaseholdRenewalsFail
        exp_alerts:
          - exp_labels: { severity: warning, job: app, store: etcd }
            exp_annotations:
              summary: "50% of the renewals on etcd are failing"
              description: "Held locks are unsure, and will be lost within a TTL unless renewals recover. Start with `leasehold doctor` on that host."
      - eval_time: 20m
        alertname: LeaseholdRenewalMarginLow
        exp_alerts:
          - exp_labels: { severity: warning, job: app, store: etcd }
            exp_annotations:
              summary: "Renewals on etcd complete with only 125ms of the lease left"
              description: "The store is slow, or the process is starved. If this gets worse, locks will be lost. Start with `leasehold doctor` on that host."

  - name: long waits
    interval: 1m
    input_series:
      - series: leasehold_wait_seconds_bucket{job="app",store="sqlite",lock="a",result="timeout",le="60"}
        values: 0x40
      - series: leasehold_wait_seconds_bucket{job="app",store="sqlite",lock="a",result="timeout",le="120"}
        values: 0+1x40
      - series: leasehold_wait_seconds_bucket{job="app",store="sqlite",lock="a",result="timeout",le="+Inf"}
        values: 0+1x40
      - series: leasehold_waiters{job="app",store="sqlite",lock="a"}
        values: 2x40
      - series: leasehold_held{job="app",store="sqlite",lock="a"}
        values: 0x40
    alert_rule_test:
      - eval_time: 30m
        alertname: LeaseholdLongWaits
        exp_alerts:
          - exp_labels: { severity: warning, job: app, store: sqlite, lock: a }
            exp_annotations:
              summary: "Waits for a on sqlite take longer than a minute"
              description: "Start with `leasehold show NAME`, which lists the holder and the waiters. The waiters' `still waiting` events give the reason."
      - eval_time: 30m
        alertname: LeaseholdNobodyHolds
        exp_alerts:
          - exp_labels: { severity: warning, job: app, store: sqlite, lock: a }
            exp_annotations:
              summary: "a on sqlite has waiters, but no scraped process holds it"
              description: "Its holder has crashed and left a long lease, is stuck and not being scraped, or is another program. Start with `leasehold show NAME`."
