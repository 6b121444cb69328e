# README.md in the folder above explains the fields.
name: published-decisions
doc: >-
  The decisions that count, for any Kafka tool. `epochfence publish --decisions` writes it. It needs at least the
  partitions of `decisions`.
key: the call_id in UTF-8
value: published/decision
partitions: 4
replication: {laptop: 1, cluster: 3}
min_insync_replicas: {laptop: 1, cluster: 2}
writers: [publisher]
# The publisher reads the last record of each partition, and continues after it.
readers: [decision-consumer, publisher]
describers: [publisher]
config:
  # Compaction would keep only the newest decision of a call.
  cleanup.policy: delete
  # Seven days. `decisions` is the source of truth, and no archive erases this copy.
  retention.ms: 604800000
  retention.bytes: -1
  # A larger record is truncated.
  max.message.bytes: 1048576
  # A leader without all records would lose acknowledged ones.
  unclean.leader.election.enable: false
