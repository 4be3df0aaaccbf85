# Alert rules for perdure jobs. docs/runbook.md gives the next action for each. Adapt the thresholds to your jobs.
# Most rules aggregate by perdure_job, because a controller failover changes the label `instance`.
groups:
  - name: perdure
    rules:
      - alert: PerdureJobStalled
        expr: max by (perdure_job) (perdure_health{state="stalled"}) == 1
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.perdure_job }} has stopped making progress.
          runbook: docs/runbook.md#perdurejobstalled

      - alert: PerdureJobFailed
        expr: up{job="perdure", exit_code!=""} == 0 unless up{job="perdure", exit_code!=""} offset 1h
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.perdure_job }} failed with exit code {{ $labels.exit_code }}.
          runbook: docs/runbook.md#perdurejobfailed

      - alert: PerdureJobDown
        expr: up{job="perdure", exit_code=""} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.perdure_job }} serves no metrics at {{ $labels.instance }}.
          runbook: docs/runbook.md#perdurejobdown

      - alert: PerdureControllerUnresponsive
        expr: max by (perdure_job) (perdure_health{state="unresponsive"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.perdure_job }} has a controller that publishes no status.
          runbook: docs/runbook.md#perdurecontrollerunresponsive

      - alert: PerdureJobDegraded
        expr: max by (perdure_job) (perdure_health{state="degraded"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.perdure_job }} has a straggler, a disconnected agent or a failed checkpoint.
          runbook: docs/runbook.md#perdurejobdegraded

      - alert: PerdureFrequentIncidents
        expr: delta((max by (perdure_job) (perdure_incidents_total))[1h:1m]) >= 5
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.perdure_job }} has had five or more incidents in an hour.
          runbook: docs/runbook.md#perdurefrequentincidents

      - alert: PerdureNodeFailsRepeatedly
        expr: delta((max by (perdure_job) (perdure_repeatedly_failing_nodes))[1h:1m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.perdure_job }} has a node that caused several incidents.
          runbook: docs/runbook.md#perdurenodefailsrepeatedly

      - alert: PerdureRestartBudgetLow
        expr: max by (perdure_job, setting) (perdure_budget_used / (perdure_budget_limit > 1)) >= 0.8
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.perdure_job }} has used 80 % of {{ $labels.setting }}.
          runbook: docs/runbook.md#perdurerestartbudgetlow

      - alert: PerdureNoHotSpares
        expr: >-
          max by (perdure_job) (perdure_hot_spares) == 0
          and max by (perdure_job) (max_over_time(perdure_hot_spares[1d])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.perdure_job }} has used up its hot spares.
          runbook: docs/runbook.md#perdurenohotspares

      - alert: PerdureCheckpointsFailing
        expr: max by (perdure_job, tier) (perdure_checkpoint_failing) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.perdure_job }} cannot save {{ $labels.tier }} checkpoints.
          runbook: docs/runbook.md#perdurecheckpointsfailing

      - alert: PerdureCheckpointOld
        expr: time() - max by (perdure_job) (perdure_checkpoint_timestamp_seconds{tier="durable"}) > 2 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.perdure_job }} has saved no durable checkpoint for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#perdurecheckpointold

      - alert: PerdureLowGoodput
        expr: >-
          deriv((max by (perdure_job) (perdure_wall_time_seconds{part="productive"}))[1h:1m]) < 0.8
          and on (perdure_job) perdure_goodput_ratio
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.perdure_job }} spends less than 80 % of its time on productive training.
          runbook: docs/runbook.md#perdurelowgoodput
