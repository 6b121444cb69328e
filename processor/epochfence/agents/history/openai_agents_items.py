"""Repair the model input of OpenAI Agents, so that it agrees with the calls in the log.

Suppose a process books a seat and dies before the result is saved. The next request must show that call and its result,
or the model books again. Likewise, it needs a *notice* (a short message) if a booking that it sees has been undone.

The adapter can add such items only in the SDK's input filter, whose changes last for one request. So each *addition* is
stored, in the run's session or else in the log. For every request, the filter calls `RequestRestorer.build_input`:

1. `insert_additions` puts earlier additions back. Each is anchored by the digest of the items before it.
2. `restoring.fetch_additions` compares the items with the log, and returns what is still missing.
3. `_store_missing_items` turns that into a new addition, and stores it before the model can act on it.
"""

import hashlib
import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from epochfence.agents import restoring
from epochfence.agents.fence import Fence
from epochfence.agents.history import ordering, rules
from epochfence.agents.history.history_factory import create_history
from epochfence.agents.history.openai_agents_missing import FILLER, Item, build_missing_items
from epochfence.agents.history.provider_messages import CONTENT_READER, ResponsesFormat, build_text_item, get_text
from epochfence.agents.history.rules import MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import History, HistoryAdditions, Restore
from epochfence.agents.scope.accessors import current_model_call
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.errors import extra
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import HistoryAddition
from epochfence.system.bounded_dict import BoundedDict

with extra("openai-agents"):
    from agents import Session
    from agents.run import CallModelData


_ALL_ITEMS = 2**31 - 1
_MAX_CACHED_REQUESTS = 1024
_ADDITION_RETENTION_MS = 30 * 24 * 3600 * 1000
_FORMAT = ResponsesFormat()


class _InputKind(Enum):
    """How a request's input relates to that of the previous request."""

    EXTENDED = auto()  # the same items and some new ones, as is usual
    HANDED_OFF = auto()  # a handoff to another agent has filtered it
    UNRELATED = auto()  # as after a restart


@dataclass(frozen=True)
class _ModelRequest:
    """What the next request needs to know about this one. `length` and `digest` describe the input items."""

    length: int = 0
    digest: str = ""
    bookmark: str | None = None  # the position in the log up to which the input has been checked
    additions: tuple[HistoryAddition, ...] = ()
    handoff_targets: Collection[str] = ()
    user_text: str | None = None
    turn: Turn | None = None
    sent_items: Sequence[Item] = ()
    """The turn's input items so far. Tracked only with `TurnIds`, and if the provider may be storing the history."""


class _Unchecked(NamedTuple):
    """The part of the conversation that has not been compared with the log yet."""

    bookmark: str | None
    stored_items: list[Item]  # may come from the session, which can hold more than the model sees
    input_items: list[Item]


_LAST_REQUESTS: "WeakKeyDictionary[Fence, BoundedDict[object, _ModelRequest]]" = WeakKeyDictionary()
"""The last request per conversation and sub-agent. Items have no metadata field, so the bookmark is held here."""


