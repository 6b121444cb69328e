"""A model of the seal that is small enough to try every order (protocol.md, *The seal*).

A slot decides two partitions, one transaction after another. The cluster uses the first version of Kafka's transaction
protocol, in which a late EndTxn ends the producer's open transaction. The cluster and the slot are models. The readers
use the production code of the seal. seal_orders.py runs the model.

Inputs are numbers from 1 on. Inputs with the same `input % CALLS` belong to one call, and its record is a hash of their
decisions. Two decisions about one input always differ, as they may after another merge order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import Any, NamedTuple

from epochfence.protocol import decisions as stored
from epochfence.protocol.seal import Head, Seal

CALLS = 4
PARTITIONS = "01"
OFFSETS = "offsets"
"""The group's offsets are one more partition in a transaction."""


class ProducerFencedError(Exception):
    """Another producer has the transactional id, or the coordinator refuses for good. The process leaves."""


class AbortableError(Exception):
    """The cluster does not take a write. The transaction is to be aborted."""


class RefusedError(Exception):
    """The slot refuses to start on this log."""


class WrongError(Exception):
    """A property does not hold."""


class ModelCheckpoint(NamedTuple):
    """`next_input`: the first one not decided. `chain` stands for the hash over the decisions."""

    seq: int
    next_input: int
    chain: int
    continues: int


START = ModelCheckpoint(0, 1, 1, 0)


class ModelDecision(NamedTuple):
    """`attempt` tells two decisions of one input apart."""

    seq: int
    input: int
    attempt: int
    checkpoint: ModelCheckpoint | None = None


def fold(calls: dict[int, int], decision: ModelDecision) -> None:
    """The records after one more decision."""
    call = decision.input % CALLS
    calls[call] = hash((calls.get(call, 0), decision.input, decision.attempt))


Reader = Callable[[ModelDecision], list[ModelDecision]]
"""Takes the next decision of a partition, and returns the run that it seals."""


def production_reader(head: ModelCheckpoint | None) -> Reader:
    """A reader that begins after this checkpoint, or at an unknown one."""
    seal: Seal[ModelDecision] = Seal(None if head is None else Head(head.seq, _as_stored(head).chain.decisions))
    return lambda one: seal.take(one, one.seq, None if one.checkpoint is None else _as_stored(one.checkpoint))


@lru_cache(maxsize=256)
def _as_stored(checkpoint: ModelCheckpoint) -> stored.Checkpoint:
    """The seal reads only the chain and `continues`."""
    chain = stored.Chain(decisions=b"%d" % checkpoint.chain, inputs=b"")
    return stored.Checkpoint(checkpoint.seq, (), "", 0, 0, 0, 0, chain, b"%d" % checkpoint.continues)


class Rules(NamedTuple):
    """The rules of *The seal*. Each can be left out."""

    seal: bool = True
    """A decision counts only if a checkpoint seals it."""
    reader: Callable[[ModelCheckpoint | None], Reader] = production_reader
    """Makes a reader, which applies the rules about void decisions."""
    take_over: bool = True
    """The slot takes a new producer after an abort."""
    read_again: bool = True
    """The partitions are read from the log after an abort."""
    offsets_name_a_checkpoint: bool = True
    """Without it: offsets beyond the last sealed decision are taken for a loss."""
    refuse_a_loss: bool = True
    """Without it: offsets are not looked at."""
    take_checkpoint_away: bool = True
    """A write to the table begins without a checkpoint."""
    compare_checkpoint: bool = True
    """A table counts only at a checkpoint that a sealed decision carries."""
    position_at_checkpoint: bool = True
    """A reader keeps no position between two checkpoints."""
    look_on: bool = True
    """A look-up reads on to the checkpoint, and the last copy counts."""
    offsets_first_and_last: bool = True
    """The offsets go into a transaction before its first record and again after its last one."""


ALL = Rules()


