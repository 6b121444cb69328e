"""`epochfence import`: restore an *export* (a directory with a copy of a log) into an empty *target* log.

    epochfence import backup --log file:restored.epochfence

`source.py` verifies the export (`checks.py`). `partitions.py` builds its table, and decides what it has left open.
`open_calls.py` chooses the calls to escalate. `to_cluster.py` then writes the `partition_records.py` to Kafka, or
`to_file.py` to SQLite. `workers.py` spreads the checks and the writing over the cores. Events keep their offsets,
because fencing tokens are derived from them. A backup arrives as an export without a current table.
"""
