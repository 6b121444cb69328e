"""Restore lost tool calls and add notices to the model input of OpenAI Agents.

A call is *lost* if the log has it but the history lacks its result, as after a crash. This code runs in the framework's
input filter, whose changes apply to one request and are not saved. So it saves each `Addition` itself, in the run's
session or else in a ledger (an append-only list in the log). An addition is anchored by the digest of the items before
it, and later requests reinsert it there.

`History` describes the items to the `restoring` module, which returns what is missing as `Restored`. The *bookmark* is
a cursor that records how much of the conversation's log the history has seen.
"""

import hashlib
import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

from epochfence.agents import restoring
from epochfence.agents.fence import Fence
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.provider_messages import CONTENT, ResponsesFormat, text_item, text_of
from epochfence.agents.history.rules import AskedCall, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, turn_of_messages
from epochfence.agents.restoring import History, Restore, Restored
from epochfence.agents.scope.call_sites import current_model_call
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.compat.agents.text_turns import TextTurn
from epochfence.errors import extra
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import Addition
from epochfence.system.bounded_dict import BoundedDict

with extra("openai-agents"):
    from agents import ItemHelpers, Session, ToolOutputGuardrailData
    from agents.run import CallModelData
    from agents.tool_context import ToolContext
    from openai.types.responses import ResponseFunctionToolCall

Item: TypeAlias = Any

_ALL_ITEMS = 2**31 - 1
_MOST_REMEMBERED = 1024
_KEEP_ADDITIONS_MS = 30 * 24 * 3600 * 1000
_FORMAT = ResponsesFormat()
_BRIDGE = {"role": "assistant", "content": history_rules.BRIDGE}


@dataclass(frozen=True)
class _ModelRequest:
    """What the next request needs to know about this one. `length` and `digest` describe the input items."""

    length: int = 0
    digest: str = ""
    bookmark: str | None = None
    additions: tuple[Addition, ...] = ()
    hands_to: Collection[str] = ()
    user_text: str | None = None
    turn: Turn | None = None
    sent: Sequence[Item] = ()
    """The turn's input items so far. Tracked only if it has ids and the provider may be storing the history."""


_NEWEST: "WeakKeyDictionary[Fence, BoundedDict[object, _ModelRequest]]" = WeakKeyDictionary()
"""The last request per conversation and sub-agent. Items have no metadata field, so the bookmark is held here."""


