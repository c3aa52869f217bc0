# For promtool test rules.
rule_files: [alerts.yml]
tests:
  - name: one node that has lost the server is a warning, and all of them are an outage
    interval: 1m
    input_series:
      - {series: 'csnap_health{job="csnap", instance="a", check="server"}', values: 0x4 2x20}
      - {series: 'csnap_health{job="csnap", instance="b", check="server"}', values: 0x14 2x10}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 4m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="CsnapUnhealthy"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="CsnapDown"}', value: 1}]
  - name: a counter that restarts with its exporter is no error, and one that grows is
    interval: 1m
    input_series:
      - {series: 'csnap_request_errors_total{job="csnap", volume="v"}', values: 3x5 0x5 1x5}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 10m, exp_samples: []}
      - expr: count by (alertname, volume) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples: [{labels: '{alertname="CsnapRequestsFail", volume="v"}', value: 1}]
