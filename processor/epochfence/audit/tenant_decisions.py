"""Read only the decisions about one tenant's calls.

A call's tenant is in its arguments, which the decision that opens it repeats. For a call that opened before the range,
or without a dispatch, they are read from its ToolCall.
"""

from collections.abc import Iterator

from epochfence.audit.archive import Decided, LogSource, read_decisions, read_records_at
from epochfence.audit.time_ranges import TimeRange
from epochfence.conventions.arguments import parse_tenant
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Verdict
from epochfence.wire.codec import build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_TOOL_CALLS_INDEX = INPUT_TOPICS.index("tool-calls")


def read_tenant_decisions(log: LogSource, partition: int, within: TimeRange, tenant: str | None) -> Iterator[Decided]:
    """Like `read_decisions`, which is all that it does if `tenant` is None."""
    decisions = read_decisions(log, partition, within)
    return decisions if tenant is None else filter(_TenantCalls(log, partition, tenant).includes, decisions)


class _TenantCalls:
    """Within a partition, a call is known by its incarnation: the offset of its ToolCall."""

    def __init__(self, log: LogSource, partition: int, tenant: str) -> None:
        self._history = log.partition(partition)
        self._topic = log.facts.input_topics[_TOOL_CALLS_INDEX]
        self._decode = build_event_decoders(log.lookup)[_TOOL_CALLS_INDEX]
        self._tenant = tenant
        self._own: set[int] = set()
        self._first_opened: int | None = None
        self._looked_up: set[int] = set()

    def includes(self, decided: Decided) -> bool:
        decision = decided.decision
        incarnation = decision.incarnation
        if incarnation is None:
            return False
        arguments = None
        if decision.verdict is Verdict.OPEN and decision.dispatch is not None:
            arguments = decision.dispatch.arguments
            self._first_opened = incarnation if self._first_opened is None else self._first_opened
        elif decision.call_seq == 1 or self._is_unseen(incarnation):
            arguments = self._read_arguments(incarnation)
            self._looked_up.add(incarnation)
        if parse_tenant(arguments) == self._tenant:
            self._own.add(incarnation)
        return incarnation in self._own

    def _is_unseen(self, incarnation: int) -> bool:
        may_be_earlier = self._first_opened is None or incarnation < self._first_opened
        return may_be_earlier and incarnation not in self._looked_up

    def _read_arguments(self, offset: int) -> bytes | None:
        for record in read_records_at(self._history, self._topic, [offset]):
            event = self._decode(record.key, record.value)
            if isinstance(event, ToolCall):
                return event.arguments
        return None