class RequestRestorer:
    """Repairs one model request. `turn` identifies the user message that the model is answering."""

    def __init__(
        self, fence: Fence, conversation: str, session: Session | None, data: CallModelData[Any], ids: TurnIds | None
    ) -> None:
        parent_call = current_model_call()
        self._fence = fence
        self._conversation = conversation
        self._data = data
        self._items: list[Item] = data.model_data.input
        self._sub_agent = "" if parent_call is None else parent_call.identity().call_id
        self._session = session if parent_call is None else None
        self._prefix_digests = _hash_prefixes(self._items, self._sub_agent)
        self._last_requests = _LAST_REQUESTS.setdefault(fence, BoundedDict(_MAX_CACHED_REQUESTS))
        self._turn_ids = ids
        self._key = (conversation, self._sub_agent, ids)
        self._sent_items: Sequence[Item] = ()
        self.turn = _find_turn(self._items, ids)
        self._bookmark: str | None = None

    async def end_turn(self, reply: str) -> None:
        """Record that `reply` was the run's final output."""
        turn = self.turn
        latest_turn = _find_turn(self._items)  # `self.turn` dates from the first request, before the run's tool calls
        if turn is not None and latest_turn is not None:
            turn = replace(turn, texts=partial(_merge_last_call, turn, latest_turn))
        await restoring.end_turn(self._fence, History(self._conversation, turn=turn), self._bookmark, reply=reply)
        previous = self._last_requests.pop(self._key, None)
        if previous is not None and self._turn_ids is None:
            # The next run has the same key. It may reuse the bookmark, but must not be mistaken for a handoff.
            self._last_requests[self._key] = replace(previous, handoff_targets=())
        self.turn = None  # a later run without the fence may inherit this object

    async def build_input(self, restore: Restore, invoked: Collection[str]) -> list[Item]:
        """Return the repaired input. `invoked` has the tool_call_ids whose tools were called in this run."""
        previous = self._last_requests.get(self._key, _ModelRequest())
        if self._is_history_at_provider(previous):
            self._drop_resent_items(previous.sent_items)
            # Every remaining item is new, so treat the input as extending an empty one.
            previous = replace(previous, length=0, digest=self._prefix_digests[0], additions=())
        new_items = self._items[previous.length :]
        kind = self._classify_input(previous)
        is_same_turn = kind is _InputKind.HANDED_OFF or (kind is _InputKind.EXTENDED and _find_turn(new_items) is None)
        if is_same_turn and previous.turn is not None:
            self.turn = replace(previous.turn, is_unanswered=False)  # the model has already replied in this turn

        additions = await self._collect_additions(previous, kind)
        full_input = insert_additions(self._items, additions, self._prefix_digests)

        if kind is _InputKind.EXTENDED:
            unchecked = self._get_unchecked_tail(previous, new_items, additions)
        else:
            stored_items = await self._load_full_history(full_input)
            unchecked = _Unchecked(bookmark=None, stored_items=stored_items, input_items=self._items)
        tools = {tool.name for tool in self._data.agent.tools}
        history = build_history(self._conversation, unchecked.bookmark, unchecked.stored_items, full_input, tools)
        history = self._mark_possible_denials(history, unchecked, invoked)
        history = replace(history, turn=self.turn, inserts_earlier_calls=True, begins_run=not is_same_turn)
        # Calls that a handoff removed on purpose come back only as a notice.
        missing = await restoring.fetch_additions(
            self._fence, history, "notes" if kind is _InputKind.HANDED_OFF else restore
        )

        added = await self._store_missing_items(missing, full_input)
        if added:
            additions.append(HistoryAddition(self._prefix_digests[-1], added))
        self._bookmark = missing.bookmark
        self._cache_request(missing.bookmark, additions)
        return self._arrange_for_provider(full_input + added)

    def _classify_input(self, previous: _ModelRequest) -> _InputKind:
        if len(self._items) > previous.length and self._prefix_digests[previous.length] == previous.digest:
            return _InputKind.EXTENDED
        # A filter is not told which run it belongs to, so a handoff must be inferred.
        is_handoff_target = self._data.agent.name in previous.handoff_targets
        if is_handoff_target and _get_last_user_text(self._items) in (None, previous.user_text):
            return _InputKind.HANDED_OFF
        return _InputKind.UNRELATED

    async def _collect_additions(self, previous: _ModelRequest, kind: _InputKind) -> list[HistoryAddition]:
        """A run reads its session only at the start, so additions stored there since must come from `previous`."""
        if self._session is None:
            additions = await self._load_valid_additions()
        else:
            additions = list(previous.additions) if kind is _InputKind.EXTENDED else []
        if kind is _InputKind.HANDED_OFF:
            additions += self._carry_over_notices(previous)
        return additions

    def _get_unchecked_tail(
        self, previous: _ModelRequest, new_items: list[Item], additions: list[HistoryAddition]
    ) -> _Unchecked:
        new_additions = [addition for addition in additions if addition not in previous.additions]
        tail = insert_additions(new_items, new_additions, self._prefix_digests[previous.length :])
        return _Unchecked(previous.bookmark, stored_items=tail, input_items=tail)

    def _mark_possible_denials(self, history: History, unchecked: _Unchecked, invoked: Collection[str]) -> History:
        """Mark new results that no tool produced, as when a user denied approval.

        Another attempt at the turn may have been approved. The session then has the real result too, but the model
        sees only the denial. So for these calls, compare the log with the input instead of the session.
        """
        maybe_denied_ids = ordering.find_unread_result_ids(_FORMAT.wrap_all(unchecked.input_items)).difference(invoked)

        def get_results(tool_call_id: str) -> list[Any]:
            items = self._items if tool_call_id in maybe_denied_ids else unchecked.stored_items
            return _get_results(items, tool_call_id)

        return replace(history, answers_to=get_results, bypassed=maybe_denied_ids)

    def _arrange_for_provider(self, items: list[Item]) -> list[Item]:
        # Without a session, the matching calls may be stored by the provider.
        if self._session is not None:
            items = _drop_unmatched_outputs(items)
        arranged = ordering.arrange_messages(map(_FORMAT.wrap, items), _FORMAT.wrap(FILLER), build_text_item)
        return _FORMAT.unwrap_all(arranged)

    def _is_history_at_provider(self, previous: _ModelRequest) -> bool:
        """Detect the use of `previous_response_id`: a new result comes without its call."""
        if not previous.sent_items or not self._items or self._items[-1] in previous.sent_items:
            return False
        return self._items[-1].get("type") == "function_call_output" and not _has_calls(self._items)

    def _drop_resent_items(self, sent_items: Sequence[Item]) -> None:
        """After a notice, the SDK resends items that the provider already has."""
        self._sent_items = sent_items
        self._items = [item for item in self._items if item not in sent_items]
        self._prefix_digests = _hash_prefixes(self._items, self._sub_agent)

    async def _load_valid_additions(self) -> list[HistoryAddition]:
        """Load the stored additions. At the start of a turn, invalidate any anchored at the end of the input.

        With a short sliding window, two turns can start with identical input but need different additions.
        """
        additions = await load_additions(self._fence, self._conversation)
        older = [addition for addition in additions if addition.history_digest != self._prefix_digests[-1]]
        is_turn_start = self.turn is not None and self.turn.is_unanswered
        if is_turn_start and len(older) < len(additions):
            await self._store_addition([], replaces=True)
            return older
        return additions

    async def _store_addition(self, items: list[Item], *, replaces: bool = False) -> None:
        """Append the items to the conversation's ledger (a list in the log), anchored at the end of the input."""
        fence = self._fence
        addition = HistoryAddition(self._prefix_digests[-1], items, replaces=replaces)
        ledger = fence._bridge.runtime.log.ledger(ledgers.history_additions(fence.qualify_name(""), self._conversation))
        await fence._bridge.run(lambda: ledger.append(addition, keep_ms=_ADDITION_RETENTION_MS), "the conversation")

    def _carry_over_notices(self, previous: _ModelRequest) -> list[HistoryAddition]:
        items = [item for addition in previous.additions for item in addition.items]
        notices = [item for item in items if _FORMAT.wrap(item).kind is MessageKind.NOTICE and item not in self._items]
        return [HistoryAddition(self._prefix_digests[-1], notices)]

    async def _load_full_history(self, full_input: list[Item]) -> list[Item]:
        """Read the entire session, since the run's input may hold only its most recent items."""
        if self._session is None:
            return full_input
        stored: list[Item] = await self._session.get_items(limit=_ALL_ITEMS)
        return stored if len(stored) >= len(self._items) else full_input

    async def _store_missing_items(self, missing: HistoryAdditions, full_input: list[Item]) -> list[Item]:
        added = await build_missing_items(self._data, missing, full_input)
        if not added:
            return added
        if self._session is not None:
            await self._session.add_items(added)
            return added
        try:
            await self._store_addition(added)
        except EntryTooLargeError:
            # Each result fit in the log on its own, so store them separately.
            for index, item in enumerate(added):
                added[index] = await self._store_item(item, missing)
        return added

    async def _store_item(self, item: Item, missing: HistoryAdditions) -> Item:
        try:
            await self._store_addition([item])
        except EntryTooLargeError:
            calls = [
                call
                for call in (*missing.recovered_results, *missing.calls)
                if call.tool_call_id == item.get("call_id")
            ]
            if "output" not in item or not calls:
                raise
            item = {**item, "output": missing.describe_without_result(calls[0])}
            await self._store_addition([item])
        return item

    def _cache_request(self, bookmark: str | None, additions: list[HistoryAddition]) -> None:
        handoffs = self._data.agent.handoffs  # each is a Handoff or an Agent
        self._last_requests[self._key] = _ModelRequest(
            length=len(self._items),
            digest=self._prefix_digests[-1],
            bookmark=bookmark,
            additions=tuple(additions),
            handoff_targets={getattr(target, "agent_name", None) or getattr(target, "name", "") for target in handoffs},
            user_text=_get_last_user_text(self._items),
            turn=self.turn,
            sent_items=[*self._sent_items, *self._items] if self._turn_ids and not _has_calls(self._items) else (),
        )