class RequestRestorer:
    """Repairs the input of one model request."""

    def __init__(
        self, fence: Fence, conversation: str, session: Session | None, data: CallModelData[Any], ids: TurnIds | None
    ) -> None:
        outer = current_model_call()
        self._fence = fence
        self._conversation = conversation
        self._data = data
        self._items: list[Item] = data.model_data.input
        if outer is None:
            self._sub_agent = ""
        else:
            self._sub_agent = outer.identity().call_id
        self._session = session if outer is None else None
        self._digests = _digests_of(self._items, self._sub_agent)
        self._newest = _NEWEST.setdefault(fence, BoundedDict(_MOST_REMEMBERED))
        self._ids = ids
        self._key = (conversation, self._sub_agent, ids)
        self._sent: Sequence[Item] = ()
        self.turn = _turn_of(self._items, ids)
        self._bookmark: str | None = None

    async def end_turn(self, reply: str) -> None:
        """Record that `reply` was the run's final output."""
        turn = self.turn
        with_calls = _turn_of(self._items)  # `self.turn` is from the run's first request
        if turn is not None and with_calls is not None:
            turn = replace(turn, texts=partial(_with_last_call, turn, with_calls))
        await restoring.end_turn(self._fence, History(self._conversation, turn=turn), self._bookmark, reply=reply)
        last = self._newest.pop(self._key, None)
        if last is not None and self._ids is None:
            self._newest[self._key] = replace(last, hands_to=())
        self.turn = None  # a later run without the fence may inherit this object

    async def request(self, restore: Restore, invoked: Collection[str]) -> list[Item]:
        """Return the repaired input. `invoked` has the tool_call_ids whose tools were called in this run."""
        # 1. Reinsert earlier additions, and find the items that are newer than the bookmark.
        last = self._newest.get(self._key, _ModelRequest())
        if self._follows_what_the_provider_keeps(last):
            last = self._leave_out_what_was_sent(last)
        continues = last.length < len(self._items) and self._digests[last.length] == last.digest
        is_filtered_handoff = not continues and self._takes_over(last)
        is_same_turn = is_filtered_handoff or (continues and _turn_of(self._items[last.length :]) is None)
        if is_same_turn and last.turn is not None:
            self.turn = replace(last.turn, is_unanswered=False)
        if self._session is None:
            additions = await self._additions_in_force()
        else:
            additions = list(last.additions) if continues else []
        if is_filtered_handoff:
            additions += self._notes_of(last)
        whole = with_additions(self._items, additions, self._digests)
        if continues:
            of_others = [addition for addition in additions if addition not in last.additions]
            since = with_additions(self._items[last.length :], of_others, self._digests[last.length :])
        else:
            since = await self._whole_history(whole)

        # 2. Compare them with the log. Calls removed by a handoff's input filter are reported only in a notice.
        tools = {tool.name for tool in self._data.agent.tools}
        history = history_of(self._conversation, last.bookmark if continues else None, since, whole, tools)
        unread = history_rules.find_unread_answers(_FORMAT.read(since if continues else self._items))
        bypassed = unread.difference(invoked)

        def answers_to(tool_call_id: str) -> list[Any]:
            """For denials, ignore the session: it may hold another attempt's result, which the model will not see."""
            return _answers_to(self._items if tool_call_id in bypassed else since, tool_call_id)

        history = replace(history, turn=self.turn, inserts_earlier_calls=True, answers_to=answers_to)
        history = replace(history, begins_run=not is_same_turn, bypassed=bypassed)
        found = await restoring.restored(self._fence, history, "notes" if is_filtered_handoff else restore)

        # 3. Store the new additions before the model reads them.
        added = await self._add(found, whole)
        if added:
            additions.append(Addition(self._digests[-1], added))
        self._bookmark = found.bookmark
        self._remember(found.bookmark, additions)
        items = whole + added
        # Without a session, the matching calls may be stored by the provider.
        if self._session is not None:
            items = _without_orphans(items)
        arranged = history_rules.arranged(map(_FORMAT.translated, items), _FORMAT.translated(_BRIDGE), text_item)
        return _FORMAT.write(arranged)

    def _follows_what_the_provider_keeps(self, last: _ModelRequest) -> bool:
        """Detect `previous_response_id` or `conversation_id` mode, where later inputs have results but no calls."""
        if not last.sent or not self._items or self._items[-1] in last.sent:
            return False
        return self._items[-1].get("type") == "function_call_output" and not _has_calls(self._items)

    def _leave_out_what_was_sent(self, last: _ModelRequest) -> _ModelRequest:
        """Drop items already sent, and return `previous` reset to an empty input.

        The framework resends an item if a notice was appended to it.
        """
        self._sent = last.sent
        self._items = [item for item in self._items if item not in last.sent]
        self._digests = _digests_of(self._items, self._sub_agent)
        return replace(last, length=0, digest=self._digests[0], additions=())

    async def _additions_in_force(self) -> list[Addition]:
        """Load the stored additions. At the start of a turn, invalidate any anchored at the end of the input.

        With a short sliding window, two turns can start with identical input but need different additions.
        """
        additions = await stored_additions(self._fence, self._conversation)
        others = [addition for addition in additions if addition.after != self._digests[-1]]
        if len(others) == len(additions) or self.turn is None or not self.turn.is_unanswered:
            return additions
        await _store(self._fence, self._conversation, Addition(self._digests[-1], [], replaces=True))
        return others

    def _takes_over(self, last: _ModelRequest) -> bool:
        """Infer a handoff from the agent name and user text, since a filter is not told which run it belongs to."""
        return self._data.agent.name in last.hands_to and _newest_user_text(self._items) in (None, last.user_text)

    def _notes_of(self, last: _ModelRequest) -> list[Addition]:
        """Copy the run's notices to the handoff target, because a run does not reread its session."""
        items = [item for addition in last.additions for item in addition.items]
        notes = [
            item for item in items if _FORMAT.translated(item).kind is MessageKind.NOTE and item not in self._items
        ]
        return [Addition(self._digests[-1], notes)]

    async def _whole_history(self, whole: list[Item]) -> list[Item]:
        """Read the entire session, since the run's input may hold only its most recent items."""
        if self._session is None:
            return whole
        stored: list[Item] = await self._session.get_items(limit=_ALL_ITEMS)
        if len(stored) >= len(self._items):
            return stored
        return whole

    async def _add(self, found: Restored, whole: list[Item]) -> list[Item]:
        calls = [*found.in_place, *found.calls]
        added = _items_for(found, whole, {call.call_id: await self._answer_to(call, found) for call in calls})
        if not added:
            return added
        if self._session is not None:
            await self._session.add_items(added)
            return added
        try:
            await _store(self._fence, self._conversation, Addition(self._digests[-1], added))
        except EntryTooLargeError:
            # Each result fit in the log on its own, so store them separately.
            for at, item in enumerate(added):
                added[at] = await self._store_alone(item, found)
        return added

    async def _store_alone(self, item: Item, found: Restored) -> Item:
        try:
            await _store(self._fence, self._conversation, Addition(self._digests[-1], [item]))
        except EntryTooLargeError:
            calls = [call for call in (*found.in_place, *found.calls) if call.tool_call_id == item.get("call_id")]
            if "output" not in item or not calls:
                raise
            item = {**item, "output": found.left_out(calls[0])}
            await _store(self._fence, self._conversation, Addition(self._digests[-1], [item]))
        return item

    async def _answer_to(self, call: MissedCall, found: Restored) -> Any:
        if call.error is not None:
            return str(call.error)
        try:
            return await self._through_the_guardrails(call, found)
        except Exception as error:  # noqa: BLE001 - a guardrail may raise anything
            restoring.warn_of_failed_hook(call, error)
            return found.left_out(call)

    async def _through_the_guardrails(self, call: MissedCall, found: Restored) -> Any:
        """Run the output guardrails. A tripwire only withholds the result, as raising would fail every later run."""
        agent = self._data.agent
        tool = next(tool for tool in agent.tools if tool.name == call.name)
        context = ToolContext(
            self._data.context,
            tool_name=call.name,
            tool_call_id=call.tool_call_id,
            tool_arguments=json.dumps(call.arguments),
            agent=agent,
        )
        for guardrail in getattr(tool, "tool_output_guardrails", None) or ():
            verdict = await guardrail.run(ToolOutputGuardrailData(context=context, agent=agent, output=call.answer))
            if verdict.behavior["type"] == "reject_content":
                return f"{call.note}\n{verdict.behavior['message']}"
            if verdict.behavior["type"] != "allow":
                return found.left_out(call)
        return call.answer

    def _remember(self, bookmark: str | None, additions: list[Addition]) -> None:
        hands_to = {getattr(to, "agent_name", None) or getattr(to, "name", "") for to in self._data.agent.handoffs}
        self._newest[self._key] = _ModelRequest(
            len(self._items),
            self._digests[-1],
            bookmark,
            tuple(additions),
            hands_to,
            _newest_user_text(self._items),
            self.turn,
            sent=[*self._sent, *self._items] if self._ids and not _has_calls(self._items) else (),
        )


