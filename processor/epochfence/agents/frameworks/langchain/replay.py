"""Replay lost tool results through a LangGraph graph, each at most once.

Suppose that `book` succeeds, and the process dies before LangGraph saves the result. epochfence's log still has it, but
it cannot simply be inserted: it must pass through the application's other middleware (for redaction, say), and one
middleware cannot invoke another's hooks. So it is *replayed*:

1. Instead of calling the model, the model node returns a *replay message*, an AIMessage that requests the call again.
2. The graph routes that to the tool node, which returns the logged result without executing the tool.
3. The model node executes again, finds nothing left to replay, and calls the model.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import takewhile
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from epochfence.agents.fence import Fence
from epochfence.agents.frameworks.langchain.langgraph_runs import get_agent_key, get_or_create_run
from epochfence.agents.frameworks.langchain.messages import (
    HAS_ORIGINAL_CALL,
    HAS_OTHER_RESULT,
    NOTE_TEXT,
    REPLAY_KEY,
    SUCCESSFUL_CALL_ID,
    get_messages,
)
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.restoring import Restored
from epochfence.calls.conversation.exclusive_runs import ExclusiveRun
from epochfence.errors import extra
from epochfence.system.bounded_dict import BoundedDict

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage
    from langchain_core.runnables import RunnableConfig


_MAX_AGENTS = 1024

# By fence, agent and tool_call_id. The results must stay out of the graph state until other middleware has seen them.
_STARTED_REPLAYS: "WeakKeyDictionary[Fence, BoundedDict[object, dict[str, MissedCall]]]" = WeakKeyDictionary()

_STARTED_TOOL_CALL_IDS_BY_RUN: "WeakKeyDictionary[ExclusiveRun, set[str]]" = WeakKeyDictionary()


class _UnfinishedReplay(NamedTuple):
    """A run has taken step 1 for this call, but not step 3."""

    run_id: str
    turn: str
    tool_call_id: str


_UNFINISHED_REPLAYS: "WeakKeyDictionary[Fence, BoundedDict[object, list[_UnfinishedReplay]]]" = WeakKeyDictionary()


def _find_failed_ids(unfinished: Sequence[_UnfinishedReplay], turn: str) -> set[str]:
    """Return the calls whose replay has ended a run, as when a middleware raises. It would end every later run too.

    One unfinished replay in the same turn proves nothing, because the run of a double submit may still be at it.
    """
    counts = Counter(replay.tool_call_id for replay in unfinished)
    return {replay.tool_call_id for replay in unfinished if replay.turn != turn or counts[replay.tool_call_id] > 1}


class ReplayTracker:
    """Holds one agent's replayed calls from step 1 to step 3. All instances for that agent share their state."""

    def __init__(self, fence: Fence, config: RunnableConfig) -> None:
        self._calls_by_agent = _STARTED_REPLAYS.setdefault(fence, BoundedDict(_MAX_AGENTS))
        self._unfinished_by_agent = _UNFINISHED_REPLAYS.setdefault(fence, BoundedDict(_MAX_AGENTS))
        self._agent_key = get_agent_key(config)
        self._run = get_or_create_run(config)
        self._turn = str(config.get("configurable", {}).get("turn"))
        if self._run is not None and (unfinished := self._unfinished_by_agent.get(self._agent_key, [])):
            # This run is back at the model node.
            unfinished[:] = [replay for replay in unfinished if replay.run_id != self._run.id]

    def start(
        self, additions: Restored, messages: Sequence[BaseMessage], excluded_tools: Collection[str]
    ) -> AIMessage | None:
        """Step 1: return the replay message for what `messages` lack, or None if there is nothing to replay.

        `additions` has the logged calls to insert with their results (`calls`), and those still `in_place` that
        lack a result. `excluded_tools` are the `return_direct` ones, whose replay would end the graph before step 3.
        """
        started = self._calls_by_agent.get(self._agent_key, {})
        replayed_ids = set(started)
        unfinished = self._unfinished_by_agent.get(self._agent_key, [])
        run = self._run
        if run is not None:
            # What an older run has replayed is lost with that run.
            completed_ids = _find_trailing_result_ids(messages)
            started_by_this_run = _STARTED_TOOL_CALL_IDS_BY_RUN.get(run, ())
            replayed_ids &= completed_ids.union(started_by_this_run, _find_failed_ids(unfinished, self._turn))
        calls = _select_calls(additions, replayed_ids, excluded_tools)
        if not calls:
            return None
        self._calls_by_agent[self._agent_key] = started | {call.tool_call_id: call for call in calls}
        if run is not None:
            _STARTED_TOOL_CALL_IDS_BY_RUN.setdefault(run, set()).update(call.tool_call_id for call in calls)
            new_replays = [_UnfinishedReplay(run.id, self._turn, call.tool_call_id) for call in calls]
            self._unfinished_by_agent[self._agent_key] = unfinished + new_replays
        return build_replay_message(calls, original_call_ids={call.tool_call_id for call in additions.in_place})

    def clear(self) -> None:
        """Step 3: release the calls once the model has replied."""
        self._calls_by_agent.pop(self._agent_key, None)
        self._unfinished_by_agent.pop(self._agent_key, None)


