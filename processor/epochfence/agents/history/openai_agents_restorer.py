"""Repair the model input of OpenAI Agents, so that it agrees with epochfence's log of tool calls.

Suppose a process books a seat and dies before the result is saved. The next request must show that call and its result,
or the model books again. Likewise, it needs a *notice* (a short message) if a booking that it sees has been undone.

Such items can be added only in the SDK's input filter, whose changes last for one request. So each *addition* is
stored, in the SDK's session or else in the log. For every request, `RequestRestorer.build_input`:

1. Puts earlier additions back. Each is anchored by the digest of the items before it.
2. Compares the items with the log, to find what is still missing.
3. Stores that as a new addition, before the model can act on it.

A *turn* is a user message and everything up to the model's final reply. An input is usually the previous one,
EXTENDED by new items. It is HANDED_OFF if a handoff to another agent has filtered it, and else UNRELATED.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from epochfence.agents import restoring
from epochfence.agents.fence import Fence
from epochfence.agents.history.openai_agents_additions import AdditionLedger, hash_prefixes, insert_additions
from epochfence.agents.history.openai_agents_items import (
    arrange_items,
    build_history,
    drop_unmatched_outputs,
    find_turn,
    find_unread_result_ids,
    get_last_user_text,
    get_results,
    has_calls,
    is_notice,
)
from epochfence.agents.history.openai_agents_missing import Item, build_missing_items
from epochfence.agents.history.turn_digests import HistoryDigests
from epochfence.agents.history.turns import Turn, TurnIds
from epochfence.agents.restoring import History, Restore
from epochfence.agents.scope.accessors import current_model_call
from epochfence.errors import extra
from epochfence.protocol.conventions.ledgers import HistoryAddition
from epochfence.system.bounded_dict import BoundedDict

with extra("openai-agents"):
    from agents import Session
    from agents.run import CallModelData


_ALL_ITEMS = 2**31 - 1
_MAX_CACHED_REQUESTS = 1024
_AS_NOTICE: Restore = "notes"

_LAST_REQUESTS: "WeakKeyDictionary[Fence, BoundedDict[object, _RequestSummary]]" = WeakKeyDictionary()


class _InputChange(Enum):
    """How the input has changed since the previous request."""

    EXTENDED = auto()  # the same items and some new ones, as is usual
    HANDED_OFF = auto()  # a handoff to another agent has filtered it
    UNRELATED = auto()  # as after a restart


@dataclass(frozen=True)
class _RequestSummary:
    """What the next request needs to know about this one. The defaults mean that there was no request."""

    item_count: int = 0
    items_digest: str = ""
    bookmark: str | None = None  # the position in the log up to which the input has been checked
    additions: tuple[HistoryAddition, ...] = ()  # the items that epochfence added to the input
    handoff_targets: Collection[str] = ()
    last_user_text: str | None = None
    turn: Turn | None = None  # identifies the user message being answered
    sent_items: Sequence[Item] = ()  # the turn's input items so far, if the provider may be storing them


class _RequestInput:
    """The input items of one request, compared with the `previous` request.

    The SDK tells its input filter neither which items are new nor whether another agent has taken over.
    """

    def __init__(self, data: CallModelData[Any], previous: _RequestSummary, digest_salt: str) -> None:
        self._agent = data.agent
        self.items: list[Item] = data.model_data.input
        self._items_at_provider = _find_items_at_provider(self.items, previous.sent_items)
        if self._items_at_provider:
            # After epochfence adds a notice, the SDK resends items that the provider already has. Without those,
            # every item is new, as if the previous input had been empty.
            self.items = [item for item in self.items if item not in self._items_at_provider]
            previous = replace(previous, item_count=0, items_digest=hash_prefixes([], digest_salt)[0], additions=())
        self.previous = previous
        self.prefix_digests = hash_prefixes(self.items, digest_salt)  # entry n is the digest of `items[:n]`
        self.digest = self.prefix_digests[-1]
        self.new_items = self.items[previous.item_count :]
        self.change = self._classify_change()

    def _classify_change(self) -> _InputChange:
        if self.new_items and self.prefix_digests[self.previous.item_count] == self.previous.items_digest:
            return _InputChange.EXTENDED
        is_handoff_target = self._agent.name in self.previous.handoff_targets
        if is_handoff_target and get_last_user_text(self.items) in (None, self.previous.last_user_text):
            return _InputChange.HANDED_OFF
        return _InputChange.UNRELATED

    def continues_turn(self) -> bool:
        """Whether the model is still working on the same user message."""
        if self.change is _InputChange.EXTENDED:
            return find_turn(self.new_items) is None
        return self.change is _InputChange.HANDED_OFF

    def list_items_since_previous(self, additions: Sequence[HistoryAddition]) -> list[Item]:
        """Return the new items of an extended input, with those additions that the previous request did not have."""
        new_additions = [addition for addition in additions if addition not in self.previous.additions]
        return insert_additions(self.new_items, new_additions, self.prefix_digests[self.previous.item_count :])

    def summarize(
        self, bookmark: str | None, additions: Sequence[HistoryAddition], turn: Turn | None, *, track_sent_items: bool
    ) -> _RequestSummary:
        handoffs = self._agent.handoffs  # each is a Handoff or an Agent
        # An input that includes tool calls carries its own history, so the provider is not storing that.
        may_be_at_provider = track_sent_items and not has_calls(self.items)
        return _RequestSummary(
            item_count=len(self.items),
            items_digest=self.digest,
            bookmark=bookmark,
            additions=tuple(additions),
            handoff_targets={getattr(target, "agent_name", None) or getattr(target, "name", "") for target in handoffs},
            last_user_text=get_last_user_text(self.items),
            turn=turn,
            sent_items=[*self._items_at_provider, *self.items] if may_be_at_provider else (),
        )


def _find_items_at_provider(items: Sequence[Item], sent_items: Sequence[Item]) -> Sequence[Item]:
    """With `previous_response_id`, the provider stores what was sent. A new result then comes without its call."""
    if not sent_items or not items or items[-1] in sent_items:
        return ()
    is_result_without_call = items[-1].get("type") == "function_call_output" and not has_calls(items)
    return sent_items if is_result_without_call else ()


class RequestRestorer:
    """Repairs one model request. `turn_ids` is set if the application gives its turns ids of its own."""

    def __init__(
        self,
        fence: Fence,
        conversation: str,
        session: Session | None,
        data: CallModelData[Any],
        turn_ids: TurnIds | None,
    ) -> None:
        self._fence = fence
        self._conversation = conversation
        self._data = data
        self._has_turn_ids = turn_ids is not None
        # A sub-agent runs inside a tool call. It shares its parent's conversation, but not its items or its session.
        parent_tool_call = current_model_call()
        sub_agent_id = "" if parent_tool_call is None else parent_tool_call.identity().call_id
        self._session = session if parent_tool_call is None else None
        self._last_requests = _LAST_REQUESTS.setdefault(fence, BoundedDict(_MAX_CACHED_REQUESTS))
        self._cache_key = (conversation, sub_agent_id, turn_ids)
        previous = self._last_requests.get(self._cache_key, _RequestSummary())
        self._input = _RequestInput(data, previous, digest_salt=sub_agent_id)
        self._bookmark: str | None = None  # the position in the log up to which the input has been checked
        self.turn = find_turn(data.model_data.input, turn_ids)

    async def build_input(self, mode: Restore, invoked_ids: Collection[str]) -> list[Item]:
        """Return the repaired input.

        `mode` says whether to show lost calls as tool calls or as a notice. `invoked_ids` has the tool_call_ids whose
        tools the SDK has invoked since the last request.
        """
        previous_turn = self._input.previous.turn
        if previous_turn is not None and self._input.continues_turn():
            self.turn = replace(previous_turn, is_unanswered=False)  # the model has already replied in this turn
        if self._input.change is _InputChange.HANDED_OFF:
            mode = _AS_NOTICE  # the handoff may have removed the calls on purpose

        additions = await self._collect_earlier_additions()
        items = insert_additions(self._input.items, additions, self._input.prefix_digests)

        history = await self._describe_history(items, additions, invoked_ids)
        missing = await restoring.restored(self._fence, history, mode)

        if added_items := await build_missing_items(self._data, missing, items):
            if self._session is None:
                added_items = await self._open_ledger().store(self._input.digest, added_items, missing)
            else:
                await self._session.add_items(added_items)
            additions.append(HistoryAddition(self._input.digest, added_items))
            items = items + added_items

        self._bookmark = missing.bookmark
        # The next request compares its input with this summary. The sent items matter if the provider stores the chat.
        summary = self._input.summarize(self._bookmark, additions, self.turn, track_sent_items=self._has_turn_ids)
        self._last_requests[self._cache_key] = summary
        if self._session is not None:  # without a session, the matching calls may be stored by the provider
            items = drop_unmatched_outputs(items)
        return arrange_items(items)

    async def end_turn(self, reply: str) -> None:
        """Log the final reply and how much of the log the model has seen.

        The turn's calls would otherwise look lost in an application that saves only the text of its chats.
        """
        turn = self.turn
        latest_turn = find_turn(self._input.items)
        if turn is not None and latest_turn is not None:
            get_text_digests = partial(_refresh_digests, turn, latest_turn)
            turn = replace(turn, texts=get_text_digests)
        await restoring.end_turn(self._fence, History(self._conversation, turn=turn), self._bookmark, reply=reply)
        previous = self._last_requests.pop(self._cache_key, None)
        if previous is not None and not self._has_turn_ids:
            # The next agent run has the same cache key, and may reuse the bookmark. Clear the agents that this one
            # could hand off to, or a new run of one of them would be mistaken for a handoff.
            self._last_requests[self._cache_key] = replace(previous, handoff_targets=())
        self.turn = None  # a later, unfenced agent run may inherit this object through a context variable

    def _open_ledger(self) -> AdditionLedger:
        return AdditionLedger(self._fence, self._conversation)

    async def _collect_earlier_additions(self) -> list[HistoryAddition]:
        previous_additions = self._input.previous.additions
        if self._session is None:
            additions = await self._load_additions_from_log()
        else:
            # The SDK reads its session only when an agent run starts, so the input lacks what was stored there since.
            additions = list(previous_additions) if self._input.change is _InputChange.EXTENDED else []
        if self._input.change is _InputChange.HANDED_OFF:
            # The old anchors do not match the filtered input. Move the notices to its end.
            added_items = [item for addition in previous_additions for item in addition.items]
            notices = [item for item in added_items if is_notice(item) and item not in self._input.items]
            additions.append(HistoryAddition(self._input.digest, notices))
        return additions

    async def _load_additions_from_log(self) -> list[HistoryAddition]:
        """Load the stored additions. At the start of a turn, discard any anchored at the end of the input.

        With a short sliding window, two turns can start with identical input but need different additions.
        """
        additions = await self._open_ledger().load()
        older = [addition for addition in additions if addition.history_digest != self._input.digest]
        is_turn_start = self.turn is not None and self.turn.is_unanswered
        if is_turn_start and len(older) < len(additions):
            await self._open_ledger().discard(self._input.digest)
            return older
        return additions

    async def _describe_history(
        self, items: list[Item], additions: list[HistoryAddition], invoked_ids: Collection[str]
    ) -> History:
        """Summarize `items`, the input with its earlier additions, for the comparison with the log."""
        if self._input.change is _InputChange.EXTENDED:  # continue where the previous comparison stopped
            bookmark = self._input.previous.bookmark
            unchecked_items = self._input.list_items_since_previous(additions)
            new_result_ids = find_unread_result_ids(unchecked_items)
        else:
            bookmark = None
            unchecked_items = await self._load_entire_conversation(items)
            new_result_ids = find_unread_result_ids(self._input.items)
        # A result that no tool produced may be a user's denial of approval.
        maybe_denied_ids = new_result_ids.difference(invoked_ids)

        def get_results_to_verify(tool_call_id: str) -> list[Any]:
            # If another attempt at a denied call was approved, the session has the real result too, but the model
            # sees only the denial. So for such a call, check the model's input.
            return get_results(self._input.items if tool_call_id in maybe_denied_ids else unchecked_items, tool_call_id)

        try:
            tools = {tool.name for tool in self._data.agent.tools}
        except AttributeError as error:
            error.add_note(
                "Agent(tools=…) takes tool objects: write fenced_tool(function, fence) for each @fenced function, "
                "and function_tool(function) for the others."
            )
            raise
        return build_history(
            self._conversation,
            bookmark,
            unchecked_items,
            items,
            tools,
            get_unverified_results=get_results_to_verify,
            unverified_result_ids=maybe_denied_ids,
            turn=self.turn,
            inserts_earlier_calls=True,  # a lost call that predates the latest user message is inserted before it
            is_first_request=not self._input.continues_turn(),
        )

    async def _load_entire_conversation(self, items: list[Item]) -> list[Item]:
        """Read the entire session, since the input may hold only its most recent items."""
        if self._session is None:
            return items
        stored: list[Item] = await self._session.get_items(limit=_ALL_ITEMS)
        return stored if len(stored) >= len(self._input.items) else items


def _refresh_digests(turn: Turn, latest_turn: Turn) -> HistoryDigests | None:
    """Return the digests by which `turn` is recognized in a saved chat, brought up to date.

    They include the turn's last tool call, but `turn` dates from the first request, when there was none yet.
    """
    history_digests, latest = turn.texts(), latest_turn.texts()
    if history_digests is None or latest is None:
        return history_digests
    return replace(history_digests, current=history_digests.current._replace(tool_call=latest.current.tool_call))
