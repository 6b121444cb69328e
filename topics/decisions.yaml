# README.md in this folder explains the fields.
name: decisions
doc: >-
  One decision for each input record. Clients act on them, and everything else can be computed again from them and the
  inputs.
key: the call_id in UTF-8
value: decision
partitions: 4
replication: {laptop: 1, cluster: 3}
min_insync_replicas: {laptop: 1, cluster: 2}
writers: [processor, repair]
readers: [processor, agent, planner, gateway, compensator, reader, auditor, operator, publisher]
describers: [admin, processor, operator]
config:
  cleanup.policy: delete
  # Kept for ever, because a start may fold it again and an audit reads every record by its offset.
  retention.ms: -1
  retention.bytes: -1
  # The broker's time never falls in a partition, so a lookup by time works. The record has the processor's time, as
  # decided_at_ms.
  message.timestamp.type: LogAppendTime
  # One decision may hold a call's arguments, the evidence and a payload, each up to max_body_bytes.
  # The rest is for long ids and names. docs/reference/kafka.md says when less is enough.
  max.message.bytes: 8388608
  # A leader without all records would lose acknowledged ones.
  unclean.leader.election.enable: false
