# Run with: promtool test rules tests/manual/alerts_test.yml
#
# incidents.py tests the rules with the metrics of real incidents.
# These series are for what must stay quiet over an hour, and for a violation, which no released node commits.
# Each test lists all alerts that fire, so it also shows that the others stay quiet.
rule_files:
  - ../../contrib/alerts.yml

evaluation_interval: 1m

tests:
  - name: a repair, a burst, a quick retry, an old gap, readers that leave, an upgrade with its rollback and another job's target raise no alert
    interval: 1m
    input_series:
      - { series: 'up{job="other", instance="z"}', values: 0x60 }
      - { series: 'rolecast_keeper_missing{job="rolecast", instance="b", seat="1"}', values: 0 0 0 0 900 400 0x60 }
      - { series: 'rolecast_kept_overdue_seconds{job="rolecast", instance="b", role="orders"}', values: 0+60x50 0x10 }
      - { series: 'rolecast_queue_oldest_seconds{job="rolecast", instance="b", queue="resize"}', values: 0+60x7 0x60 }
      - { series: 'rolecast_schedule_trouble{job="rolecast", instance="b", schedule="poll", trouble="failing"}', values: _x10 1 stale }
      - { series: 'rolecast_gaps_total{job="rolecast", instance="b"}', values: 7x60 }
      - { series: 'rolecast_violations_total{job="rolecast", instance="b"}', values: 0x60 }
      - { series: 'rolecast_http_events_skipped_total{job="rolecast", instance="b"}', values: 0+1x60 }
      - { series: 'process_start_time_seconds{job="rolecast", instance="b"}', values: 1x9 600x4 900x45 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []

  - name: a certificate with a short life raises an alert only if it is not renewed
    interval: 1m
    input_series:
      - { series: 'rolecast_expiry_seconds{job="rolecast", instance="a", kind="https", name="renewed"}', values: 3600-60x39 3600-60x39 }
      - { series: 'rolecast_expiry_seconds{job="rolecast", instance="a", kind="https", name="forgotten"}', values: 3600-60x60 }
    promql_expr_test:
      - expr: count by (name) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples:
          - { labels: '{name="forgotten"}', value: 1 }

  - name: a slow listener and a crash loop raise their alerts
    interval: 1m
    input_series:
      - { series: 'rolecast_http_events_lagged_total{job="rolecast", instance="a"}', values: 0 0 800x8 }
      - { series: 'process_start_time_seconds{job="rolecast", instance="b"}', values: 0+60x10 }
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="RolecastMessagesLost"}', value: 1 }
          - { labels: '{alertname="RolecastNodeRestarting"}', value: 1 }

  - name: a violation raises its alert
    interval: 1m
    input_series:
      - { series: 'rolecast_violations_total{job="rolecast", instance="a"}', values: 0x30 1x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="RolecastProtocolViolation"}', value: 1 }

  - name: a schedule raises one alert, whichever nodes report it and however its trouble changes
    interval: 1m
    input_series:
      - { series: 'rolecast_schedule_trouble{job="rolecast", instance="a", schedule="poll", trouble="failing"}', values: 1x4 stale }
      - { series: 'rolecast_schedule_trouble{job="rolecast", instance="a", schedule="poll", trouble="no-worker"}', values: _x5 1x5 }
      - { series: 'rolecast_schedule_trouble{job="rolecast", instance="b", schedule="poll", trouble="no-worker"}', values: _x5 1x5 }
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="RolecastScheduleTrouble"}', value: 1 }
