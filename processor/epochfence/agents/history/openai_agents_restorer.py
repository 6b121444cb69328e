"""Repair the model input of OpenAI Agents, so that it agrees with epochfence's log of tool calls.

Suppose a process books a seat and dies before the result is saved. The next request must show that call and its result,
or the model books again. Likewise, it needs a *note* (a short message) if a booking that it sees has been undone.

Such items can be added only in the SDK's input filter, whose changes last for one request. So each *addition* is
stored, in the SDK's session or else in the log. For every request, `RequestRestorer.build_input`:

1. Puts earlier additions back. Each is anchored by the digest of the items before it.
2. Compares the items with the log, to find what is still missing.
3. Stores that as a new addition, before the model can act on it.

A *turn* is a user message and everything up to the model's final reply. An input is usually the previous one,
EXTENDED by new items. It is HANDED_OFF if a handoff to another agent has filtered it, and else UNRELATED.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

from epochfence.agents import restoring
from epochfence.agents.fence import Fence
from epochfence.agents.history.openai_agents_additions import AdditionStore, insert_additions
from epochfence.agents.history.openai_agents_input import InputChange, RequestInput, RequestSummary
from epochfence.agents.history.openai_agents_items import (
    build_history,
    drop_unmatched_outputs,
    find_result_ids_since_last_reply,
    find_turn,
    get_results,
    is_note,
    order_for_provider,
)
from epochfence.agents.history.openai_agents_missing import Item, build_missing_items
from epochfence.agents.history.turns import TurnIds, with_last_tool_call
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

_LAST_REQUESTS: "WeakKeyDictionary[Fence, BoundedDict[object, RequestSummary]]" = WeakKeyDictionary()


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
        previous = self._last_requests.get(self._cache_key, RequestSummary())
        self._input = RequestInput(data, previous, digest_salt=sub_agent_id)
        self._bookmark: str | None = None  # the position in the log up to which the input has been checked
        self.turn = find_turn(data.model_data.input, turn_ids)

    async def build_input(self, mode: Restore, invoked_ids: Collection[str]) -> list[Item]:
        """Return the repaired input.

        `mode` says whether to show lost calls as tool calls or as a note. `invoked_ids` has the tool_call_ids whose
        tools the SDK has invoked since the last request.
        """
        previous_turn = self._input.previous.turn
        if previous_turn is not None and self._input.continues_turn():
            self.turn = replace(previous_turn, is_unanswered=False)  # the model has already replied in this turn
        if self._input.change is InputChange.HANDED_OFF:
            mode = "notes"  # the handoff may have removed the calls on purpose

        additions = await self._collect_earlier_additions()
        items = insert_additions(self._input.items, additions, self._input.prefix_digests)

        history = await self._describe_history(items, additions, invoked_ids)
        missing = await restoring.restored(self._fence, history, mode)

        if added_items := await build_missing_items(self._data, missing, items):
            if self._session is None:
                added_items = await self._open_addition_store().store(self._input.digest, added_items, missing)
            else:
                await self._session.add_items(added_items)
            additions.append(HistoryAddition(self._input.digest, added_items))
            items = items + added_items

        self._bookmark = missing.bookmark
        # The next request compares its input with this summary. A chat that the provider stores needs turn ids, since
        # its text is not in the input. So only with those can the sent items matter.
        summary = self._input.summarize(self._bookmark, additions, self.turn, track_sent_items=self._has_turn_ids)
        self._last_requests[self._cache_key] = summary
        if self._session is not None:  # without a session, the matching calls may be stored by the provider
            items = drop_unmatched_outputs(items)
        return order_for_provider(items)

    async def end_turn(self, reply: str) -> None:
        """Log the final reply and how much of the log the model has seen.

        The turn's calls would otherwise look lost in an application that saves only the text of its chats.
        """
        turn = self.turn
        latest_turn = find_turn(self._input.items)
        if turn is not None and latest_turn is not None:
            # `turn` dates from the first request, but a saved turn is also recognized by its last tool call.
            turn = with_last_tool_call(turn, latest_turn)
        await restoring.end_turn(self._fence, History(self._conversation, turn=turn), self._bookmark, reply=reply)
        previous = self._last_requests.pop(self._cache_key, None)
        if previous is not None and not self._has_turn_ids:
            # The next agent run has the same cache key, and may reuse the bookmark. Clear the agents that this one
            # could hand off to, or a new run of one of them would be mistaken for a handoff.
            self._last_requests[self._cache_key] = replace(previous, handoff_targets=())
        self.turn = None  # a later, unfenced agent run may inherit this object through a context variable

    def _open_addition_store(self) -> AdditionStore:
        return AdditionStore(self._fence, self._conversation)

    async def _collect_earlier_additions(self) -> list[HistoryAddition]:
        previous_additions = self._input.previous.additions
        if self._session is None:
            additions = await self._load_additions_from_log()
        else:
            # The SDK reads its session only when an agent run starts, so the input lacks what was stored there since.
            additions = list(previous_additions) if self._input.change is InputChange.EXTENDED else []
        if self._input.change is InputChange.HANDED_OFF:
            # The old anchors do not match the filtered input. Move the notes to its end.
            added_items = [item for addition in previous_additions for item in addition.items]
            notes = [item for item in added_items if is_note(item) and item not in self._input.items]
            additions.append(HistoryAddition(self._input.digest, notes))
        return additions

    async def _load_additions_from_log(self) -> list[HistoryAddition]:
        """Load the stored additions. At the start of a turn, discard any anchored at the end of the input.

        With a short sliding window, two turns can start with identical input but need different additions.
        """
        additions = await self._open_addition_store().load()
        older = [addition for addition in additions if addition.history_digest != self._input.digest]
        is_turn_start = self.turn is not None and self.turn.is_unanswered
        if is_turn_start and len(older) < len(additions):
            await self._open_addition_store().discard(self._input.digest)
            return older
        return additions

    async def _describe_history(
        self, items: list[Item], additions: list[HistoryAddition], invoked_ids: Collection[str]
    ) -> History:
        """Summarize `items`, the input with its earlier additions, for the comparison with the log."""
        if self._input.change is InputChange.EXTENDED:  # continue where the previous comparison stopped
            bookmark = self._input.previous.bookmark
            unchecked_items = self._input.list_items_since_previous(additions)
            new_result_ids = find_result_ids_since_last_reply(unchecked_items)
        else:
            bookmark = None
            unchecked_items = await self._load_entire_conversation(items)
            new_result_ids = find_result_ids_since_last_reply(self._input.items)
        # A result that no tool produced may be a user's denial of approval.
        maybe_denied_ids = new_result_ids.difference(invoked_ids)

        def get_results_to_check(tool_call_id: str) -> list[Any]:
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
            unchecked_items=unchecked_items,
            full_input=items,
            tools=tools,
            get_results_to_check=get_results_to_check,
            maybe_denied_ids=maybe_denied_ids,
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
