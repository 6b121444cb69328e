# Alert rules for Prometheus. Name this file under `rule_files`. Scrape the processors as the job `epochfence`, and the
# publisher as `epochfence-publisher`.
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
          summary: Undos keep failing.
          command: epochfence audit report --since 1h

      - alert: EpochfenceUndoRanTwice
        expr: sum by (job) (increase(epochfence_double_compensations_total[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: A compensator has answered twice for one key, so it is not idempotent.
          command: epochfence audit report --since 1h --calls

      - alert: EpochfencePartitionStopped
        expr: epochfence_halted_partitions > 0 or epochfence_blocked_partitions > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A partition is not decided any more, so its calls wait.
          command: epochfence doctor

      - alert: EpochfenceLoopStopped
        expr: epochfence_loop_age_seconds > 60
        labels: {severity: page}
        annotations:
          summary: A processor makes no progress.
          command: epochfence doctor

      - alert: EpochfenceTransactionsAbort
        expr: increase(epochfence_aborted_transactions_total[5m]) > 10
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A processor keeps repeating its transactions.
          command: epochfence doctor

      # About a second of one worker's throughput. Lower it if you have little traffic.
      - alert: EpochfenceConsumerLag
        expr: sum by (job) (epochfence_input_lag_records) > 50000
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Events wait for their decisions, so every call is delayed.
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
        expr: epochfence_publisher_lag_seconds > 60
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The topic outcomes is stale. See the publisher's /ready and its log.
          command: epochfence doctor

      # The second half notices a pod that is gone, and stays silent if you run no publisher.
      - alert: EpochfencePublisherAway
        expr: >-
          max by (job) (up{job="epochfence-publisher"}) == 0
          or (count by (job) (last_over_time(epochfence_publisher_lag_seconds[1d]))
          unless count by (job) (epochfence_publisher_lag_seconds))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The publisher does not answer, so the topic outcomes may be stale.

  - name: epochfence-agents
    rules:
      - alert: EpochfenceAgentNotReady
        expr: epochfence_agent_ready == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "A replica of {{ $labels.agent }} is not ready for fenced calls."
          command: epochfence doctor

      # An undo that hangs is escalated only after hours. Each replica reports the same value.
      - alert: EpochfenceUndoPending
        expr: max by (agent, tool) (epochfence_agent_oldest_pending_undo_age_seconds) > 900
        labels: {severity: page}
        annotations:
          summary: "An undo of {{ $labels.tool }} in {{ $labels.agent }} has been pending for over 15 minutes."
          command: epochfence table --standing
