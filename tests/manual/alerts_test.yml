# Run with: promtool test rules tests/manual/alerts_test.yml
#
# Each test lists all alerts that fire, so it also shows that the others stay quiet.
rule_files:
  - ../../contrib/alerts.yml

evaluation_interval: 1m

tests:
  - name: a short restart, an election and a burst raise no alert
    interval: 1m
    input_series:
      - { series: 'up{job="rolecast", instance="a"}', values: 1 1 0 0 1x60 }
      - { series: 'up{job="other", instance="z"}', values: 0x60 }
      - { series: 'rolecast_electors_leader{job="rolecast", instance="b"}', values: 1 1 0 1x60 }
      - { series: 'rolecast_keepers_leader{job="rolecast", instance="b"}', values: 1 1 0 1x60 }
      - { series: 'rolecast_elector_state{job="rolecast", instance="b", seat="1"}', values: 1 1 0 0 0 1x60 }
      - { series: 'rolecast_keeper_state{job="rolecast", instance="b", seat="1"}', values: 1 1 0 0 0 1x60 }
      - { series: 'rolecast_keeper_missing{job="rolecast", instance="b", seat="1"}', values: 0 0 0 0 900 400 0x60 }
      - { series: 'rolecast_keeper_room_bytes{job="rolecast", instance="b", seat="1"}', values: 30x60 }
      - { series: 'rolecast_keeper_disk_bytes{job="rolecast", instance="b", seat="1"}', values: 70x60 }
      - { series: 'rolecast_kept_dead{job="rolecast", instance="b", role="orders"}', values: 0x60 }
      - { series: 'rolecast_kept_consumer_expired_total{job="rolecast", instance="b", role="orders", consumer="billing"}', values: 37x60 }
      - { series: 'rolecast_kept_bytes{job="rolecast", instance="b", role="orders"}', values: 10 90 90 10x60 }
      - { series: 'rolecast_kept_limit_bytes{job="rolecast", instance="b", role="orders"}', values: 100x60 }
      - { series: 'rolecast_kept_oldest_seconds{job="rolecast", instance="b", role="orders"}', values: 0+60x50 0x10 }
      - { series: 'rolecast_queue_oldest_seconds{job="rolecast", instance="b", queue="resize"}', values: 0+60x7 0x60 }
      - { series: 'rolecast_program_restarts_total{job="rolecast", instance="b", program="web"}', values: 0x20 1x40 }
      - { series: 'rolecast_window_full_total{job="rolecast", instance="b"}', values: 0 50 100x60 }
      - { series: 'rolecast_gaps_total{job="rolecast", instance="b"}', values: 7x60 }
      - { series: 'rolecast_violations_total{job="rolecast", instance="b"}', values: 0x60 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []

  - name: one machine is down, and two nodes report it
    interval: 1m
    input_series:
      - { series: 'up{job="rolecast", instance="a"}', values: 1 0x10 }
      - { series: 'rolecast_electors_leader{job="rolecast", instance="b"}', values: 1x10 }
      - { series: 'rolecast_keepers_leader{job="rolecast", instance="b"}', values: 1x10 }
      - { series: 'rolecast_elector_state{job="rolecast", instance="b", seat="1"}', values: 1 0x10 }
      - { series: 'rolecast_elector_state{job="rolecast", instance="c", seat="1"}', values: 1 0x10 }
      - { series: 'rolecast_keeper_state{job="rolecast", instance="b", seat="1"}', values: 1 0x10 }
      - { series: 'rolecast_keeper_state{job="rolecast", instance="c", seat="1"}', values: 1 0x10 }
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="RolecastNodeDown"}', value: 1 }
          - { labels: '{alertname="RolecastElectorDown"}', value: 1 }
          - { labels: '{alertname="RolecastKeeperDown"}', value: 1 }
    alert_rule_test:
      - alertname: RolecastElectorDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: { job: rolecast, seat: "1", severity: warning }
            exp_annotations: { summary: Elector 1 does not vote. }

  - name: one node sees no leader, and then no node does
    interval: 1m
    input_series:
      - { series: 'rolecast_electors_leader{job="rolecast", instance="a"}', values: 0x10 }
      - { series: 'rolecast_electors_leader{job="rolecast", instance="b"}', values: 1x5 0x5 }
      - { series: 'rolecast_keepers_leader{job="rolecast", instance="a"}', values: 0x10 }
      - { series: 'rolecast_keepers_leader{job="rolecast", instance="b"}', values: 1x5 0x5 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="RolecastNoElectorLeader"}', value: 1 }
          - { labels: '{alertname="RolecastNoKeeperLeader"}', value: 1 }

  - name: every other fault raises its alert
    interval: 1m
    input_series:
      - { series: 'rolecast_keeper_room_bytes{job="rolecast", instance="a", seat="1"}', values: 10x40 }
      - { series: 'rolecast_keeper_disk_bytes{job="rolecast", instance="a", seat="1"}', values: 90x40 }
      - { series: 'rolecast_keeper_missing{job="rolecast", instance="a", seat="1"}', values: 2x40 }
      - { series: 'rolecast_kept_dead{job="rolecast", instance="a", role="orders"}', values: 0 1x40 }
      - { series: 'rolecast_kept_dead{job="rolecast", instance="b", role="orders"}', values: 0 1x40 }
      - { series: 'rolecast_kept_consumer_expired_total{job="rolecast", instance="a", role="orders", consumer="billing"}', values: 0x30 37x10 }
      - { series: 'rolecast_kept_bytes{job="rolecast", instance="a", role="orders"}', values: 90x40 }
      - { series: 'rolecast_kept_limit_bytes{job="rolecast", instance="a", role="orders"}', values: 100x60 }
      - { series: 'rolecast_kept_oldest_seconds{job="rolecast", instance="a", role="orders"}', values: 3000+60x40 }
      - { series: 'rolecast_queue_oldest_seconds{job="rolecast", instance="a", queue="resize"}', values: 0+60x40 }
      - { series: 'rolecast_program_restarts_total{job="rolecast", instance="a", program="web"}', values: 0+2x40 }
      - { series: 'rolecast_window_full_total{job="rolecast", instance="a"}', values: 0+50x40 }
      - { series: 'rolecast_gaps_total{job="rolecast", instance="a"}', values: 0x30 1x10 }
      - { series: 'rolecast_violations_total{job="rolecast", instance="a"}', values: 0x30 1x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="RolecastStoreAlmostFull"}', value: 1 }
          - { labels: '{alertname="RolecastKeeperMissesMessages"}', value: 1 }
          - { labels: '{alertname="RolecastDeadLetters"}', value: 1 }
          - { labels: '{alertname="RolecastKeptExpired"}', value: 1 }
          - { labels: '{alertname="RolecastRoleAlmostFull"}', value: 1 }
          - { labels: '{alertname="RolecastKeptBacklog"}', value: 1 }
          - { labels: '{alertname="RolecastQueueBacklog"}', value: 1 }
          - { labels: '{alertname="RolecastProgramFailing"}', value: 1 }
          - { labels: '{alertname="RolecastSlowReceiver"}', value: 1 }
          - { labels: '{alertname="RolecastMessagesLost"}', value: 1 }
          - { labels: '{alertname="RolecastProtocolViolation"}', value: 1 }