# ---- additions ------------------------------------------------------------------------------------------------------


async def load_additions(fence: Fence, conversation: str) -> list[HistoryAddition]:
    """Return the additions that sessionless runs in any process stored for this conversation, oldest first."""
    ledger = fence._bridge.runtime.log.ledger(ledgers.history_additions(fence.qualify_name(""), conversation))

    async def read() -> list[HistoryAddition]:
        additions: list[HistoryAddition] = []
        for record in await ledger.read_records(await ledger.fetch_head()):
            if record.entry.replaces:
                additions = [older for older in additions if older.history_digest != record.entry.history_digest]
            if record.entry.items:
                additions.append(record.entry)
        return additions

    return await fence._bridge.run(read, "the conversation")


def insert_additions(
    items: Sequence[Item], additions: Sequence[HistoryAddition], digests: Sequence[str] = ()
) -> list[Item]:
    """Insert each addition at its anchor, skipping items that the run already loaded from its session."""
    index_by_digest = {digest: index for index, digest in enumerate(digests or _hash_prefixes(items, ""))}
    items_by_index: dict[int, list[Item]] = {}
    for addition in additions:
        if (index := index_by_digest.get(addition.history_digest)) is not None:
            inserted = items_by_index.setdefault(index, [])
            inserted += [item for item in addition.items if item not in items[index:] and item not in inserted]
    merged = list(items)
    for index in sorted(items_by_index, reverse=True):
        merged[index:index] = items_by_index[index]
    return merged


