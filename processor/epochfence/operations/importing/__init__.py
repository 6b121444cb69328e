"""`epochfence import`: restore an *export* (a directory with a copy of a log) into an empty *target* log.

    epochfence import backup --log file:restored.epochfence

`source.py` verifies the export, and adds a timeout for each call in flight so that its tool does not run again.
`to_cluster.py` then writes it to Kafka, or `to_file.py` to SQLite. Events keep their offsets, because fencing tokens
are derived from them. A backup arrives as an export without a current table, which `tables.py` builds.
"""
