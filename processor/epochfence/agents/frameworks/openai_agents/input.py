"""Compare the input of an OpenAI Agents model request with that of the previous request.

The SDK tells its input filter neither which items are new, nor whether another agent has taken over. So each request
leaves a `RequestSummary` with a digest of its items. If the next input starts with the same items, only the rest are
new, and only they need to be compared with the log to find tool calls that a crash has lost.

With `previous_response_id`, OpenAI's server stores the chat, and an input should have only new items. But once
epochfence has added an item, the SDK resends old ones. These *server-stored* items are dropped:

    request 1    user: "Book seat 12"
    request 2    user: "Book seat 12" (dropped), the result of `book` (whose call only the server has)
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any
from weakref import WeakKeyDictionary

from epochfence.agents.fence import Fence
from epochfence.agents.frameworks.openai_agents.additions import hash_prefixes, insert_additions
from epochfence.agents.frameworks.openai_agents.items import find_turn, get_last_user_text, has_calls
from epochfence.agents.frameworks.openai_agents.missing import Item
from epochfence.agents.history.turns import Turn, TurnIds
from epochfence.calls.ledgers import HistoryAddition
from epochfence.errors import extra
from epochfence.system.bounded_dict import BoundedDict

with extra("openai-agents"):
    from agents.run import CallModelData


class InputChange(Enum):
    """How the input has changed since the previous request. The *turn* is the work on the latest user message."""

    ITEMS_APPENDED = auto()  # the usual case. The same turn, unless a new item is the user's
    FILTERED_BY_HANDOFF = auto()  # another agent took over the same turn, with other items
    UNRELATED = auto()  # a new turn, as after a restart or with a trimmed history


@dataclass(frozen=True)
class RequestSummary:
    """What the next request needs to know about this one. The defaults mean that there was no request."""

    item_count: int = 0
    items_digest: str = ""
    bookmark: str | None = None  # the position in the log up to which the input has been checked
    additions: tuple[HistoryAddition, ...] = ()  # the lost calls and notices that epochfence added to the input
    handoff_targets: Collection[str] = ()
    last_user_text: str | None = None
    turn: Turn | None = None  # identifies the user message being answered
    sent_items: Sequence[Item] = ()  # the turn's input items so far, if the server may be storing them


_MAX_CACHED_REQUESTS = 1024
_LAST_REQUESTS: "WeakKeyDictionary[Fence, BoundedDict[object, RequestSummary]]" = WeakKeyDictionary()


class RequestInput:
    """The input items of one request. `turn_ids` has the application's ids for this turn and the last, if any."""

    def __init__(
        self, data: CallModelData[Any], fence: Fence, conversation: str, sub_agent_id: str, turn_ids: TurnIds | None
    ) -> None:
        self._last_requests = _LAST_REQUESTS.setdefault(fence, BoundedDict(_MAX_CACHED_REQUESTS))
        self._cache_key = (conversation, sub_agent_id, turn_ids)
        previous = self._last_requests.get(self._cache_key, RequestSummary())
        self._agent = data.agent
        self.items: list[Item] = data.model_data.input
        self._server_stored_items = _find_server_stored_items(self.items, previous.sent_items)
        if self._server_stored_items:
            # Every remaining item is new, as if the previous input had been empty.
            self.items = [item for item in self.items if item not in self._server_stored_items]
            previous = replace(previous, item_count=0, items_digest=hash_prefixes([], sub_agent_id)[0], additions=())
        self.previous = previous
        self.prefix_digests = hash_prefixes(self.items, salt=sub_agent_id)  # entry n is the digest of `items[:n]`
        self.digest = self.prefix_digests[-1]
        self._appended_items = self.items[previous.item_count :]  # meaningful only for ITEMS_APPENDED
        self.change_since_previous = self._classify_change()

    def _classify_change(self) -> InputChange:
        if self._appended_items and self.prefix_digests[self.previous.item_count] == self.previous.items_digest:
            return InputChange.ITEMS_APPENDED
        is_handoff_target = self._agent.name in self.previous.handoff_targets
        if is_handoff_target and get_last_user_text(self.items) in (None, self.previous.last_user_text):
            return InputChange.FILTERED_BY_HANDOFF
        return InputChange.UNRELATED

    def is_same_turn(self) -> bool:
        if self.change_since_previous is InputChange.ITEMS_APPENDED:
            return find_turn(self._appended_items) is None  # no new user message
        return self.change_since_previous is InputChange.FILTERED_BY_HANDOFF

    def list_items_since_previous(self, additions: Sequence[HistoryAddition]) -> list[Item]:
        """For ITEMS_APPENDED: return the new items, with those additions that the previous request did not have."""
        new_additions = [addition for addition in additions if addition not in self.previous.additions]
        return insert_additions(self._appended_items, new_additions, self.prefix_digests[self.previous.item_count :])

    def remember_for_next_request(
        self, bookmark: str | None, additions: Sequence[HistoryAddition], turn: Turn | None
    ) -> None:
        """Call this once the input has been compared with the log, before the request is sent."""
        handoffs = self._agent.handoffs  # each is a Handoff or an Agent
        may_be_server_stored = not has_calls(self.items)  # the server would have the tool calls
        self._last_requests[self._cache_key] = RequestSummary(
            item_count=len(self.items),
            items_digest=self.digest,
            bookmark=bookmark,
            additions=tuple(additions),
            handoff_targets={getattr(target, "agent_name", None) or getattr(target, "name", "") for target in handoffs},
            last_user_text=get_last_user_text(self.items),
            turn=turn,
            sent_items=[*self._server_stored_items, *self.items] if may_be_server_stored else (),
        )

    def mark_turn_ended(self) -> None:
        """Call this on a turn's last request, after the model's final reply."""
        self._last_requests.pop(self._cache_key, None)


def _find_server_stored_items(items: Sequence[Item], sent_items: Sequence[Item]) -> Sequence[Item]:
    """Return `sent_items` if a new result comes without its call, which shows that the server stores the chat."""
    if not sent_items or not items or items[-1] in sent_items:
        return ()
    is_result_without_call = items[-1].get("type") == "function_call_output" and not has_calls(items)
    return sent_items if is_result_without_call else ()
