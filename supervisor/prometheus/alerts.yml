# Alert rules for the supervisor's /metrics (ciuic supervise --metrics-port) and for those of the node agents ([node]
# metrics_port). Each says which command tells more.
groups:
  - name: ciuic
    rules:
      - alert: CiuicSupervisorSilent
        expr: time() - ciuic_supervisor_last_tick_timestamp_seconds > 120 or absent(ciuic_supervisor_last_tick_timestamp_seconds)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The supervisor has not polled for two minutes, or is down; nothing restarts a failed run.
          command: systemctl status ciuic-supervisor
      - alert: CiuicRunNeedsAttention
        expr: ciuic_run_state{state="failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: Run {{ $labels.run }} has failed and needs manual action.
          command: ciuic explain {{ $labels.run }}
      - alert: CiuicRunUnobservable
        expr: ciuic_run_state{state="unknown"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.run }} cannot be observed; Slurm or the file system is not responding.
          command: ciuic explain {{ $labels.run }}
      - alert: CiuicRunNotProgressing
        expr: time() - ciuic_run_last_progress_timestamp_seconds > 1800 and on (run) ciuic_run_state{state="running"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Run {{ $labels.run }} is running but has made no progress for half an hour.
          command: ciuic status {{ $labels.run }}
      - alert: CiuicRunRestartsOften
        expr: sum by (run) (increase(ciuic_run_restarts_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.run }} was restarted more than three times within an hour.
          command: ciuic report {{ $labels.run }}
      - alert: CiuicRunLosesTime
        expr: ciuic_run_effective_time_ratio < 0.8
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.run }} loses more than a fifth of its time to faults.
          command: ciuic report {{ $labels.run }}
      - alert: CiuicAlertsNotDelivered
        expr: time() - ciuic_alerts_oldest_pending_timestamp_seconds > 900
        labels: {severity: critical}
        annotations:
          summary: An alert has been waiting for a quarter of an hour; faults are going unreported.
          command: ciuic status
      - alert: CiuicSupervisorSlow
        expr: histogram_quantile(0.9, rate(ciuic_supervisor_tick_duration_seconds_bucket[10m])) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The supervisor's reconcile iterations take more than five seconds; faults are detected late.
          command: journalctl -u ciuic-supervisor
      - alert: CiuicGpuDriverSilent
        expr: time() - ciuic_gpu_last_sample_timestamp_seconds > 60 and ciuic_gpu_last_sample_timestamp_seconds > 0
        labels: {severity: warning}
        annotations:
          summary: The GPU driver of node {{ $labels.node }} has not answered for a minute; training may go on.
          command: nvidia-smi on the node, and dmesg