# ---- additions ------------------------------------------------------------------------------------------------------


async def stored_additions(fence: Fence, conversation: str) -> list[Addition]:
    """Return the additions that sessionless runs in any process stored for this conversation, oldest first."""
    ledger = fence._core.calls.log.ledger(ledgers.added(fence.in_log(""), conversation))

    async def read() -> list[Addition]:
        additions: list[Addition] = []
        for numbered in await ledger.read_records(await ledger.fetch_head()):
            if numbered.entry.replaces:
                additions = [addition for addition in additions if addition.after != numbered.entry.after]
            if numbered.entry.items:
                additions.append(numbered.entry)
        return additions

    return await fence._core.do(read, "the conversation")


async def _store(fence: Fence, conversation: str, addition: Addition) -> None:
    ledger = fence._core.calls.log.ledger(ledgers.added(fence.in_log(""), conversation))
    await fence._core.do(lambda: ledger.append(addition, keep_ms=_KEEP_ADDITIONS_MS), "the conversation")


def with_additions(items: Sequence[Item], additions: Sequence[Addition], digests: Sequence[str] = ()) -> list[Item]:
    """Insert each addition at its anchor, skipping items that the run already loaded from its session."""
    places = {digest: at for at, digest in enumerate(digests or _digests_of(items, ""))}
    added: dict[int, list[Item]] = {}
    for addition in additions:
        if (at := places.get(addition.after)) is not None:
            there = added.setdefault(at, [])
            there += [item for item in addition.items if item not in items[at:] and item not in there]
    whole = list(items)
    for at in sorted(added, reverse=True):
        whole[at:at] = added[at]
    return whole