def is_replayed_call(state: Any, tool_call_id: str | None) -> bool:
    """Step 2: return whether a tool call comes from a replay message, in which case the tool must not run."""
    for message in reversed(get_messages(state)):
        if any(call["id"] == tool_call_id for call in getattr(message, "tool_calls", ())):
            return REPLAY_KEY in message.response_metadata
    return False


def find_replayed_call(fence: Fence, config: RunnableConfig, tool_call_id: str | None) -> MissedCall | None:
    """Step 2: return the call with its logged result, or None if another process started the replay."""
    return _STARTED_REPLAYS.get(fence, BoundedDict(0)).get(get_agent_key(config), {}).get(tool_call_id or "")


def build_replay_message(calls: Sequence[MissedCall], original_call_ids: Collection[str] = ()) -> AIMessage:
    """`original_call_ids` names the calls that are still in the history, and lack only their result."""
    tool_calls = [{"name": call.name, "args": call.arguments, "id": call.tool_call_id} for call in calls]
    # Later model requests read this to drop duplicate calls, and to explain a replay to the model.
    metadata = {
        call.tool_call_id: {
            NOTE_TEXT: call.note,
            HAS_ORIGINAL_CALL: call.tool_call_id in original_call_ids,
            SUCCESSFUL_CALL_ID: call.call_id if call.error is None else None,
            HAS_OTHER_RESULT: call.is_closed,
        }
        for call in calls
    }
    return AIMessage("", tool_calls=tool_calls, response_metadata={REPLAY_KEY: metadata})


def group_by_turn(calls: Sequence[MissedCall]) -> list[list[MissedCall]]:
    """Split the calls into those made before and after the latest user message. Each group needs its own message."""
    earlier = [call for call in calls if call.is_earlier]
    current = [call for call in calls if not call.is_earlier]
    return [group for group in (earlier, current) if group]


def _select_calls(
    additions: Restored, replayed_ids: Collection[str], excluded_tools: Collection[str]
) -> list[MissedCall]:
    """Select the successful calls for one replay message. The node's next execution replays any other group."""
    calls = [*additions.in_place, *additions.calls]
    not_replayed = [call for call in calls if call.tool_call_id not in replayed_ids]
    replayable = [call for call in not_replayed if call.error is None and call.name not in excluded_tools]
    return group_by_turn(replayable)[0] if replayable else []


def _find_trailing_result_ids(messages: Sequence[Any]) -> set[str]:
    return {result.tool_call_id for result in takewhile(lambda message: message.type == "tool", reversed(messages))}
