"""Judges every snapshot of a log in memory: a start from it must find the same open work as a full read."""

from dataclasses import fields

from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.calls.tools import Tool
from epochfence.calls.undoing.rules import retry_delay_ms
from epochfence.clients.open_dispatches import OpenDispatches
from epochfence.log.interface import RecordWithSnapshot
from epochfence.log.snapshots import LocatedSnapshot, fetch_snapshot_work
from epochfence.stories.call_view import CallView
from epochfence.stories.progress import CallProgress
from epochfence.stories.states import State
from epochfence.wire.snapshots import decode_snapshot

_FACTS = [field.name for field in fields(CallProgress) if field.name != "undo_failures"]
"""A snapshot leaves out some failures. The backoff is compared in their place."""


class Reader:
    """The folds by which a fence, a gateway, a compensator and `watch` find their work."""

    def __init__(self, tools, decisions=()):
        self._unfinished = OpenCalls(tools)
        self._dispatches = OpenDispatches(lambda dispatch: True)
        self._views = {}
        for committed in decisions:
            self.take(committed)

    def take(self, committed):
        self._unfinished.apply(committed)
        self._dispatches.apply(committed)
        decision = committed.decision
        if decision.status is not None:
            call = decision.call_id, decision.incarnation
            self._views.setdefault(call, CallView(decision.call_id)).take(decision)

    def open_work(self):
        calls = {
            call.call_id: (
                call.token,
                call.undo_decision,
                retry_delay_ms(call, 10**6),
                [getattr(call, f) for f in _FACTS],
            )
            for call in self._unfinished
        }
        dispatches = {(opened.call_id, opened.seq) for opened in self._dispatches}
        return calls, dispatches, {call for call, view in self._views.items() if view.state is State.NEEDS_A_PERSON}


def snapshot_faults(cluster):
    for number in cluster.partitions:
        records = cluster.partition(number).topics[cluster.facts.decisions_topic]
        yield from faults_in(records, cluster.decisions_from(number, 0))


def faults_in(records, decisions):
    tools = {name: Tool(name, None) for name in {committed.decision.tool for committed in decisions} if name}
    full = Reader(tools)
    for record, committed in zip(records, decisions, strict=True):
        full.take(committed)
        if isinstance(record, RecordWithSnapshot):
            snapshot = decode_snapshot(record.snapshot, committed.decision.checkpoint)
            work = fetch_snapshot_work(
                LocatedSnapshot(snapshot, record.offset), lambda seqs: [decisions[s - 1] for s in seqs]
            )
            tail = [later for later in decisions[: snapshot.seq] if later.offset >= work.read_from]
            if Reader(tools, work.decisions + tail).open_work() != full.open_work():
                yield f"a start from the snapshot at seq {snapshot.seq} of partition {committed.partition} differs"