def _digests_of(items: Sequence[Item], sub_agent: str) -> list[str]:
    """Return the digest of `items[:n]` for each n from 0. Fields that a session store may drop are ignored."""
    running = hashlib.sha256(sub_agent.encode())
    digests = [running.hexdigest()[:32]]
    for item in items:
        running.update(json.dumps([item.get("role") or item.get("type"), item.get("call_id"), text_of(item)]).encode())
        running.update(str(item.get("arguments", "")).encode(errors="replace"))
        digests.append(running.hexdigest()[:32])
    return digests


def _items_for(found: Restored, whole: list[Item], answers: dict[str, Any]) -> list[Item]:
    messages = [_FORMAT.translated(item) for item in whole]
    in_place = {call.tool_call_id: answers[call.call_id] for call in found.in_place}
    added = []
    for asked in reversed(history_rules.unanswered(messages)):
        added.append(_output(asked, in_place.pop(asked.tool_call_id, history_rules.stand_in())))
    if history_rules.lacks_bridge([*messages, *map(_FORMAT.translated, added)]):
        added.append(dict(_BRIDGE))
    if found.note:
        added.append({"role": "user", "content": found.note})
    for call in found.calls:
        asked = AskedCall(call.tool_call_id, call.name, call.arguments)
        added += [_call(asked).model_dump(exclude_unset=True), _output(asked, answers[call.call_id])]
    return added


def _call(asked: AskedCall) -> Any:
    arguments = json.dumps(asked.arguments)
    return ResponseFunctionToolCall(
        type="function_call", name=asked.name, call_id=asked.tool_call_id, arguments=arguments
    )


def _output(asked: AskedCall, answer: Any) -> Item:
    return ItemHelpers.tool_call_output_item(_call(asked), answer)


# ---- items ----------------------------------------------------------------------------------------------------------


def _without_orphans(items: Sequence[Item]) -> list[Item]:
    """Drop results whose call the session did not store. The provider would reject every request containing one."""
    asked = {item["call_id"] for item in items if item.get("type") == "function_call"}
    return [item for item in items if item.get("type") != "function_call_output" or item["call_id"] in asked]


def _has_calls(items: Sequence[Item]) -> bool:
    return any(item.get("type") == "function_call" for item in items)


def _turn_of(items: Sequence[Item], ids: TurnIds | None = None) -> Turn | None:
    return turn_of_messages(_FORMAT.read(items), CONTENT, ids)


def _with_last_call(turn: Turn, with_calls: Turn) -> TextTurn | None:
    """Return the text digests of `turn`, updated with the last tool call of `latest_turn`."""
    texts, newest = turn.texts(), with_calls.texts()
    if texts is None or newest is None:
        return texts
    return replace(texts, request=texts.request._replace(tool_call=newest.request.tool_call))


def _answers_to(items: Sequence[Item], tool_call_id: str) -> list[Any]:
    return [item["output"] for item in items if item.get("call_id") == tool_call_id and "output" in item]


def _newest_user_text(items: Sequence[Item]) -> str | None:
    return next((text_of(item) for item in reversed(items) if _FORMAT.translated(item).kind is MessageKind.USER), None)


def earlier_history(conversation: str, items: Sequence[Item]) -> History:
    return replace(history_of(conversation, None, items, items), turn=_turn_of(items), messages=_FORMAT.read(items))


def history_of(
    conversation: str,
    bookmark: str | None,
    since: Sequence[Item],
    whole: Sequence[Item],
    tools: Collection[str] | None = None,
) -> History:
    calls = [item for item in whole if item.get("type") == "function_call"]
    names = {item["call_id"]: item["name"] for item in calls}
    answered = []
    for item in since:
        if item.get("type") == "function_call":
            names[item["call_id"]] = item["name"]
        elif item.get("type") == "function_call_output" and not history_rules.is_stand_in(text_of(item)):
            answered.append((item["call_id"], names.get(item["call_id"], "")))
    said = [text_of(item) for item in (*since, *whole) if item.get("role") != "assistant"]
    unanswered = history_rules.unanswered(map(_FORMAT.translated, whole))
    ids = {item["call_id"] for item in calls}
    return History(
        conversation,
        bookmark,
        answered,
        said,
        ids,
        tools,
        unanswered,
        keeps_ids=False,
        list_calls=lambda: [(item["call_id"], item["name"]) for item in calls],
    )
