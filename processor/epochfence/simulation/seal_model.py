"""A small model of Kafka transactions for model-checking the seal protocol (docs/protocol.md, *The seal*).

In version 1 of Kafka's transaction protocol, a delayed EndTxn ends whichever transaction its producer has open, which
can expose half of one. So a decision is valid only once a following checkpoint *seals* it, and is otherwise *void*.

`ModelCluster` models the brokers. `ModelSlot` models a processor that owns two partitions, each with a decision log and
a compacted state table. `ReaderChecks` verifies what consumers see, using the production `Seal`. seal_orders.py injects
the faults.

Inputs are integers from 1, and belong to the call `input % CALL_COUNT`. A call's state is a hash of its decisions.
Deciding an input again always gives a different decision, as it may in production when topics merge in another order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import Any, NamedTuple

from epochfence.protocol import decisions as stored
from epochfence.protocol.seal import Seal, SealHead

CALLS = 4
PARTITIONS = "01"
OFFSETS = "offsets"
"""The consumer group's offsets, modelled as one more partition in the transaction."""


class ProducerFencedError(Exception):
    """A fatal producer error, such as a newer producer with the same transactional id. The process must exit."""


class AbortableError(Exception):
    """The cluster rejected a write, and the transaction must be aborted."""


class RefusedError(Exception):
    """The slot cannot recover from this log."""


class WrongError(Exception):
    """A safety property is violated."""


class ModelCheckpoint(NamedTuple):
    """`chain` is the hash of all decisions so far, and `continues` the previous checkpoint's `chain`."""

    seq: int
    next_input: int
    chain: int
    continues: int


START = ModelCheckpoint(0, 1, 1, 0)


class ModelDecision(NamedTuple):
    """`attempt` distinguishes repeated decisions about the same input."""

    seq: int
    input: int
    attempt: int
    checkpoint: ModelCheckpoint | None = None


def fold(calls: dict[int, int], decision: ModelDecision) -> None:
    call = decision.input % CALLS
    calls[call] = hash((calls.get(call, 0), decision.input, decision.attempt))


Reader = Callable[[ModelDecision], list[ModelDecision]]
"""Consumes a partition's next decision and returns the decisions that it seals."""


def production_reader(head: ModelCheckpoint | None) -> Reader:
    """Create a reader that starts after the checkpoint `head` (None if unknown)."""
    seal: Seal[ModelDecision] = Seal(None if head is None else SealHead(head.seq, _as_stored(head).chain.decisions))
    return lambda one: seal.add(one, one.seq, None if one.checkpoint is None else _as_stored(one.checkpoint))


@lru_cache(maxsize=256)
def _as_stored(checkpoint: ModelCheckpoint) -> stored.Checkpoint:
    """The seal reads only the chain and `continues`."""
    chain = stored.Chain(decisions=b"%d" % checkpoint.chain, inputs=b"")
    return stored.Checkpoint(checkpoint.seq, (), "", 0, 0, 0, 0, chain, b"%d" % checkpoint.continues)


class Rules(NamedTuple):
    """The protocol's safeguards. Tests disable them one at a time to show that each is necessary."""

    seal: bool = True
    """Readers deliver only sealed decisions."""
    reader: Callable[[ModelCheckpoint | None], Reader] = production_reader
    take_over: bool = True
    read_again: bool = True
    offsets_name_a_checkpoint: bool = True
    """Detect loss by the checkpoint seq stored with the group's offsets, rather than by the offsets themselves."""
    refuse_a_loss: bool = True
    take_checkpoint_away: bool = True
    """Delete the table's checkpoint before writing rows, so that a partial write leaves none."""
    compare_checkpoint: bool = True
    """Trust the table only if its checkpoint matches that of a sealed decision."""
    position_at_checkpoint: bool = True
    """Readers save their position only at checkpoints."""
    look_on: bool = True
    """A lookup by seq continues to the next checkpoint and uses the last copy of that seq."""
    offsets_first_and_last: bool = True
    """Send the group's offsets both before the transaction's first record and after its last."""


ALL = Rules()


def sealed(rules: Rules, log: Sequence[ModelDecision], head: ModelCheckpoint | None = None) -> list[ModelDecision]:
    """Return the decisions that a reader delivers. `head` is the preceding checkpoint, if known."""
    if not rules.seal:
        return list(log)
    take = rules.reader(head)
    return [one for decision in log for one in take(decision)]


