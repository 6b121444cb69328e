# README.md in the folder above explains the fields.
name: forwarded-undos
doc: >-
  The decisions about undos that the shards of `epochfence publish --shard` send each other. Nobody else reads it.
key: the id of `decisions`, a space, and the receiving shard
value: internal
partitions: 4
replication: {laptop: 1, cluster: 3}
min_insync_replicas: {laptop: 1, cluster: 2}
writers: [publisher]
readers: [publisher]
describers: [publisher]
config:
  # Compaction would keep only the newest record for each shard.
  cleanup.policy: delete
  # An hour. A shard that misses a record reads the log instead, and no archive erases the arguments in this copy.
  retention.ms: 3600000
  retention.bytes: -1
  # A shard reads a larger decision in the log.
  max.message.bytes: 1048576
