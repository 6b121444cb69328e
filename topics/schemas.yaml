# README.md in this folder explains the fields.
name: schemas
doc: >-
  Every Avro schema that was ever used, under its fingerprint, so that an old reader can read a new writer.
key: 16 lower-case hex digits, the CRC-64-AVRO fingerprint in the byte order of the single-object header (little-endian)
value: avro_schema
partitions: 1
replication: {laptop: 1, cluster: 3}
min_insync_replicas: {laptop: 1, cluster: 2}
writers: [admin, processor, archiver]
readers: [admin, processor, agent, planner, gateway, compensator, reader, auditor, operator, publisher]
describers: [admin, processor, operator]
config:
  cleanup.policy: compact
  # The broker's time, as in the other topics.
  message.timestamp.type: LogAppendTime
  # The largest schema here has 15 KB.
  max.message.bytes: 1048576
  # A leader without all records would lose acknowledged ones.
  unclean.leader.election.enable: false
