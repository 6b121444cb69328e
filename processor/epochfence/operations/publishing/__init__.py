"""`epochfence publish`: copy the log into topics that any Kafka consumer can read. See docs/guides/publish.md.

- `outcomes` gets a record whenever a call's outcome changes, say when a booking is undone. `outcome_publisher` has the
  loop, `store` its state file, and `records` the encoding. `store_updater` reads the log into the file, `choice` picks
  each call's record, and `outcome_progress` is what replicas tell each other.
- Several `shards` can share `outcomes`. Each learns of its calls' undos in `other_partitions` through
  `forwarded_undos`, and `rivals` makes a change of their number safe.
- `published-decisions` gets a record for each processor decision. The counterparts are `decision_publisher`,
  `decision_positions` and `decision_records`.

Both use `election`, `source_reader`, `published_topic` and `gapless_writer`.
"""
