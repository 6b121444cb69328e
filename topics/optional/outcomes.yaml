# README.md in the folder above explains the fields.
name: outcomes
doc: >-
  The present outcome of each call, for other teams. `epochfence publish` writes it.
key: the call_id in UTF-8
value: published/outcome
partitions: 4
replication: {laptop: 1, cluster: 3}
min_insync_replicas: {laptop: 1, cluster: 2}
writers: [publisher]
# A publisher whose state file began after an archive reads which effects it must not overwrite.
readers: [consumer, publisher]
describers: []
config:
  # The newest record of a call replaces the earlier ones.
  cleanup.policy: compact
  # A larger record is written without the tool's answer.
  max.message.bytes: 1048576
  # A leader without all records would lose acknowledged ones.
  unclean.leader.election.enable: false
