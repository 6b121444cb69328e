"""Send the events of scripted calls to the real fold, and note the outcomes that the scripts intend.

The notes are the oracle's truth, so nothing here uses the code with which the publisher derives an outcome.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial

from epochfence.log.archive_marks import build_noop_timeout
from epochfence.log.topics import DECISIONS
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.protocol.vocabulary import Outcome
from epochfence.wire.call_names import to_undo_id
from epochfence.wire.codec import NoLookup, OutputDecoder
from epochfence.wire.event_ids import KEPT_EXECUTION_ID
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.independent.murmur2 import partition_of
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import PREFIX

LOG_RETENTION_MS = 15_000
UNRESOLVED = ("being undone", "needs a person")

_GIVE_UP = (partial(timeout, 1), "being undone")
_UNDO_FAILS = (partial(compensation, 2, Outcome.FAILED), "being undone")
SCRIPTS = {
    "succeeds": [(partial(result, 1), "done")],
    "fails": [(partial(result, 1, Outcome.FAILURE), "failed")],
    "is undone": [_GIVE_UP, (partial(compensation, 2), "undone")],
    "is undone at last": [_GIVE_UP, _UNDO_FAILS, (partial(compensation, 3), "undone")],
    "is kept": [_GIVE_UP, (partial(compensation, 2, execution_id=KEPT_EXECUTION_ID), "kept")],
    "is escalated": [_GIVE_UP, _UNDO_FAILS, (partial(compensation, 3, Outcome.FAILED), "needs a person")],
}
_UNDO_SCRIPTS = ("is undone", "is undone", "is undone at last", "is kept")
_DECODER = OutputDecoder(NoLookup())


@dataclass
class Call:
    """One use of an id. `outcomes` has every outcome so far, including those of its rollback."""

    call_id: str
    incarnation: int
    opened_at_ms: int
    changed_at_ms: int
    outcomes: list[str] = field(default_factory=list)
    has_answer: bool = False
    undo_opened_at_ms: int | None = None

    @property
    def is_resolved(self):
        return bool(self.outcomes) and self.outcomes[-1] not in UNRESOLVED


@dataclass
class _Running:
    call: Call
    call_id: str  # the call's, or its undo's
    incarnation: int
    steps: list


class Calls:
    def __init__(self, cluster, random):
        self._cluster, self._random = cluster, random
        self.by_id = defaultdict(list)
        self.decisions = defaultdict(list)
        """For each partition, (offset, decision)."""
        self.cut_at_ms = defaultdict(int)
        self.archived_seqs = defaultdict(int)
        self._weights = (20, 4, 4, 2, 2, random.choice((0, 0, 3)))  # an escalated call holds back the archive
        self._reuse_above = random.choice((0.9, 0.7))
        self.long_id_share = 0
        """Of the calls, those whose undo gets a hashed id."""
        self._running = []
        self._events = defaultdict(list)

    def route(self, call_id):
        return partition_of(call_id.encode(), self._cluster.partition_count)

    @property
    def _now_ms(self):
        return int(self._cluster.now_s * 1000)

    def send(self, count):
        """Decide this many events, in one transaction for each partition."""
        for partition in range(self._cluster.partition_count):
            if self._random.random() < 0.5:
                self._mark(partition)
        for _ in range(count):
            draw = self._random.random()
            if draw < 0.7 and self._running:
                self._continue(self._random.choice(self._running))
            elif not self._roll_back() and not (draw > self._reuse_above and self._reuse_id()):
                is_long = self.long_id_share and self._random.random() < self.long_id_share
                self._open(f"c{len(self.by_id)}".ljust(MAX_CALL_ID_BYTES if is_long else 0, "-"))
        self._decide()

    def _open(self, call_id):
        incarnation = self._send_call(call_id, {"order": call_id.rstrip("-")})
        opened = Call(call_id, incarnation, self._now_ms, self._now_ms)
        self.by_id[call_id].append(opened)
        (script,) = self._random.choices(list(SCRIPTS.values()), self._weights)
        self._running.append(_Running(opened, call_id, incarnation, list(script)))

    def _send_call(self, call_id, labels):
        partition = self.route(call_id)
        events = self._events[partition]
        incarnation = len(self._cluster.partition("tool-calls", partition).records)
        incarnation += sum(hasattr(event, "labels") for event in events)
        events.append(call(call_id=call_id, labels=labels, max_epochs=3, occurred_at_ms=self._now_ms))
        return incarnation

    def _continue(self, running):
        build, outcome = running.steps.pop(0)
        self._events[self.route(running.call_id)].append(
            build(call_id=running.call_id, incarnation=running.incarnation)
        )
        running.call.has_answer |= outcome == "done"
        self._note(running.call, outcome)
        if not running.steps:
            self._running.remove(running)

    def _note(self, changed, outcome):
        changed.outcomes.append(outcome)
        changed.changed_at_ms = self._now_ms

    def _has_expired(self, one):
        """The processor's clock is that of a partition's last event, which lags if the partition is idle."""
        clock_ms = min(self._stream_time_ms(self.route(name)) for name in (one.call_id, to_undo_id(one.call_id)))
        return one.is_resolved and one.changed_at_ms + LOG_RETENTION_MS + 2_000 < clock_ms

    def _stream_time_ms(self, partition):
        decided = self.decisions[partition]
        return decided[-1][1].checkpoint.stream_time_ms if decided else 0

    def _roll_back(self):
        if not self.by_id or self._random.random() < 0.3:
            return False
        uses = self._random.choice(list(self.by_id.values()))
        target = self._random.choice(uses)
        is_undo_id_free = all(one.undo_opened_at_ms is None or self._has_expired(one) for one in uses)
        is_archived = target.opened_at_ms <= self.cut_at_ms[self.route(target.call_id)]
        if target.outcomes != ["done"] or target.changed_at_ms == self._now_ms or is_archived or not is_undo_id_free:
            return False
        undo_id = to_undo_id(target.call_id)
        incarnation = self._send_call(undo_id, {"~order": f"{target.incarnation} 0 ", "undoes": target.call_id})
        target.undo_opened_at_ms = self._now_ms
        self._note(target, "being undone")
        script = SCRIPTS[self._random.choice(_UNDO_SCRIPTS)]
        self._running.append(_Running(target, undo_id, incarnation, list(script)))
        return True

    def _reuse_id(self):
        expired = [call_id for call_id, uses in self.by_id.items() if all(map(self._has_expired, uses))]
        if expired:
            self._open(self._random.choice(expired))
        return bool(expired)

    def _mark(self, partition, cut=None):
        """Send the archiver's no-op event."""
        self._events[partition].append(build_noop_timeout(partition, self._cluster.partition_count, self._now_ms, cut))

    def _decide(self):
        for partition, events in self._events.items():
            records = self._cluster.partition(DECISIONS, partition).records
            start = len(records)
            self._cluster.decide(*events, partition=partition)
            for offset in range(start, len(records) - 1):
                decision = _DECODER.decode_decision(records[offset].value)
                assert decision.verdict != "REJECT" or decision.call_id.startswith("~"), "a script is wrong"
                self.decisions[partition].append((offset, decision))
        self._events.clear()

    def archive(self, partition, published_until):
        """Cut a partition as `epochfence archive` may: before each call that is in the table or has an open undo."""
        limit_ms = self._now_ms - LOG_RETENTION_MS - self._random.choice((0, 10_000, 40_000))
        for one in (one for uses in self.by_id.values() for one in uses if not self._has_expired(one)):
            is_closed_itself = one.undo_opened_at_ms is not None and one.is_resolved
            if self.route(one.call_id) == partition and not is_closed_itself:
                limit_ms = min(limit_ms, one.opened_at_ms)
            if self.route(to_undo_id(one.call_id)) == partition and one.undo_opened_at_ms is not None:
                limit_ms = min(limit_ms, one.undo_opened_at_ms)
        cuts = [
            (offset + 1, decision.checkpoint)
            for offset, decision in self.decisions[partition][self.archived_seqs[partition] :]
            if decision.checkpoint and decision.checkpoint.stream_time_ms < limit_ms and offset < published_until
        ]
        if not cuts:
            return False
        end, cut = cuts[-1]
        self._mark(partition, cut)
        self._decide()
        self._cluster.partition(DECISIONS, partition).first = end
        for position in cut.inputs:
            name = position.topic.removeprefix(PREFIX)
            assert name in INPUT_TOPICS
            self._cluster.partition(name, partition).first = position.next_offset
        self.cut_at_ms[partition] = cut.stream_time_ms
        self.archived_seqs[partition] = cut.seq
        return True
