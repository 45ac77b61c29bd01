# Prometheus alert rules for Rolecast. docs/operating/monitoring.md explains each alert.
#
# The rules expect the scrape job to be named "rolecast".
# Every node reports the electors, keepers and queues of the whole mesh.
# The rules aggregate those metrics, so that one fault raises one alert.
groups:
  - name: rolecast
    interval: 15s
    rules:
      - alert: RolecastNoElectorLeader
        expr: max by (job) (rolecast_electors_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The electors have no leader, so locks and ordered messages fail.

      - alert: RolecastNoKeeperLeader
        expr: max by (job) (rolecast_keepers_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The keepers have no leader, so kept messages are neither stored nor delivered.

      - alert: RolecastNodeDown
        expr: up{job="rolecast"} == 0
        for: 90s
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.

      - alert: RolecastStoreFull
        expr: max by (job) (rolecast_keepers_refusing) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The store is full, and refuses kept messages.

      - alert: RolecastTwoStores
        expr: max by (job) (rolecast_keepers_stores) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Two stores have met, so nodes that start cannot use kept messages.

      # The rules above take the best view of the mesh, which hides a node that is cut off from it.
      - alert: RolecastNodeCutOff
        expr: |
          rolecast_members < on (job) group_left max by (job) (rolecast_members) * 0.75
            or (rolecast_electors_leader == 0 and on (job) max by (job) (rolecast_electors_leader) == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The node {{ $labels.instance }} runs, but is cut off from a part of the mesh.

      # A node that is back within seconds of each crash is never down for long enough.
      - alert: RolecastNodeRestarting
        expr: changes(process_start_time_seconds{job="rolecast"}[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: The node {{ $labels.instance }} keeps restarting.

      - alert: RolecastElectorLinkCut
        expr: max by (job) (rolecast_elector_link_cut) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Two electors reach each other only through a third node, so it is not safe to restart one.

      - alert: RolecastElectorDown
        expr: max by (job, seat) (rolecast_elector_state) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Elector {{ $labels.seat }} does not vote.

      - alert: RolecastKeeperDown
        expr: max by (job, seat) (rolecast_keeper_state) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Keeper {{ $labels.seat }} does not work.

      # A keeper that does not work has an alert of its own.
      - alert: RolecastKeeperBehind
        expr: |
          max by (job, seat) (rolecast_keeper_commit_index)
            < on (job) group_left max by (job) (rolecast_keeper_commit_index offset 15s)
            and max by (job, seat) (rolecast_keeper_state) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Keeper {{ $labels.seat }} stays behind the others.

      - alert: RolecastSlowDisk
        expr: max by (job, seat) (rolecast_keeper_recent_sync_seconds >= 0.5 or rolecast_keeper_disk_wait_seconds > 0)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The disk of keeper {{ $labels.seat }} is slow, or hangs.

      - alert: RolecastPacketLoss
        expr: max by (job, to) (rolecast_packet_loss) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: More than a tenth of the packets to {{ $labels.to }} are lost.

      - alert: RolecastShortOfMemory
        expr: max by (job, member, share) (rolecast_short_of_memory) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The memory of {{ $labels.member }} is nearly full, mostly of {{ $labels.share }}.

      - alert: RolecastKeptSendsFailing
        expr: increase(rolecast_kept_sends_failed_total[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Senders on {{ $labels.instance }} have failed to store kept messages.

      # The room depends on both store-max and the free disk space.
      - alert: RolecastStoreAlmostFull
        expr: |
          max by (job, seat) (
            rolecast_keeper_room_bytes / (rolecast_keeper_room_bytes + rolecast_keeper_disk_bytes)
          ) < 0.2
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The store of keeper {{ $labels.seat }} is more than 80 % full.

      - alert: RolecastKeeperMissesMessages
        expr: max by (job, seat) (rolecast_keeper_missing) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Keeper {{ $labels.seat }} has no intact copy of some messages.

      - alert: RolecastDeadLetters
        expr: max by (job, role) (rolecast_kept_dead) > 0
        labels:
          severity: warning
        annotations:
          summary: The role {{ $labels.role }} has dead letters.

      - alert: RolecastKeptExpired
        expr: >-
          max by (job, role, consumer) (increase(rolecast_kept_consumer_expired_total[15m])) > 0
          or on (job) max by (job) (increase(rolecast_kept_expired_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if $labels.role }}Messages for {{ $labels.role }} expired before the consumer {{ $labels.consumer }} finished them.
            {{- else }}Kept messages expired unprocessed. The log of the leading keeper names their roles.{{ end }}

      - alert: RolecastRoleAlmostFull
        expr: max by (job, role) ((rolecast_kept_bytes - rolecast_kept_evictable_bytes) / rolecast_kept_limit_bytes) > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The role {{ $labels.role }} has used over 80 % of its limit.

      - alert: RolecastKeptBacklog
        expr: max by (job, role) (rolecast_kept_overdue_seconds) > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A kept message for {{ $labels.role }} has been due for more than an hour.

      # Without a worker, no job starts, so that case does not wait for the jobs to grow old.
      - alert: RolecastQueueBacklog
        expr: |
          max by (job, queue) (min_over_time(rolecast_queue_oldest_seconds[4m])) > 300
            or (
              max by (job, queue) (rolecast_queue_waiting > 0 or rolecast_queue_kept_waiting > 0)
                and max by (job, queue) (rolecast_queue_workers) == 0
            )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The queue {{ $labels.queue }} has jobs and no worker, or a job that has waited for more than five minutes.

      - alert: RolecastScheduleTrouble
        expr: max by (job, schedule) (rolecast_schedule_trouble) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The jobs of the schedule {{ $labels.schedule }} fail, find no worker, or are refused.

      - alert: RolecastProgramFailing
        expr: increase(rolecast_program_restarts_total[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: The program {{ $labels.program }} on {{ $labels.instance }} keeps failing.

      # A program that waits for another one, or takes minutes to fail, restarts too seldom for the rule above.
      - alert: RolecastProgramNotReady
        expr: |
          rolecast_program_ready == 0
            and on (instance, program) rolecast_program_state{state=~"waiting|starting|failing"}
            unless on (instance, program) increase(rolecast_program_restarts_total[15m]) > 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The program {{ $labels.program }} on {{ $labels.instance }} does not start.

      - alert: RolecastMessagesLost
        expr: |
          increase(rolecast_gaps_total[15m]) > 0
            or increase(rolecast_http_events_lagged_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: A receiver on {{ $labels.instance }} has missed messages.

      - alert: RolecastSlowReceiver
        expr: max by (job, role, holder) (rolecast_stuck_holder) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Senders keep waiting for {{ $labels.holder }}, which holds {{ $labels.role }}.

      # A certificate with a short life is due only in its last quarter. The highest recent value stands for that life.
      - alert: RolecastExpiresSoon
        expr: |
          min by (job, kind, name) (
            rolecast_expiry_seconds{kind="credential"}
              or rolecast_expiry_seconds <= max_over_time(rolecast_expiry_seconds[3w]) / 4
          ) < 7 * 24 * 3600
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.kind }} of {{ $labels.name }} expires in {{ $value | humanizeDuration }}.

      - alert: RolecastProtocolViolation
        expr: increase(rolecast_violations_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: A peer of {{ $labels.instance }} has violated the protocol.
