"""Finds out whether `epoch-table` on Kafka has lost rows, and what an operator can safely do about it."""

import time
from collections.abc import Iterator

from epochfence.audit.archive import LogSource
from epochfence.engine.startup_recovery import Recovery
from epochfence.log.table_checksum import RowCounter
from epochfence.protocol.admission import Parameters
from epochfence.wire.codec import OutputDecoder, build_event_decoders

_FIRST_WRITE_S = 3.0
"""Longer than a processor puts off writing the table of a new partition."""
_POLL_S = 0.2
_REBUILD = "Run `epochfence repair`, a dry run. If it plans a rebuild, stop every processor and add --apply"
_KEEP_RUNNING = (
    "It cannot be rebuilt, because old events or decisions are gone. Do not stop the processor, add workers or delete "
    "a store: a worker may have the only complete copy. If it saw the loss, it writes that copy back, so check again "
    'in a minute. Otherwise see "A damaged topic" in the recovery guide'
)


def describe_lost_rows(log: LogSource, partition: int, counter: RowCounter) -> str | None:
    """Return the loss and its remedy, or None. `counter` has read the partition's table. Raises LogError."""
    history, topic = log.partition(partition), log.facts.table_topic
    loss = counter.confirm_loss(history, topic)
    if loss is None and counter.has_checkpoint:
        return None
    decoders = build_event_decoders(log.lookup)
    recovery = Recovery(partition, history, log.facts, Parameters(), decoders, OutputDecoder(log.lookup), ())
    bounds = history.bounds(log.facts.decisions_topic)
    target = recovery.find_last_checkpoint(bounds)
    if target is None:
        return None if loss is None else f"it is incomplete: {loss}. {_KEEP_RUNNING}"
    deadline_s = time.monotonic() + _FIRST_WRITE_S
    while not counter.has_checkpoint and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
        loss = counter.confirm_loss(history, topic)
    if not counter.has_checkpoint:
        loss = f"it has no checkpoint, although the decisions have reached seq {target.seq}"
    if loss is None:
        return None
    return f"it is incomplete: {loss}. {_REBUILD if recovery.can_rebuild(target, bounds) else _KEEP_RUNNING}"


def iter_table_warnings(log: LogSource) -> Iterator[str]:
    """Read the whole table, and yield a line for each partition that has lost rows."""
    topic = log.facts.table_topic
    for partition in log.partitions:
        counter = RowCounter(OutputDecoder(log.lookup))
        counter.read_on(log.partition(partition), topic)
        if message := describe_lost_rows(log, partition, counter):
            yield f"{topic}[{partition}]: {message}"
