# Alerts on the metrics of `leasehold dashboard`; see docs/reference/dashboard.md. Each job is judged by its own schedule.
# docs/reference/trouble.md says what to do about each alert.
# Give each store a scrape job of its own. Dashboards in one scrape job stand in for each other.
#
# After a failed read or scrape, the metrics of the jobs are missing. The `or` of each alert on them then keeps it firing,
# until the store is read again or for an hour. It repeats the alert's own name, so rename both together.
groups:
  - name: leasehold-jobs
    rules:
      - alert: LeaseholdJobFailed
        # The next attempt does not end the alert by starting. A success does, and so does a pause.
        expr: >-
          max without (instance) (leasehold_job_failures) > 0
          unless max without (instance, state) (leasehold_job_state{state=~"ok|paused"})
          or on (job, store, lock, lock_hex) max without (alertstate) (ALERTS{alertname="LeaseholdJobFailed", alertstate="firing"})
            * on (job, store, lock, lock_hex) group_left ()
              max by (job, store, lock, lock_hex) (last_over_time(leasehold_job_failures[1h]))
            unless on (job, store) leasehold_store_up == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The job {{ $labels.lock }} has failed"
          description: "Failures since its last success: {{ $value }}. Start with `leasehold jobs history NAME`, which shows their hosts and exit codes."
      - alert: LeaseholdJobOverdue
        expr: >-
          max without (instance, state) (leasehold_job_state{state="overdue"})
          or on (job, store, lock, lock_hex) max without (alertstate) (ALERTS{alertname="LeaseholdJobOverdue", alertstate="firing"})
            and on (job, store) max_over_time(leasehold_store_up[1h]) == 1
            unless on (job, store) leasehold_store_up == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The job {{ $labels.lock }} is overdue"
          description: "No host has started it, or its last run hangs. Start with `leasehold jobs history NAME`, which shows whether a run is still in progress."
      - alert: LeaseholdJobOffSchedule
        expr: >-
          max without (instance) (leasehold_job_off_schedule) > 0
          or on (job, store, lock, lock_hex) max without (alertstate) (ALERTS{alertname="LeaseholdJobOffSchedule", alertstate="firing"})
            and on (job, store) max_over_time(leasehold_store_up[1h]) == 1
            unless on (job, store) leasehold_store_up == 1
        for: 2m
        labels:
          severity: info
        annotations:
          summary: "The job {{ $labels.lock }} is called off schedule"
          description: "Calls that match no scheduled time are skipped. Start with `leasehold jobs`, which shows the stored schedule. Make --cron and --time-zone match your scheduler, then declare the job again with `leasehold jobs declare`."
      - alert: LeaseholdJobDamaged
        expr: >-
          max without (instance, state) (leasehold_job_state{state="damaged"})
          or on (job, store, lock, lock_hex) max without (alertstate) (ALERTS{alertname="LeaseholdJobDamaged", alertstate="firing"})
            and on (job, store) max_over_time(leasehold_store_up[1h]) == 1
            unless on (job, store) leasehold_store_up == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The state of the job {{ $labels.lock }} cannot be read"
          description: "Start with `leasehold jobs`, which says what is damaged."
      - alert: LeaseholdJobsIncomplete
        expr: >-
          max without (instance) (leasehold_store_complete) == 0
          or on (job, store, lock, lock_hex) max without (alertstate) (ALERTS{alertname="LeaseholdJobsIncomplete", alertstate="firing"})
            and on (job, store) max_over_time(leasehold_store_up[1h]) == 1
            unless on (job, store) leasehold_store_up == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The list of jobs on {{ $labels.store }} may be incomplete"
          description: "A job could be in trouble without an alert. Start with `leasehold jobs`, which gives the reason."
      - alert: LeaseholdJobsVanished
        expr: >-
          max without (instance) (leasehold_store_jobs)
          < max without (instance) (max_over_time(leasehold_store_jobs[1h])) / 2
          or on (job, store, lock, lock_hex) max without (alertstate) (ALERTS{alertname="LeaseholdJobsVanished", alertstate="firing"})
            and on (job, store) max_over_time(leasehold_store_up[1h]) == 1
            unless on (job, store) leasehold_store_up == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Most jobs on {{ $labels.store }} are gone"
          description: "Unless they were retired, the store has lost its data. A job is monitored again once it runs or is declared. Start with `leasehold doctor`, which checks persistence and eviction."
      - alert: LeaseholdStoreUnreadable
        expr: max without (instance) (leasehold_store_up) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The dashboard cannot read {{ $labels.store }}"
          description: "Jobs are not being watched, and probably cannot run. Start with `leasehold doctor` on the dashboard's host."
      - alert: LeaseholdDashboardFlaps
        # Each failed read or scrape starts the waits of the other alerts again, so they might never fire.
        expr: >-
          changes((max by (job) (leasehold_store_up) or 0 * max by (job) (last_over_time(leasehold_store_up[10m])))[30m:15s]) > 5
        labels:
          severity: warning
        annotations:
          summary: "Reads of the store, or scrapes of the dashboard, keep failing"
          description: "A job could be in trouble without an alert. Start with Prometheus's page `/targets`, which shows whether the scrapes fail."
      - alert: LeaseholdDashboardDown
        # The first part finds one store among several. The second also finds a dashboard that was never set up.
        expr: >-
          (group by (job) (last_over_time(leasehold_store_up[1d])) unless group by (job) (leasehold_store_up))
          or on () absent(leasehold_store_up)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus gets no metrics from `leasehold dashboard`"
          description: "Jobs are not being watched. Start with Prometheus's page `/targets`."
