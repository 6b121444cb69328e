"""A built-in tool by which a model passes on its user's word that a call in doubt has had no effect.

The user can only have looked before they wrote. So the word counts only in a turn that first began after the call's
request could land. A resent message is no new word.
"""

import json
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

from epochfence.agents.adapter import current_conversation
from epochfence.agents.doubts import CallInDoubt, ContradictionError, TooEarlyError, fetch_calls_in_doubt
from epochfence.agents.event_loop_bridge import Query
from epochfence.agents.fence import Fence
from epochfence.calls import ledgers
from epochfence.calls.conversation.deleted_history import drop_deleted
from epochfence.calls.resolving import Doubts
from epochfence.errors import UsageError

_NAME = "report_not_arrived"
_TAG_CHARS = 8
_MAX_ARGUMENT_CHARS = 300
_DESCRIPTION = """Record that the user has looked, and says that a call with an unknown outcome has not arrived.

Call it only if the user's newest message says so. Thanks, silence, a question or a repeated request do not say so.
It sends nothing. Call it with "" first, which changes nothing and lists those calls.

Args:
    call: The tag of the call in that list, or "" for the list.
"""
_NO_CONVERSATION = "Nothing was changed: this request belongs to no conversation."
_TOO_EARLY = (
    "Nothing was changed: the request could still arrive when the user last wrote. Do not repeat it. "
    "Ask the user to look again later, and to say whether it has arrived."
)
_CONTRADICTED = "Nothing was changed: other evidence says that it took effect. Do not repeat it."
_RECORDED = "Recorded: it has not arrived, and no longer can. If it is still wanted, make the same call again, once."


def not_arrived_tool(fence: Fence, tools: Iterable[object], *, blocking: bool = False) -> Callable[[str], Any]:
    """Return the tool `report_not_arrived(call)`. Pass it to the agent like any other tool, but not to `Fence.open`.

    `tools` are the fenced tools whose effect the user can see. It sees only the current conversation, whose turns must
    have ids. `blocking=True` returns a sync function. Raises UsageError for an idempotent tool.

    Example:

        from epochfence.agents import Fence, fenced_irreversible
        from epochfence.agents.not_arrived import not_arrived_tool

        sent = []

        @fenced_irreversible(key="order")
        def send_invoice(order: int) -> None:
            sent.append(order)

        with Fence.start([send_invoice], tenant=None) as fence:
            tools_of_the_agent = [send_invoice, not_arrived_tool(fence, [send_invoice])]
    """
    names = {_require_reportable(fence, tool) for tool in tools}
    bridge = fence._bridge
    bridge.runtime.reportable_tools.update(map(fence.in_log, names))

    def prepare(call: str) -> Query[str]:
        conversation, doubts = current_conversation(), bridge.runtime.get_doubts(bridge.find_tenant())
        return bridge.in_conversation(conversation, partial(_report, fence, doubts, names, conversation, call))

    async def report(call: str) -> str:
        return await bridge.run(prepare(call), _NAME)

    def report_blocking(call: str) -> str:
        return bridge.run_blocking(prepare(call), _NAME)

    tool: Callable[[str], Any] = report_blocking if blocking else report
    tool.__name__ = tool.__qualname__ = _NAME
    tool.__doc__ = _DESCRIPTION
    return tool


def _require_reportable(fence: Fence, given: object) -> str:
    tool = fence.tool_of(given)
    if tool is None:
        raise UsageError(f"not_arrived_tool takes tools of this fence, and {given!r:.60} is none")
    if tool.idempotent:
        raise UsageError(
            f"{tool.name} is idempotent, so its repeat is already safe, and a report would give it a new UUID. "
            "Leave it out of not_arrived_tool"
        )
    return tool.name


async def _report(fence: Fence, doubts: Doubts, names: Collection[str], conversation: str | None, tag: str) -> str:
    if conversation is None:
        return _NO_CONVERSATION
    calls = await fetch_calls_in_doubt(doubts, fence._index_tools_by_log_name(), conversation)
    known_ids = await _fetch_undeleted_ids(fence, conversation)
    calls_by_tag = {call.uuid[:_TAG_CHARS]: call for call in calls if call.tool in names and call.call_id in known_ids}
    if tag not in calls_by_tag:
        return _format_list(calls_by_tag)
    if await _fetch_turn_start_ms(fence, conversation) < calls_by_tag[tag].lands_until_ms:
        return _TOO_EARLY
    resolver = await doubts.create_resolver(calls_by_tag[tag].call_id, "the user, through the model")
    try:
        await resolver.did_not_happen()
    except TooEarlyError:
        return _TOO_EARLY
    except ContradictionError:
        return _CONTRADICTED
    return _RECORDED


async def _fetch_undeleted_ids(fence: Fence, conversation: str) -> set[str]:
    records = await fence._bridge.runtime.log.ledger(ledgers.conversation(conversation)).fetch_records()
    entries = [record.entry for record in drop_deleted(records, fence.in_log(""))]
    return {entry.call_id for entry in entries if isinstance(entry, ledgers.CallRequested)}


def _format_list(calls_by_tag: dict[str, CallInDoubt]) -> str:
    lines = [
        f"{tag}: {call.tool} {json.dumps(call.arguments, ensure_ascii=False):.{_MAX_ARGUMENT_CHARS}}"
        for tag, call in calls_by_tag.items()
    ]
    return "\n".join(["Nothing was changed. The calls with an unknown outcome:", *(lines or ["none"])])


async def _fetch_turn_start_ms(fence: Fence, conversation: str) -> int:
    """Return when the newest turn first began. Raises UsageError if the application gives its turns no ids."""
    records = await fence._bridge.runtime.log.ledger(ledgers.conversation(conversation)).fetch_records()
    starts = [
        (mark.turn, record.at_ms)
        for record in records
        if isinstance(mark := record.entry, ledgers.TurnMark)
        and mark.is_declared
        and not mark.is_end
        and mark.agent == fence.in_log("")
    ]
    if not starts:
        raise UsageError(f"{_NAME} must know when the user wrote. Give each run the id of its message as `turn`")
    newest_turn, _ = starts[-1]
    return min(at_ms for turn, at_ms in starts if turn == newest_turn)
