"""Selects decisions by field value, for the `Decisions` reader.

A decision is the processor's verdict on one event. It may carry a dispatch, an instruction to run a tool or its undo.
`orphaned_effect` marks a rejected result that may have had a side effect, and `unsettled` a call for which such an
effect has yet to be undone.
"""

from collections.abc import Collection
from dataclasses import dataclass, fields

from epochfence.clients.option_rules import check_options
from epochfence.errors import UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.vocabulary import EventType, Reason, Status, Verdict


@dataclass(frozen=True, slots=True, kw_only=True)
class DecisionFilter:
    """All given conditions must hold: `DecisionFilter(verdicts={Verdict.COMMIT})`. None allows every value.

    `dispatched_tools` selects decisions that carry a dispatch, because other decisions do not name a tool. Only
    decisions about calls are selected, and none about ledgers.

    Example:

        from epochfence.clients import DecisionFilter
        from epochfence.protocol.vocabulary import Verdict
        from epochfence.testing import Trace

        late = Trace("late").call("7", tool="reserve").timeout(1).success(1)
        rejections = DecisionFilter(verdicts={Verdict.REJECT})  # for Decisions(connection, rejections)
        assert [rejections.fits(decision) for decision in late.check().decisions] == [False, False, True]
    """

    verdicts: Collection[Verdict] | None = None
    reasons: Collection[Reason] | None = None
    events: Collection[EventType] | None = None
    statuses: Collection[Status] | None = None
    call_ids: Collection[str] | None = None
    dispatched_tools: Collection[str] | None = None
    unsettled: bool | None = None
    orphaned_effect: bool | None = None

    def __post_init__(self) -> None:
        for name, enum in (("verdicts", Verdict), ("reasons", Reason), ("events", EventType), ("statuses", Status)):
            values = getattr(self, name)
            values = [values] if isinstance(values, str) else values
            if isinstance(values, Collection) and any(value not in (None, *enum) for value in values):
                raise UsageError(f"a value in DecisionFilter({name}=...) matches nothing: use {', '.join(enum)}")
        check_options(**{field.name: getattr(self, field.name) for field in fields(DecisionFilter)})

    def fits(self, decision: Decision) -> bool:
        """Return whether the decision matches the filter."""
        tool = None if decision.dispatch is None else decision.dispatch.tool
        return (
            (self.verdicts is None or decision.verdict in self.verdicts)
            and (self.reasons is None or decision.reason in self.reasons)
            and (self.events is None or decision.event in self.events)
            and (self.statuses is None or decision.status in self.statuses)
            and (self.call_ids is None or decision.call_id in self.call_ids)
            and (self.dispatched_tools is None or tool in self.dispatched_tools)
            and self.unsettled in (None, decision.unsettled)
            and self.orphaned_effect in (None, decision.orphaned_effect)
            and not is_ledger_decision(decision)
        )


EVERY_DECISION = DecisionFilter()
