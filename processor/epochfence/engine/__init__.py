"""The processor: the service that reads events from the log and writes one decision for each.

For example, it dispatches a ToolCall, starts a new epoch when the call's Timeout arrives, and does not accept the late
Result. Each partition has one `PartitionTask` (task.py), which is the best place to start reading.
- The modules here merge, decide, checkpoint and recover one partition. They use no Kafka client, so they also run on a
  file log or in memory.
- `kafka/` fetches records and commits transactions with librdkafka.
- `process/` is the processor on Kafka: the worker loop, startup checks, metrics and the supervisor.
- `file/` is the processor for a log in a SQLite file.
"""
