"""Chooses where a point ends, so that it has the cause of everything in it.

Partitions refer to each other through clients: a rollback reads a decision in one partition, and then opens an undo in
another. A restore must not have that undo without the decision. Kafka has no snapshot across partitions, so:

1. Take the ends of all inputs. A client had read every decision that led to one of these events.
2. Take the ends of `decisions`. They come later, so they include those decisions.
3. Check that no decision is about an event beyond step 1. Otherwise start again.

Step 3 fails only if an event is appended and decided between two requests. No clock is involved, and nothing waits for
an open transaction, since the ends are last stable offsets.
"""

from collections.abc import Mapping
from functools import cache, partial
from typing import NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.errors import ClusterError, LogError
from epochfence.log.interface import Bounds, LogRecord, iter_search_starts
from epochfence.log.topics import DECISIONS, INPUT_TOPICS
from epochfence.operations.backing_up.live_logs import LiveLog, Offsets
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.seal import Seal
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

_MAX_ATTEMPTS = 100


class LastTransaction(NamedTuple):
    next_offset: int
    checkpoint: Checkpoint
    rules_version: int


class PointEnds(NamedTuple):
    time_ms: int
    offsets: Offsets
    last_transactions: dict[int, LastTransaction]  # of the partitions that have one


def find_consistent_ends(log: LiveLog, starts: Offsets, table_seqs: Mapping[int, int]) -> PointEnds:
    """Return ends that also reach the tables at `table_seqs`. Raises ClusterError if the log never fits."""
    find_last = cache(partial(_find_last_transaction, log, OutputDecoder(log.lookup)))
    for _ in range(_MAX_ATTEMPTS):
        time_ms = wall_clock_ms()
        ends = log.fetch_end_offsets()
        last_transactions = {}
        for partition in log.partitions:
            start = starts[DECISIONS, partition]
            last = find_last(partition, Bounds(start, ends[DECISIONS, partition]))
            if not _is_covered(partition, last, ends, table_seqs.get(partition, 0)):
                break
            ends[DECISIONS, partition] = start if last is None else last.next_offset
            if last is not None:
                last_transactions[partition] = last
        else:
            return PointEnds(time_ms, ends, last_transactions)
    raise ClusterError(
        f"in {_MAX_ATTEMPTS} tries, the log always had a decision without its event, or a table ahead of its "
        "decisions. If no import is under way, run `epochfence audit verify`, and give the backup more CPU time"
    )


def _is_covered(partition: int, last: LastTransaction | None, ends: Offsets, table_seq: int) -> bool:
    if last is None:
        return table_seq == 0
    positions = zip(INPUT_TOPICS, last.checkpoint.inputs, strict=True)
    has_inputs = all(position.next_offset <= ends[topic, partition] for topic, position in positions)
    return has_inputs and table_seq <= last.checkpoint.seq


def _find_last_transaction(
    log: LogSource, decoder: OutputDecoder, partition: int, bounds: Bounds
) -> LastTransaction | None:
    """Widen the window until it has two sealed runs, since `Seal` trusts the first one that it sees."""
    sealing: list[LogRecord] = []
    for start in iter_search_starts(bounds):
        seal, sealing = Seal[LogRecord](), []
        for record in log.partition(partition).read(log.facts.decisions_topic, start, bounds.high_watermark):
            if add_to_seal(seal, record, decoder, partition):
                sealing = [*sealing[-1:], record]
        if len(sealing) > 1:
            break
    if not sealing:
        return None
    decision = decoder.decode_decision(sealing[-1].value)
    assert decision.checkpoint is not None
    return LastTransaction(sealing[-1].offset + 1, decision.checkpoint, decision.rules_version)


def add_to_seal(seal: Seal[LogRecord], record: LogRecord, decoder: OutputDecoder, partition: int) -> bool:
    """Return whether the record seals a run. Raises LogError if no point with this record could be restored."""
    try:
        is_sealing = bool(seal.add(record, *decoder.peek(record.value)))
    except DecodeError:
        raise build_damage_error(partition, f"offset {record.offset} is not a decision") from None
    if seal.lost_seq is not None:
        raise build_damage_error(partition, f"seq {seal.lost_seq} is missing")
    return is_sealing


def build_damage_error(partition: int, reason: str) -> LogError:
    return LogError(
        f"{DECISIONS}[{partition}]: {reason}, so no point was added. `epochfence audit verify` lists all faults"
    )
