"""Group calls by tool and cause, so that an outage takes a few dashboard rows however many calls it affects.

An escalated call is one that needs an operator. The *variants* of a cause are the different forms of its error message.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from epochfence.stories.causes import cause_key, narrow_cause_key
from epochfence.stories.story import CallSummary

_MAX_VARIANTS = 8
"""More variants than this suggest that the messages embed names or ids, so the cause is not split."""


class EscalatedGroup(NamedTuple):
    """The escalated calls that `resolve --tool TOOL --cause KEY` selects. `oldest` has waited longest."""

    tool: str
    key: str
    calls: list[CallSummary]
    variant_count: int

    @property
    def call_count(self) -> int:
        return len(self.calls)

    @property
    def oldest(self) -> CallSummary:
        return self.calls[0]


def group_escalated(summaries: Sequence[CallSummary]) -> list[EscalatedGroup]:
    """Partition `summaries`, which must be oldest first, into groups. Return the largest group first."""
    by_cause: dict[tuple[str, str], list[CallSummary]] = defaultdict(list)
    for summary in summaries:
        by_cause[summary.tool, cause_key(summary)].append(summary)
    groups = []
    for (tool, key), cause_summaries in by_cause.items():
        by_variant: dict[str, list[CallSummary]] = defaultdict(list)
        for summary in cause_summaries:
            by_variant[narrow_cause_key(summary)].append(summary)
        if 1 < len(by_variant) <= _MAX_VARIANTS:
            groups += [EscalatedGroup(tool, subkey, calls, 1) for subkey, calls in by_variant.items()]
        else:
            groups.append(EscalatedGroup(tool, key, cause_summaries, len(by_variant)))
    return sorted(groups, key=lambda group: -group.call_count)


class OverdueGroup(NamedTuple):
    """A tool's overdue calls, the longest overdue first."""

    tool: str
    calls: list[CallSummary]


def group_overdue(summaries: Sequence[CallSummary]) -> list[OverdueGroup]:
    by_tool: dict[str, list[CallSummary]] = defaultdict(list)
    for summary in summaries:
        by_tool[summary.tool].append(summary)
    return list(map(OverdueGroup._make, by_tool.items()))


def count_tenants(summaries: Iterable[CallSummary]) -> Counter[str]:
    return Counter(summary.tenant for summary in summaries if summary.tenant is not None)