# ---- the cluster -------------------------------------------------------------------------------------------------


class Producer:
    """The coordinator's state for one transactional id."""

    def __init__(self) -> None:
        self.epoch = 0
        self.state = "empty"
        """empty, ongoing, commit or abort. In the last two states, markers may still be missing."""
        self.partitions: list[str] = []
        self.unmarked: list[str] = []


class ModelCluster:
    """The transaction coordinator and the logs. A log entry is `[producer, value, "open" | "commit" | "abort"]`."""

    def __init__(self, *, verifies: bool = True) -> None:
        self.verifies = verifies
        """Whether the broker has `transaction.partition.verification.enable` set."""
        names = [topic + number for topic in ("decisions", "table") for number in PARTITIONS]
        self.logs: dict[str, list[list[Any]]] = {name: [] for name in (*names, OFFSETS)}
        self.producers: dict[str, Producer] = {}
        self.generation = 0
        """The consumer group generation, incremented by each rebalance."""
        self.markers = 0
        """Visibility changes only when a transaction marker is written."""

    def take_over(self, name: str) -> int:
        """InitProducerId: abort any open transaction, fence the previous producer and return the new epoch."""
        producer = self.producers.setdefault(name, Producer())
        self._finish(producer)
        if producer.state == "ongoing":
            self._decide(producer, "abort")
            self._finish(producer)
        producer.epoch = producer.epoch + 1
        producer.state = "empty"
        return producer.epoch

    def _of(self, name: str, epoch: int) -> Producer:
        if self.producers[name].epoch != epoch:
            raise ProducerFencedError
        return self.producers[name]

    def add(self, name: str, epoch: int, partitions: list[str]) -> None:
        """AddPartitionsToTxn. Clients retry it until the previous transaction's markers are written."""
        producer = self._of(name, epoch)
        self._finish(producer)
        producer.state = "ongoing"
        producer.partitions += [one for one in partitions if one not in producer.partitions]

    def write(self, name: str, epoch: int, partition: str, value: Any) -> None:
        """Produce. With verification, a transaction's first write to a partition is checked by the coordinator."""
        producer = self._of(name, epoch)
        log = self.logs[partition]
        if self.verifies and not any(entry[0] is producer and entry[2] == "open" for entry in log):
            self._finish(producer)
            if producer.state != "ongoing" or partition not in producer.partitions:
                raise AbortableError
        log.append([producer, value, "open"])

    def end(self, name: str, epoch: int, how: str, *, at_once: bool = True) -> None:
        """EndTxn, which is idempotent. Without `flush_markers`, the caller drives `write_next_marker`."""
        producer = self._of(name, epoch)
        if producer.state == "ongoing":
            self._decide(producer, how)
        elif producer.state != how:
            raise ProducerFencedError
        if at_once:
            self._finish(producer)

    def _decide(self, producer: Producer, how: str) -> None:
        producer.state, producer.unmarked, producer.partitions = how, producer.partitions, []

    def mark(self, name: str) -> None:
        producer = self.producers[name]
        if producer.unmarked:
            self.markers += 1
            for entry in self.logs[producer.unmarked.pop(0)]:
                if entry[0] is producer and entry[2] == "open":
                    entry[2] = producer.state

    def _finish(self, producer: Producer) -> None:
        name = next(name for name, one in self.producers.items() if one is producer)
        while producer.unmarked:
            self.mark(name)

    def visible(self, partition: str) -> list[Any]:
        found = []
        for _, value, state in self.logs[partition]:
            if state == "open":
                break
            if state == "commit":
                found.append(value)
        return found

    def wait_for(self, partition: str) -> list[Any]:
        """Time out the partition's open transactions, fencing their producers, and then read it."""
        for name, producer in self.producers.items():
            if any(entry[0] is producer and entry[2] == "open" for entry in self.logs[partition]):
                self.take_over(name)
        if any(state == "open" for _, _, state in self.logs[partition]):
            raise RefusedError("a transaction that nobody ends is open for ever")
        return self.visible(partition)