def sealed(rules: Rules, log: Sequence[ModelDecision], head: ModelCheckpoint | None = None) -> list[ModelDecision]:
    """The decisions that a reader acts on. `head` is the checkpoint before them, if the reader knows it."""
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
    """Partitions, each a list of [producer, value, open | commit | abort], and the transaction coordinator."""

    def __init__(self, *, verifies: bool = True) -> None:
        self.verifies = verifies
        """Whether the broker has `transaction.partition.verification.enable` set."""
        names = [topic + number for topic in ("decisions", "table") for number in PARTITIONS]
        self.logs: dict[str, list[list[Any]]] = {name: [] for name in (*names, OFFSETS)}
        self.producers: dict[str, Producer] = {}
        self.generation = 0
        """The group's generation. It grows when partitions go to another slot."""
        self.markers = 0
        """The number of written markers. Only a marker makes records visible."""

    def take_over(self, name: str) -> int:
        """InitProducerId: end what is open, and fence the producer before."""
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
        """AddPartitionsToTxn. It is repeated while markers of the last transaction are missing."""
        producer = self._of(name, epoch)
        self._finish(producer)
        producer.state = "ongoing"
        producer.partitions += [one for one in partitions if one not in producer.partitions]

    def write(self, name: str, epoch: int, partition: str, value: Any) -> None:
        """Produce. A partition without an open transaction first asks the coordinator."""
        producer = self._of(name, epoch)
        log = self.logs[partition]
        if self.verifies and not any(entry[0] is producer and entry[2] == "open" for entry in log):
            self._finish(producer)
            if producer.state != "ongoing" or partition not in producer.partitions:
                raise AbortableError
        log.append([producer, value, "open"])

    def end(self, name: str, epoch: int, how: str, *, at_once: bool = True) -> None:
        """EndTxn. Repeated, it is answered as the first time. `at_once` False: the markers come one by one."""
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
        """Write one marker that is missing."""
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
        """Read committed: up to the first open transaction."""
        found = []
        for _, value, state in self.logs[partition]:
            if state == "open":
                break
            if state == "commit":
                found.append(value)
        return found

    def wait_for(self, partition: str) -> list[Any]:
        """The visible records after all open transactions have timed out. A timeout fences the producer."""
        for name, producer in self.producers.items():
            if any(entry[0] is producer and entry[2] == "open" for entry in self.logs[partition]):
                self.take_over(name)
        if any(state == "open" for _, _, state in self.logs[partition]):
            raise RefusedError("a transaction that nobody ends is open for ever")
        return self.visible(partition)


def rows_of(table: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """A compacted topic: the newest value of each key."""
    return {key: value for key, value in dict(table).items() if value is not None}


# ---- a worker slot -----------------------------------------------------------------------------------------------


class CommittedState(NamedTuple):
    """The state of a partition after its last commit. `lacks`: calls whose records the table does not have."""

    last: ModelCheckpoint
    calls: dict[int, int]
    lacks: frozenset[int]


class Slot:
    """One process. `states` is what it has in memory."""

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
            if rows_of(table) != wanted:  # complete it, in a transaction of its own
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
        """The records from the table and the newer decisions. If the table does not count, from all decisions."""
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
        """The records of a transaction, by partition. `counts` has the number of inputs for each partition."""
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
        """The requests of that transaction. `order` of the partitions: up, down or together; `offsets` first, last or
        both."""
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
        """Send one request."""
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
        """Abort. The memory has the state of the last commit. The log may have more."""
        self.cluster.end(self.name, self.epoch, "abort")
        if self.rules.take_over:
            self.epoch = self.cluster.take_over(self.name)
        if self.rules.read_again:
            self.restore()


# ---- readers, and what must hold ---------------------------------------------------------------------------------


class Readers:
    """Look at the log whenever something becomes visible. Raise WrongError."""

    def __init__(self, cluster: ModelCluster, rules: Rules) -> None:
        self.cluster = cluster
        self.rules = rules
        self.markers = -1
        self.acted_on: dict[str, list[ModelDecision]] = {number: [] for number in PARTITIONS}
        self.positions: dict[str, set[tuple[int, int]]] = {number: set() for number in PARTITIONS}
        """(records read, decisions acted on) when a reader stopped."""

    def look(self) -> None:
        """Let every reader read the visible decisions."""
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
        """A search by halves may come upon any copy of a decision."""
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
        """If no transaction is open, the slot's memory must agree with the readers."""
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
