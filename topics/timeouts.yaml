# README.md in this folder explains the fields.
name: timeouts
doc: >-
  Timeout events: requests to end an epoch, from planners, operators and the processor's watchdog.
key: the call_id in UTF-8
value: timeout
partitions: 4
replication: {laptop: 1, cluster: 3}
min_insync_replicas: {laptop: 1, cluster: 2}
writers: [agent, planner, processor, operator, archiver]
readers: [processor, agent, auditor, operator]
describers: [admin, processor, operator]
config:
  cleanup.policy: delete
  # Kept for ever, because a start may fold it again and an audit reads every record by its offset.
  retention.ms: -1
  retention.bytes: -1
  # The merge of the four inputs needs the broker's time, not the sender's.
  message.timestamp.type: LogAppendTime
  # max_body_bytes is at most 1,000,000. The rest is for the other fields.
  max.message.bytes: 1048576
  # A leader without all records would lose acknowledged ones.
  unclean.leader.election.enable: false
