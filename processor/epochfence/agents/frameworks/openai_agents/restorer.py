"""Add lost tool calls to the model input of OpenAI Agents, from epochfence's log of calls.

Suppose a process books a seat and dies before the result is saved. Unless the model sees that call, it books again:

    the SDK's input    user: "Book seat 12"
    our addition       book(seat=12), and its result

An addition can also be a text note, such as "book(seat=12) was undone". The SDK lets us edit its input for only one
request, so additions are saved: in the SDK's `Session` if the application uses one, and otherwise in the log.

For each model request, the adapter's input filter creates a `RequestRestorer` and calls `build_input`. After the final
reply to a user message, which ends the *turn*, the agent's `on_end` hook calls `end_turn` on the last restorer.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from epochfence.agents import restoring
from epochfence.agents.fence import Fence
from epochfence.agents.frameworks.openai_agents.additions import AdditionStore, insert_additions
from epochfence.agents.frameworks.openai_agents.input import InputChange, RequestInput
from epochfence.agents.frameworks.openai_agents.items import (
    build_history,
    drop_unmatched_outputs,
    find_result_ids_since_last_reply,
    find_turn,
    flag_denials_for_verification,
    is_note,
    order_for_provider,
)
from epochfence.agents.frameworks.openai_agents.missing import Item, build_missing_items
from epochfence.agents.history.turns import TurnIds
from epochfence.agents.restoring import History, Restore
from epochfence.agents.scope.accessors import current_model_call
from epochfence.calls.ledgers import HistoryAddition
from epochfence.errors import extra

with extra("openai-agents"):
    from agents import Session
    from agents.run import CallModelData


_ALL_ITEMS = 2**31 - 1


class RequestRestorer:
    """Repairs one model request. `turn_ids` may be None in a sub-agent."""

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
        # A sub-agent runs inside a tool call. It shares its parent's conversation, but not its items or its session.
        parent_tool_call = current_model_call()
        sub_agent_id = "" if parent_tool_call is None else parent_tool_call.identity().call_id
        self._session = session if parent_tool_call is None else None
        self._input = RequestInput(data, fence, conversation, sub_agent_id, turn_ids)
        self._bookmark: str | None = None  # the position in the log up to which the input has been checked
        self.turn = find_turn(data.model_data.input, turn_ids)
        """Identifies the user message being answered."""

    async def build_input(self, mode: Restore, invoked_ids: Collection[str]) -> list[Item]:
        """Return the input with all additions. `mode` says whether to show lost calls as "calls" or as "notes".

        `invoked_ids` has the tool_call_ids whose tools the SDK has invoked since the last request.
        """
        previous_turn = self._input.previous.turn
        if previous_turn is not None and self._input.is_same_turn():
            self.turn = replace(previous_turn, is_unanswered=False)  # the model replied to the previous request
        if self._input.change_since_previous is InputChange.FILTERED_BY_HANDOFF:
            mode = "notes"  # the handoff to this agent may have removed the calls on purpose

        # 1. Put the earlier additions back.
        additions = await self._collect_earlier_additions()
        items = insert_additions(self._input.items, additions, self._input.prefix_digests)

        # 2. Ask the log what is still missing.
        history = await self._build_history(items, additions, invoked_ids)
        missing = await restoring.restored(self._fence, history, mode)

        # 3. Save that as a new addition, before the model can act on it.
        if added_items := await build_missing_items(self._data, missing, items):
            if self._session is None:
                store = AdditionStore(self._fence, self._conversation)
                added_items = await store.store(self._input.digest, added_items, missing)
            else:
                await self._session.add_items(added_items)
            additions.append(HistoryAddition(self._input.digest, added_items))
            items = items + added_items

        self._bookmark = missing.bookmark
        self._input.remember_for_next_request(self._bookmark, additions, self.turn)
        if self._session is not None:  # otherwise OpenAI may hold an output's call, under `previous_response_id`
            items = drop_unmatched_outputs(items)
        return order_for_provider(items)

    async def end_turn(self) -> None:
        """Log that the model had seen all calls up to the bookmark when it gave its final reply.

        An application may save only the text of a chat, so that this turn's calls would look lost in the next one.
        The next turn finds this log entry by the turn's id, and skips those calls.
        """
        await restoring.end_turn(self._fence, History(self._conversation, turn=self.turn), self._bookmark)
        self._input.mark_turn_ended()
        self.turn = None  # an unrelated agent run may inherit this object through a context variable

    async def _collect_earlier_additions(self) -> list[HistoryAddition]:
        previous_additions = self._input.previous.additions
        if self._session is None:
            additions = await self._load_additions_from_log()
        else:
            # The SDK reads its session only when an agent run starts, so the input lacks what was stored there since.
            extends_previous = self._input.change_since_previous is InputChange.ITEMS_APPENDED
            additions = list(previous_additions) if extends_previous else []
        if self._input.change_since_previous is InputChange.FILTERED_BY_HANDOFF:
            # The saved digests match no place in the filtered input, so move the notes to its end.
            added_items = [item for addition in previous_additions for item in addition.items]
            notes = [item for item in added_items if is_note(item) and item not in self._input.items]
            additions.append(HistoryAddition(self._input.digest, notes))
        return additions

    async def _load_additions_from_log(self) -> list[HistoryAddition]:
        """Load the saved additions. At the start of a turn, discard any that were made for this exact input.

        With a short sliding window, two turns can start with identical input but need different additions.
        """
        store = AdditionStore(self._fence, self._conversation)
        additions = await store.load()
        older = [addition for addition in additions if addition.history_digest != self._input.digest]
        is_turn_start = self.turn is not None and self.turn.is_unanswered
        if is_turn_start and len(older) < len(additions):
            await store.discard(self._input.digest)
            return older
        return additions

    async def _build_history(
        self, input_with_additions: list[Item], additions: list[HistoryAddition], invoked_ids: Collection[str]
    ) -> History:
        """Summarize the input for the comparison with the log."""
        if self._input.change_since_previous is InputChange.ITEMS_APPENDED:
            bookmark = self._input.previous.bookmark  # continue where the previous comparison stopped
            unchecked_items = self._input.list_items_since_previous(additions)
            denial_candidates = unchecked_items
        else:  # FILTERED_BY_HANDOFF or UNRELATED: start over
            bookmark = None
            unchecked_items = await self._load_entire_conversation(input_with_additions)
            denial_candidates = self._input.items  # not the whole session: a denial matters only if the model sees it
        history = build_history(
            self._conversation,
            bookmark,
            unchecked_items=unchecked_items,
            full_input=input_with_additions,
            tools=self._get_tool_names(),
            turn=self.turn,
            inserts_earlier_calls=True,
            is_first_request=self._is_first_request(),
        )
        # A result whose tool the SDK has not invoked may be a user's denial.
        maybe_denied_ids = find_result_ids_since_last_reply(denial_candidates).difference(invoked_ids)
        return flag_denials_for_verification(history, maybe_denied_ids, self._input.items, unchecked_items)

    def _is_first_request(self) -> bool:
        """The sub-agents of one tool call share a previous request, so it may be another's. Their input tells."""
        if self._input.is_same_turn():
            return False
        return current_model_call() is None or any(item.get("role") == "user" for item in self._input.items[-1:])

    def _get_tool_names(self) -> set[str]:
        return {tool.name for tool in self._data.agent.tools}

    async def _load_entire_conversation(self, items: list[Item]) -> list[Item]:
        """Read the entire session, since the input may hold only its most recent items."""
        if self._session is None:
            return items
        stored: list[Item] = await self._session.get_items(limit=_ALL_ITEMS)
        # The model never sees a result whose call the session has lost, so that call must be restored.
        return drop_unmatched_outputs(stored if len(stored) >= len(self._input.items) else items)
