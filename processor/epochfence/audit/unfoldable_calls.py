"""Follows calls that cannot be folded again, because an input was deleted or they opened before the first decision.

It takes their state from the log. It holds an entry for each such call that the processor itself still remembers.
"""

from collections import deque
from collections.abc import MutableMapping
from dataclasses import dataclass

from mypy_extensions import mypyc_attr

from epochfence.audit.verify_on_disk import new_dict
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import key_in_table, ledger_answer
from epochfence.protocol.records import CallRecord, lost_arguments
from epochfence.protocol.values import reduced
from epochfence.protocol.vocabulary import Reason, Status, Verdict


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class _UnfoldableCall:
    """The state of such a call in the log."""

    settled_epoch: int | None = None
    closed_at_ms: int | None = None
    """The stream time at which it closed."""
    closes: bool = False
    """Whether it closed in the current transaction."""
    lost_arguments: bool | None = False
    """Whether rules 1 dropped its arguments, so that a late effect is not reported. None means unknown."""
    may_be_forgotten: bool = False
    """Whether the time of forgetting is unknown, because it may have closed earlier or lost its arguments."""

    def __init__(
        self,
        settled_epoch: int | None = None,
        closed_at_ms: int | None = None,
        closes: bool = False,
        lost_arguments: bool | None = False,
        may_be_forgotten: bool = False,
    ) -> None:
        self.settled_epoch = settled_epoch
        self.closed_at_ms = closed_at_ms
        self.closes = closes
        self.lost_arguments = lost_arguments
        self.may_be_forgotten = may_be_forgotten

    def __reduce__(self) -> tuple[object, ...]:
        return reduced(self)


class Unverifiable:
    """The calls of one partition. Give it every decision about one of them, and the end of every transaction."""

    def __init__(self, on_disk: bool = False) -> None:
        self._calls: MutableMapping[str, _UnfoldableCall] = new_dict(on_disk)
        self._closed: deque[tuple[int, str]] = deque()
        self._new: list[str] = []
        self.seen = 0
        """The number of all calls with a deleted input."""
        self.opened_before = 0
        """The number of all calls that opened before the first decision."""

    def __contains__(self, call_id: str) -> bool:
        return bool(self.seen or self.opened_before) and call_id in self._calls

    def add(self, call_id: str, record: CallRecord | None) -> None:
        """An input of this call is missing. `record` is its state before."""
        if call_id in self._calls:
            return
        self.seen += 1
        self._new.append(call_id)
        call = self._calls[call_id] = _UnfoldableCall()
        if record is not None:
            call.settled_epoch = record.settled_epoch
            call.closed_at_ms = record.closed_at_ms
            call.lost_arguments = lost_arguments(record)
            if record.closed_at_ms is not None:
                self._closed.append((record.closed_at_ms, call_id))

    def add_opened_before(self, call_id: str) -> None:
        """This call opened before the first decision."""
        if call_id in self._calls:
            return
        self.opened_before += 1
        self._new.append(call_id)
        self._calls[call_id] = _UnfoldableCall(may_be_forgotten=True)

    def drop_if_forgotten(self, decision: Decision) -> None:
        """Drop a call if the log shows that the processor has forgotten it."""
        if not self.seen and not self.opened_before:
            return
        call = self._calls.get(decision.call_id)
        if call is None or not call.may_be_forgotten:
            return
        if decision.call_seq == 1 or decision.reason is Reason.UNKNOWN_CALL:
            del self._calls[decision.call_id]
            self._new = [call_id for call_id in self._new if call_id != decision.call_id]

    def follow(self, decision: Decision) -> None:
        """Take a decision about one of these calls."""
        call = self._calls[decision.call_id]
        if decision.verdict is Verdict.SETTLE:
            call.settled_epoch = decision.live_epoch
        done = decision.live_epoch in (decision.committed_epoch, call.settled_epoch)
        closed = decision.status is Status.CANCELLED or (
            decision.status is Status.COMMITTED and not decision.unsettled and done
        )
        if decision.reports_effect and not call.lost_arguments:
            call.may_be_forgotten |= call.lost_arguments is None
            call.closed_at_ms = None
        call.closes = closed and call.closed_at_ms is None
        if call.closes:
            if decision.rules_version == 1 and not call.lost_arguments:
                call.lost_arguments = None
            self._new.append(decision.call_id)
        elif not closed:
            call.closed_at_ms = None

    def end_transaction(self, stream_time_ms: int, retention_ms: int) -> tuple[list[str], list[str]]:
        """End a transaction. Returns its new calls of this kind, and the calls that the processor forgets now."""
        new = self._new
        self._new = []
        for call_id in new:
            call = self._calls.get(call_id)
            if call is not None and call.closes:
                call.closed_at_ms = stream_time_ms
                call.closes = False
                self._closed.append((stream_time_ms, call_id))
        forgotten = []
        while self._closed and self._closed[0][0] + retention_ms < stream_time_ms:
            closed_at_ms, call_id = self._closed.popleft()
            call = self._calls.get(call_id)
            if call is not None and call.closed_at_ms == closed_at_ms:
                del self._calls[call_id]
                forgotten.append(call_id)
        return new, forgotten


class UnfoldableLedgers:
    """The ledgers of one partition that began before the first decision, or that lack a request."""

    def __init__(self) -> None:
        self._incarnations: dict[str, int] = {}
        """Key in the table -> the incarnation that cannot be folded."""

    def __contains__(self, key: str) -> bool:
        return key in self._incarnations

    def follow(self, decision: Decision, first_incarnation: int, is_lost: bool) -> bool:
        """Take a decision about a ledger. Returns whether it can be folded again.

        A ledger with an incarnation below `first_incarnation` began before. `is_lost`: the request is missing.
        """
        key = key_in_table(decision.call_id)
        answer = ledger_answer(decision)
        incarnation = None
        if answer is not None:
            incarnation = answer.ledger.incarnation
        if incarnation is not None and (is_lost or incarnation < first_incarnation):
            self._incarnations[key] = incarnation
        elif answer is not None and incarnation != self._incarnations.get(key):
            self._incarnations.pop(key, None)  # the processor has forgotten it
        return key not in self._incarnations