def rows_of(table: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return the latest value of each key, without tombstones."""
    return {key: value for key, value in dict(table).items() if value is not None}


# ---- a worker slot -----------------------------------------------------------------------------------------------


class CommittedState(NamedTuple):
    """A partition's state at its last commit. `dirty_calls` have changes not yet written to the table."""

    last: ModelCheckpoint
    calls: dict[int, int]
    lacks: frozenset[int]


class Slot:
    """One processor process, whose `name` is its transactional id. `states` is its in-memory state."""

    attempts = 0

    def __init__(self, cluster: ModelCluster, rules: Rules, name: str = "a") -> None:
        self.cluster = cluster
        self.rules = rules
        self.name = name
        self.states: dict[str, CommittedState] = {}
        self.generation = cluster.generation
        self.epoch = cluster.take_over(name)
        self.restore()

    def restore(self) -> None:
        """Restore each partition separately, because a transaction may be sealed in only one of them."""
        offsets = self.cluster.wait_for(OFFSETS)
        for number in PARTITIONS:
            log = sealed(self.rules, self.cluster.wait_for("decisions" + number), START)
            last = log[-1].checkpoint if log else START
            if last is None:
                raise RefusedError("the last decision has no checkpoint")
            if offsets:
                self._refuse_a_loss(last, *offsets[-1][number])
            table = self.cluster.wait_for("table" + number)
            calls = self._calls(log, rows_of(table))
            wanted: dict[Any, Any] = dict(calls)
            wanted["checkpoint"] = last
            # Repair the table, modelled as a separate atomic transaction.
            if rows_of(table) != wanted:
                rows = dict.fromkeys(rows_of(table)) | wanted
                self.cluster.logs["table" + number] += [[None, row, "commit"] for row in rows.items()]
            self.states[number] = CommittedState(last, calls, frozenset())

    def _refuse_a_loss(self, last: ModelCheckpoint, next_input: int, named_seq: int) -> None:
        if not self.rules.refuse_a_loss:
            return
        is_lost = named_seq > last.seq if self.rules.offsets_name_a_checkpoint else next_input > last.next_input
        if is_lost:
            raise RefusedError("decisions were lost")

    def _calls(self, log: list[ModelDecision], rows: dict[Any, Any]) -> dict[int, int]:
        """Apply newer decisions on top of the table, or replay the entire log if the table is not trusted."""
        stands: ModelCheckpoint | None = rows.pop("checkpoint", None)
        believed = stands is not None
        if self.rules.compare_checkpoint:
            believed = stands is not None and stands in (START, *(decision.checkpoint for decision in log))
        calls = rows if believed else {}
        for decision in log:
            if stands is None or not believed or decision.seq > stands.seq:
                fold(calls, decision)
        return calls

    def transaction(self, counts: Sequence[int], tables: str) -> dict[str, list[Any]]:
        """Decide `input_counts[i]` inputs in partition i, and return the records to write, keyed by log name."""
        Slot.attempts += 1
        writes: dict[str, list[Any]] = {}
        self.next: dict[str, CommittedState] = {}
        for number, count in zip(PARTITIONS, counts, strict=True):
            last, calls, lacks = self.states[number]
            calls = dict(calls)
            chain = last.chain
            changed = set(lacks)
            decisions = []
            for step in range(count):
                decision = ModelDecision(last.seq + step + 1, last.next_input + step, Slot.attempts)
                fold(calls, decision)
                chain = hash((chain, decision))
                changed.add(decision.input % CALLS)
                decisions.append(decision)
            if decisions:
                reached = ModelCheckpoint(last.seq + count, last.next_input + count, chain, last.chain)
                decisions[-1] = decisions[-1]._replace(checkpoint=reached)
                writes["decisions" + number] = decisions
                last = reached
            if number in tables and changed:
                first = [("checkpoint", None)] if self.rules.take_checkpoint_away else []
                rows = [(call, calls[call]) for call in sorted(changed)]
                writes["table" + number] = [*first, *rows, ("checkpoint", last)]
                changed = set()
            self.next[number] = CommittedState(last, calls, frozenset(changed))
        return writes

    def steps(self, writes: dict[str, list[Any]], order: str, offsets: str) -> list[tuple[str, Any]]:
        """Return the transaction's requests as `(request_type, payload)` pairs.

        `write_order` is "up" or "down" (partition by partition) or "together" (interleaved). `offsets_position` is
        "first", "last" or "both".
        """
        place = {number: (self.next[number].last.next_input, self.states[number].last.seq) for number in PARTITIONS}
        commit_offsets = [("add", [OFFSETS]), ("write", (OFFSETS, place))]
        records: list[tuple[str, Any]] = []
        if order == "together":
            rows = zip_longest(*([(partition, value) for value in values] for partition, values in writes.items()))
            records = [("add", list(writes)), *(("write", row) for some in rows for row in some if row is not None)]
        else:
            for partition in sorted(writes, key=lambda name: name[::-1], reverse=order == "down"):
                records += [("add", [partition]), *(("write", (partition, value)) for value in writes[partition])]
        first = commit_offsets if offsets in ("first", "both") else []
        last = commit_offsets if offsets in ("last", "both") else []
        return [*first, *records, *last, ("end", "commit")]

    def do(self, step: str, what: Any) -> None:
        if step == "add":
            self.cluster.add(self.name, self.epoch, what)
        elif step == "end":
            self.cluster.end(self.name, self.epoch, what)
            self.states = self.next
        elif what[0] == OFFSETS and self.generation != self.cluster.generation:
            raise AbortableError  # the group has given the partitions to another slot
        else:
            self.cluster.write(self.name, self.epoch, *what)

    def abort(self) -> None:
        """Abort the transaction. A delayed commit may have left the log ahead of the in-memory state."""
        self.cluster.end(self.name, self.epoch, "abort")
        if self.rules.take_over:
            self.epoch = self.cluster.take_over(self.name)
        if self.rules.read_again:
            self.restore()


# ---- safety properties -----------------------------------------------------------------------------------------------


class Readers:
    """Checks the log from a consumer's point of view, and raises WrongError on a violation."""

    def __init__(self, cluster: ModelCluster, rules: Rules) -> None:
        self.cluster = cluster
        self.rules = rules
        self.markers = -1
        self.acted_on: dict[str, list[ModelDecision]] = {number: [] for number in PARTITIONS}
        self.positions: dict[str, set[tuple[int, int]]] = {number: set() for number in PARTITIONS}
        """(records read, decisions delivered) at each point where a reader could have stopped."""

    def look(self) -> None:
        """Run all checks if new records may have become visible."""
        if self.markers == self.cluster.markers:
            return
        self.markers = self.cluster.markers
        for number, before in self.acted_on.items():
            log = self.cluster.visible("decisions" + number)
            counts = sealed(self.rules, log, START)
            self.acted_on[number] = counts
            if counts[: len(before)] != before:
                raise WrongError("a decision that was acted on counts no more")
            if [decision.input for decision in counts] != list(range(1, len(counts) + 1)):
                raise WrongError("an input is decided twice or never")
            self._read_on(log, counts, self.positions[number])
            self._look_up(log, counts)

    def _read_on(self, log: list[ModelDecision], counts: list[ModelDecision], positions: set[tuple[int, int]]) -> None:
        for read, acted_on in positions:
            if sealed(self.rules, log[read:]) != counts[acted_on:]:
                raise WrongError("a reader that goes on from its position misses or repeats something")
        take = self.rules.reader(START)
        acted_on = 0
        for read, decision in enumerate(log, 1):
            run = take(decision)
            acted_on += len(run)
            if run or not self.rules.position_at_checkpoint:
                positions.add((read, acted_on))

    def _look_up(self, log: list[ModelDecision], counts: list[ModelDecision]) -> None:
        """Check a lookup from every position, since a binary search may land on any copy of a seq."""
        for begin, found in enumerate(log):
            wanted = None
            if found.seq <= len(counts):
                wanted = counts[found.seq - 1]
            if self._from(log[begin:], found.seq) != wanted:
                raise WrongError("a look-up finds a decision that does not count")

    def _from(self, log: list[ModelDecision], seq: int) -> ModelDecision | None:
        newest = log[0]
        for decision in log if self.rules.look_on else ():
            if decision.seq == seq:
                newest = decision
            if decision.checkpoint is not None and decision.seq >= seq:
                return newest
        if self.rules.look_on:
            return None
        return newest

    def compare(self, slot: Slot) -> None:
        """Check that the slot's in-memory state matches the sealed log, unless a transaction is open."""
        self.look()
        if any(state == "open" for log in self.cluster.logs.values() for _, _, state in log):
            return
        for number, counts in self.acted_on.items():
            calls: dict[int, int] = {}
            for decision in counts:
                fold(calls, decision)
            last = counts[-1].checkpoint if counts else START
            if (last, calls) != slot.states[number][:2]:
                raise WrongError("a slot goes on from something else than the sealed log")
