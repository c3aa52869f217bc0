# Prometheus alert rules for csnap. They expect the agents to be scraped by a job named csnap.
groups:
  - name: csnap
    rules:
      - alert: CsnapAgentUnreachable
        expr: up{job="csnap"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The csnap agent at {{ $labels.instance }} does not answer."
      - alert: CsnapDown
        expr: min by (job, pool, check) (csnap_health) == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "csnap does not serve: the check {{ $labels.check }} fails on every node. Run csnap health."
      - alert: CsnapUnhealthy
        expr: max by (job, pool, check) (csnap_health) > 0 unless min by (job, pool, check) (csnap_health) == 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "csnap's check {{ $labels.check }} fails. Run csnap health for the cure."
      - alert: CsnapRequestsFail
        expr: sum by (job, pool, volume) (increase(csnap_request_errors_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Requests to the volume {{ $labels.volume }} fail."
      - alert: CsnapRequestsSlow
        expr: histogram_quantile(0.99, sum by (job, pool, volume, le) (rate(csnap_request_duration_seconds_bucket[5m]))) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "One request in a hundred to the volume {{ $labels.volume }} takes over a second."
      - alert: CsnapPoolFillsUp
        expr: min by (job, pool) (predict_linear(csnap_pool_free_bytes[6h], 24 * 3600)) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "At the rate of the last six hours, the csnap pool is full within a day."
      - alert: CsnapServerFlaps
        expr: max by (job, pool) (increase(csnap_takeovers_total[30m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "The csnap server has changed more than five times in 30 minutes."
