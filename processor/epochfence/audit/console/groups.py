"""Group calls by tool and cause, so that an outage takes a few dashboard rows however many calls it affects.

An escalated call is one that needs an operator. The *variants* of a cause are the different forms of its error message.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from epochfence.audit.outcome_counts import Group
from epochfence.stories import State
from epochfence.stories.causes import cause_key, mask_ids, narrow_cause_key
from epochfence.stories.story import CallSummary

_MAX_VARIANTS = 8
"""More variants than this suggest that the messages embed names or ids, so the cause is not split."""


class EscalatedGroup(NamedTuple):
    """The escalated calls that `resolve --tool TOOL --cause KEY` selects. `oldest` has waited longest."""

    tool: str
    key: str
    call_count: int
    oldest: CallSummary
    variant_count: int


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
            groups += [EscalatedGroup(tool, subkey, len(calls), calls[0], 1) for subkey, calls in by_variant.items()]
        else:
            groups.append(EscalatedGroup(tool, key, len(cause_summaries), cause_summaries[0], len(by_variant)))
    return sorted(groups, key=lambda group: -group.call_count)


def merge_other_problems(groups: Iterable[Group]) -> list[Group]:
    """Return the groups that are not escalated, merging those whose reasons differ only in ids."""
    merged: dict[tuple[str, State, str], Group] = {}
    for group in groups:
        if group.state is State.NEEDS_A_PERSON:
            continue
        reason = mask_ids(group.reason)
        key = group.tool, group.state, reason
        total = merged.get(key)
        merged[key] = group if total is None else total._replace(reason=reason, calls=total.calls + group.calls)
    return sorted(merged.values(), key=lambda group: (-list(State).index(group.state), -group.calls))
