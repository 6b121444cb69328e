"""A seeded simulation of two replicas of `epochfence publish`, each of which runs the real code.

`calls` makes the log and knows what became of each call. `cluster` is Kafka and the scheduler, `scenario` draws the
faults, and `oracle` judges the published topic. `sharded_scenario` has two replicas for each of several shards. Run it
with `python -m tests.support.publishers [--shards]`.
"""
