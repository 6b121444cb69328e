# Alert rules for Prometheus. Name this file under `rule_files`. Scrape the processors as the job `epochfence`, the
# publisher as `epochfence-publisher`, the backup as `epochfence-backup`, and the agents as `epochfence-agents`.
# Each `command` shows the cause. Run one with `curl` where Prometheus' targets can be reached.
# docs/guides/operate.md says what to do about each alert.
groups:
  - name: epochfence
    rules:
      - alert: EpochfenceCallNeedsAPerson
        expr: sum by (job, tool) (epochfence_calls_needing_a_person) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} calls of {{ $labels.tool }} need a person. An effect may stand."
          command: epochfence audit find --outcome needs-a-person

      - alert: EpochfenceInputsRejected
        expr: sum by (job, reason) (increase(epochfence_rejected_inputs_total[10m])) > 0
        labels: {severity: page}
        annotations:
          summary: "A sender is misconfigured: its events are rejected as {{ $labels.reason }}. An effect may stand."
          description: >-
            The command names the sender and the fix. MISROUTED: partitioner=murmur2_random. UNDECODABLE:
            schema_registry_url. OVERSIZED: max_body_bytes. EXPIRED: occurred_at_ms. MALFORMED and others: the fields.
          command: epochfence audit rejected --since 1h

      - alert: EpochfenceRecordsInExtraPartitions
        expr: max by (job) (epochfence_extra_partition_records) > 0
        labels: {severity: page}
        annotations:
          summary: Events lie in partitions beyond the log's pinned count, and are never decided.
          description: The sender must set the partition itself. The alert ends when these records are deleted.
          command: epochfence audit rejected

      - alert: EpochfenceUndosFail
        expr: sum by (job) (increase(epochfence_decisions_total{reason="COMPENSATION_FAILED"}[10m])) > 10
        labels: {severity: ticket}
        annotations:
          summary: More than 10 undos have failed in the last 10 minutes, not counting those of escalated calls.
          command: epochfence audit report --since 1h

      - alert: EpochfenceUndoRanTwice
        expr: sum by (job) (increase(epochfence_double_compensations_total[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Two runs of an undo have answered OK for one key. Unless it is idempotent, it has undone too much.
          description: An operator's `resolve --no-effect` or `--keep` does not count as a run.
          command: epochfence audit report --since 1h --calls

      - alert: EpochfencePartitionStopped
        expr: epochfence_halted_partitions > 0 or epochfence_blocked_partitions > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A partition is not decided any more, so its calls wait.
          description: "http://{{ $labels.instance }}/ready and the processor's log say why it has halted."
          command: epochfence doctor

      # The window bridges the worker's restarts. A store that is rebuilt within a minute stays silent.
      - alert: EpochfenceStoreFailed
        expr: max_over_time(epochfence_store_failed[2m]) > 0
        for: 3m
        labels: {severity: page}
        annotations:
          summary: "The store of the processor at {{ $labels.instance }} is full, read-only or corrupt."
          description: The worker has given its partitions up. Unless another one runs, calls wait.
          command: curl -sS http://{{ $labels.instance }}/ready

      - alert: EpochfenceLoopStopped
        expr: epochfence_loop_age_seconds > 60
        labels: {severity: page}
        annotations:
          summary: "The processor at {{ $labels.instance }} makes no progress."
          command: curl -sS http://{{ $labels.instance }}/live

      # A processor that is still restoring, or lacks an ACL, reports no lag.
      - alert: EpochfenceProcessorNotReady
        expr: >-
          epochfence_ready == 0
          unless on (job, instance) (epochfence_halted_partitions > 0 or epochfence_store_failed > 0)
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "The processor at {{ $labels.instance }} is not ready, so calls may wait."
          command: curl -sS http://{{ $labels.instance }}/ready

      - alert: EpochfenceTransactionsAbort
        expr: increase(epochfence_aborted_transactions_total[5m]) > 10
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The processor at {{ $labels.instance }} keeps repeating its transactions."
          command: curl -sS http://{{ $labels.instance }}/ready

      # 50,000 records are about a second of one worker's throughput. The age notices a stall under light traffic.
      - alert: EpochfenceConsumerLag
        expr: sum by (job) (epochfence_input_lag_records) > 50000 or max by (job) (epochfence_input_lag_seconds) > 30
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Events wait for their decisions, so calls are delayed.
          command: epochfence doctor

      # Without a processor, all other rules are silent.
      - alert: EpochfenceProcessorAway
        expr: up{job="epochfence"} == 0 or absent(epochfence_build_info)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: A processor does not answer.
          command: epochfence doctor

  - name: epochfence-senders
    rules:
      - alert: EpochfenceOpenTransaction
        expr: epochfence_open_transaction_seconds > 90
        labels: {severity: page}
        annotations:
          summary: >-
            An open transaction of the producer {{ $labels.producer_id }} {{ $labels.transactional_id }} blocks
            {{ $labels.topic }}[{{ $labels.partition }}].
          command: epochfence doctor

      - alert: EpochfenceTimeoutWaitExpired
        expr: increase(epochfence_expired_timeout_waits_total[10m]) > 0
        labels: {severity: page}
        annotations:
          summary: Timeouts have stopped waiting for a hanging transaction, so timely calls may be undone.
          command: epochfence doctor

  - name: epochfence-publisher
    rules:
      - alert: EpochfencePublisherLag
        expr: epochfence_publisher_lag_seconds > 60 or epochfence_publisher_decisions_lag_seconds > 60
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A published topic is stale. See the publisher's /ready and its log.
          command: curl -sS http://{{ $labels.instance }}/ready

      - alert: EpochfenceDecisionsLost
        expr: epochfence_publisher_gaps > 0 or epochfence_publisher_decisions_gaps > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A decision is missing from the log, and no reader gets past it.
          command: epochfence audit verify

      - alert: EpochfencePublisherShardAway
        expr: sum by (job) (epochfence_publisher_active) < (max by (job) (epochfence_publisher_shards) > 1)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A shard has no active publisher, so the outcomes of its calls are stale.
          command: epochfence doctor

      # The second half notices a pod that is gone, and stays silent if you run no publisher.
      - alert: EpochfencePublisherAway
        expr: >-
          topk by (job) (1, up{job="epochfence-publisher"}) == 0
          or on (job) (topk by (job) (1, last_over_time(epochfence_publisher_lag_seconds[1d])
          or last_over_time(epochfence_publisher_decisions_lag_seconds[1d]))
          unless on (job) (epochfence_publisher_lag_seconds or epochfence_publisher_decisions_lag_seconds))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The publisher does not answer, so its topics may be stale.
          command: curl -sS http://{{ $labels.instance }}/ready

  - name: epochfence-backup
    rules:
      - alert: EpochfenceBackupStale
        expr: bottomk by (job) (1, epochfence_backup_age_seconds - 2 * epochfence_backup_interval_seconds) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The newest recovery point is old, so losing the log now would lose more calls than planned.
          command: curl -sS http://{{ $labels.instance }}/ready

      # The second half notices a pod that is gone, and stays silent if you run no backup.
      - alert: EpochfenceBackupAway
        expr: >-
          topk by (job) (1, up{job="epochfence-backup"}) == 0
          or on (job) (topk by (job) (1, last_over_time(epochfence_backup_age_seconds[1d]))
          unless on (job) epochfence_backup_age_seconds)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The backup does not answer, so it may add no recovery points.
          command: curl -sS http://{{ $labels.instance }}/ready

  - name: epochfence-agents
    rules:
      - alert: EpochfenceAgentNotReady
        expr: epochfence_agent_ready == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "A replica of {{ $labels.agent }} is not ready for fenced calls."
          description: If the command finds nothing, the cause is in the replica. See `reason` in its `fence.health()`.
          command: epochfence doctor

      # Without a replica, the other rules of this group are silent. The first half names each agent that was seen within
      # a day, so leave out those that scale to zero. The second half lasts as long as their targets are listed.
      - alert: EpochfenceAgentAway
        expr: >-
          (count by (job, agent) (last_over_time(epochfence_agent_ready[1d])) unless on (agent) epochfence_agent_ready)
          or on (job) max by (job) (up{job="epochfence-agents"}) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No replica of {{ or $labels.agent $labels.job }} answers, so its undos may not run."
          command: epochfence audit find --unresolved

      # An undo that hangs is escalated only after hours. Each replica reports the same value.
      - alert: EpochfenceUndoPending
        expr: max by (agent, tool) (epochfence_agent_oldest_pending_undo_age_seconds) > 900
        labels: {severity: page}
        annotations:
          summary: "An undo of {{ $labels.tool }} in {{ $labels.agent }} has been pending for over 15 minutes."
          command: epochfence audit find --outcome being-undone

      # The processor reports this, so it also fires for an agent that has no metrics or has never started.
      - alert: EpochfenceCallsOverdue
        expr: sum by (job, tool) (epochfence_overdue_calls) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} calls of {{ $labels.tool }} are overdue. Its agent is down, or its backend hangs."
          command: epochfence audit find --unresolved
