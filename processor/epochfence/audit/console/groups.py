"""Group calls by tool and cause, so that an outage takes a few dashboard rows however many calls it affects.

An escalated call is one that needs an operator. The *variants* of a cause are the different forms of its error message.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from epochfence.audit.console.filters import Happening, PageFilter
from epochfence.stories.causes import cause_key, narrow_cause_key
from epochfence.stories.commands import format_resolve_by_cause
from epochfence.stories.story import Story
from epochfence.text.formatting import shell_quote

_MAX_VARIANTS = 8
"""More variants than this suggest that the messages embed names or ids, so the cause is not split."""
MAX_NAMED_CALLS = 1_000


class EscalatedGroup(NamedTuple):
    """The escalated calls that `resolve --tool TOOL --cause KEY` selects. `oldest` has waited longest."""

    tool: str
    key: str
    calls: list[Story]
    variant_count: int

    @property
    def call_count(self) -> int:
        return len(self.calls)

    @property
    def oldest(self) -> Story:
        return self.calls[0]


def group_escalated(summaries: Sequence[Story]) -> list[EscalatedGroup]:
    """Partition `summaries`, which must be oldest first, into groups. Return the largest group first."""
    by_cause: dict[tuple[str, str], list[Story]] = defaultdict(list)
    for summary in summaries:
        by_cause[summary.tool, cause_key(summary)].append(summary)
    groups = []
    for (tool, key), cause_summaries in by_cause.items():
        by_variant: dict[str, list[Story]] = defaultdict(list)
        for summary in cause_summaries:
            by_variant[narrow_cause_key(summary)].append(summary)
        if 1 < len(by_variant) <= _MAX_VARIANTS:
            groups += [EscalatedGroup(tool, subkey, calls, 1) for subkey, calls in by_variant.items()]
        else:
            groups.append(EscalatedGroup(tool, key, cause_summaries, len(by_variant)))
    return sorted(groups, key=lambda group: -group.call_count)


def format_dry_run(
    group: EscalatedGroup, page_filter: PageFilter, escalated: Sequence[Story], log_options: str
) -> str | None:
    """Return the `resolve` dry run for just this group's calls, or None if it would have to name too many.

    `resolve` has no option for a text, and its --since means another time than the console's. So if the filter leaves
    out some of the `escalated` calls with this tool, cause and tenant, the command names its calls in a temporary file.
    """
    command = format_resolve_by_cause(group.tool, group.key, log_options, page_filter.tenant)
    if page_filter.has_only_names:
        return command
    by_options = PageFilter(tool=group.tool, is_tool_exact=True, tenant=page_filter.tenant, cause=group.key)
    if sum(map(by_options.matches_names, escalated)) == group.call_count:
        return command
    if group.call_count > MAX_NAMED_CALLS:
        return None
    call_ids = (call.undo_call_id or call.call_id for call in group.calls)
    lines = (call_id if re.fullmatch(r"[\w/%.:@-]+", call_id) else json.dumps(call_id) for call_id in call_ids)
    return f"""{command} --ids "$(f=$(mktemp); printf '%s\\n' {" ".join(map(shell_quote, lines))} >"$f"; echo "$f")\""""


def list_recovered_tenants(
    calls: Sequence[Story], latest_ms: Mapping[tuple[str, str | None, str], int]
) -> dict[str | None, bool]:
    """For each tenant of these calls of one tool, return whether an undo has succeeded since the last one failed."""
    failed_ms: dict[str | None, int] = {}
    for call in calls:
        latest_failure_ms = latest_ms.get((call.tool, call.tenant, Happening.UNDO_FAILED), 0)
        failed_ms[call.tenant] = max(failed_ms.get(call.tenant, 0), call.undo_failed_at_ms or 0, latest_failure_ms)
    return {
        tenant: latest_ms.get((calls[0].tool, tenant, Happening.UNDO_SUCCEEDED), 0) > at_ms
        for tenant, at_ms in failed_ms.items()
    }


class OverdueGroup(NamedTuple):
    """A tool's overdue calls, the longest overdue first."""

    tool: str
    calls: list[Story]


def group_overdue(summaries: Sequence[Story]) -> list[OverdueGroup]:
    by_tool: dict[str, list[Story]] = defaultdict(list)
    for summary in summaries:
        by_tool[summary.tool].append(summary)
    return list(map(OverdueGroup._make, by_tool.items()))


def count_tenants(summaries: Iterable[Story]) -> Counter[str]:
    return Counter(summary.tenant for summary in summaries if summary.tenant is not None)