def _hash_prefixes(items: Sequence[Item], sub_agent: str) -> list[str]:
    """Return the digest of `items[:n]` for each n from 0. Fields that a session store may drop are ignored."""
    hasher = hashlib.sha256(sub_agent.encode())
    digests = [hasher.hexdigest()[:32]]
    for item in items:
        hasher.update(json.dumps([item.get("role") or item.get("type"), item.get("call_id"), get_text(item)]).encode())
        hasher.update(str(item.get("arguments", "")).encode(errors="replace"))
        digests.append(hasher.hexdigest()[:32])
    return digests


# ---- items ----------------------------------------------------------------------------------------------------------


def _drop_unmatched_outputs(items: Sequence[Item]) -> list[Item]:
    """Drop results whose call the session did not store. The provider would reject every request containing one."""
    call_ids = {item["call_id"] for item in items if item.get("type") == "function_call"}
    return [item for item in items if item.get("type") != "function_call_output" or item["call_id"] in call_ids]


def _has_calls(items: Sequence[Item]) -> bool:
    return any(item.get("type") == "function_call" for item in items)


def _find_turn(items: Sequence[Item], ids: TurnIds | None = None) -> Turn | None:
    return find_current_turn(_FORMAT.wrap_all(items), CONTENT_READER, ids)


def _merge_last_call(turn: Turn, latest_turn: Turn) -> HistoryDigests | None:
    """Return the text digests of `turn`, updated with the last tool call of `latest_turn`."""
    history_digests, latest = turn.get_digests(), latest_turn.get_digests()
    if history_digests is None or latest is None:
        return history_digests
    return replace(history_digests, current=history_digests.current._replace(tool_call=latest.current.tool_call))


def _get_results(items: Sequence[Item], tool_call_id: str) -> list[Any]:
    return [item["output"] for item in items if item.get("call_id") == tool_call_id and "output" in item]


def _get_last_user_text(items: Sequence[Item]) -> str | None:
    return next((get_text(item) for item in reversed(items) if _FORMAT.wrap(item).kind is MessageKind.USER), None)


def build_rewind_history(conversation: str, items: Sequence[Item]) -> History:
    history = build_history(conversation, bookmark=None, unchecked_items=items, full_input=items)
    return replace(history, turn=_find_turn(items), messages=_FORMAT.wrap_all(items))


def build_history(
    conversation: str,
    bookmark: str | None,
    unchecked_items: Sequence[Item],
    full_input: Sequence[Item],
    tools: Collection[str] | None = None,
) -> History:
    calls = [item for item in full_input if item.get("type") == "function_call"]
    tool_by_id = {item["call_id"]: item["name"] for item in calls}
    answered = []
    for item in unchecked_items:
        if item.get("type") == "function_call":
            tool_by_id[item["call_id"]] = item["name"]
        elif item.get("type") == "function_call_output" and not rules.is_placeholder_result(get_text(item)):
            answered.append((item["call_id"], tool_by_id.get(item["call_id"], "")))
    return create_history(
        conversation,
        bookmark,
        seen_results=answered,
        # Notices found in these texts are not repeated.
        visible_texts=[get_text(item) for item in (*unchecked_items, *full_input) if item.get("role") != "assistant"],
        tool_call_ids={item["call_id"] for item in calls},
        tools=tools,
        unanswered_calls=ordering.find_unanswered_calls(map(_FORMAT.wrap, full_input)),
        keeps_ids=False,  # restored calls get new tool_call_ids
        list_calls=lambda: [(item["call_id"], item["name"]) for item in calls],
    )
