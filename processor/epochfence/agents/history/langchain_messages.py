"""Restore lost tool calls and add notices to a LangChain message history.

A call is *lost* if the log has it but the history lacks its result, as after a crash. A restored result must pass
through all other middleware (for redaction, say), but one middleware cannot invoke another's hooks. So the result is
replayed through the graph:

1. Instead of calling the model, the model node returns a *replay message*: an AIMessage that requests the lost calls.
2. The graph routes them to the tools. Each fenced tool returns its recorded result without running.
3. The model node runs again, reorders the messages (see `rules`), adds the notice and calls the model.

A result is restored *in place* if the history still has the original call. The *bookmark* is a cursor into the
conversation's log, saved in the graph state and on each model reply. `History` describes the messages to the
`restoring` module, which returns the additions as `Restored`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, lru_cache, partial
from itertools import islice, takewhile
from operator import is_
from typing import Any, TypeAlias
from uuid import uuid4
from weakref import WeakKeyDictionary, WeakSet

from epochfence.agents.fence import Fence
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.langgraph_runs import find_run
from epochfence.agents.history.langgraph_streams import unstreamed
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, is_exclusive, turn_of_messages
from epochfence.agents.restoring import BOOKMARK, History, Restored
from epochfence.agents.scope.call_sites import current_model_call
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.compat.agents.text_turns import text_turn_of
from epochfence.errors import extra
from epochfence.system.bounded_dict import BoundedDict
from epochfence.system.lazy_list import LazyList

with extra("langchain"):
    from langchain_core.messages import (
        AIMessage,
        BaseMessage,
        HumanMessage,
        RemoveMessage,
        ToolMessage,
        convert_to_messages,
    )
    from langchain_core.runnables import RunnableConfig
    from langgraph.config import get_stream_writer
    from langgraph.graph.message import REMOVE_ALL_MESSAGES

Translated: TypeAlias = Message[Any]

ANSWERED = "epochfence_answered"
"""Metadata key on a ToolMessage that passed through the fence."""

NO_FENCED_CALL = "epochfence_no_fenced_call"
"""Also set if the tool called no fenced function, for example because the user denied it inside the tool."""

_CARRIED = "epochfence_restored"
"""Metadata key on a replay message. Its value maps each tool_call_id to a dict:

"note" (the notice text), "in_place", "success" (the call_id, if it succeeded) and "closed" (`MissedCall.is_closed`).
"""

_MOST_AGENTS = 1024
_SPEAKERS = {
    "human": MessageKind.USER,
    "HumanMessageChunk": MessageKind.USER,
    "ai": MessageKind.MODEL,
    "AIMessageChunk": MessageKind.MODEL,
}

_ON_THEIR_WAY: "WeakKeyDictionary[Fence, BoundedDict[object, dict[str, MissedCall]]]" = WeakKeyDictionary()
"""Calls between steps 1 and 3, by fence, agent and tool_call_id.

They are held here because their results must not enter the graph state before the hooks have run.
"""

_SENT_BY_RUN: "WeakKeyDictionary[ExclusiveRun, set[str]]" = WeakKeyDictionary()
_RUNS_THAT_HAVE_ASKED: "WeakSet[object]" = WeakSet()


# ---- one request to the model ---------------------------------------------------------------------------------------


class ModelNodeRun:
    """One execution of the model node. Fetch the additions for `history` and pass them to `set_additions` first."""

    def __init__(self, fence: Fence, state: Any, config: RunnableConfig, tools: Collection[str] | None) -> None:
        self._stored = _converted(messages_of(state))
        self._settled = _number_settled(self._stored)
        self._config = config
        self._on_their_way = _ON_THEIR_WAY.setdefault(fence, BoundedDict(_MOST_AGENTS))
        self._agent = _agent_of(config)
        self._refused: list[BaseMessage] = []
        """Restored messages that the model provider rejected."""
        self._run = _present_run()
        begins_run = self._run not in _RUNS_THAT_HAVE_ASKED
        bookmark = _bookmark_in(state)
        if begins_run and TurnIds.of_run(config.get("configurable"), None):
            # Use the bookmark on the messages: an edit may have removed some that the state's bookmark covers.
            bookmark = None
        history = _history_of(self._stored, bookmark, config, tools, self._settled)
        # A user's denial resumes the graph as a new run, so it can only precede a run's first request.
        if not begins_run:
            history = replace(history, bypassed=())
        self.history = replace(history, begins_run=begins_run and not self._at_open_end(MessageKind.RESTORED))
        self.found = Restored()
        self._lacks_nothing = False
        """Whether the stored messages can be sent as they are."""

    def accept(self, found: Restored) -> None:
        """Store the additions, plus the notices still due for calls that were just replayed."""
        notes = _notes_of(self._at_open_end(MessageKind.EARLIER))
        said = "\n".join(self.history.said) if notes else ""
        linking = _notes_of(self._at_open_end(MessageKind.RESTORED), only_closed=True)
        self.found = found.with_lines([*(note for note in notes if note not in said), *linking])
        unsettled = self._stored[self._settled :]
        self._lacks_nothing = _are_same(self._arranged(unsettled), unsettled)

    def _at_open_end(self, *kinds: MessageKind) -> list[BaseMessage]:
        open_end = history_rules.open_end(_translated(self._stored[self._settled :]))
        return [message.item for message in open_end if message.kind in kinds]

    def _text_message(self, role: str, text: str) -> Any:
        return unstreamed(HumanMessage(text) if role == "user" else AIMessage(text), self._config)

    def carrier(self, ending_the_run: Collection[str] = ()) -> AIMessage | None:
        """Step 1: return the replay message, or None if there is nothing to replay.

        Each call is replayed at most once. If that yields no result, or if its tool would end the run, the model gets a
        description of the call instead of the result.
        """
        sent = self._on_their_way.get(self._agent, {})
        tried: Collection[str] = sent
        run = find_exclusive_run(self._config)
        if run is not None:
            # Ignore replays started by a superseded run. Count this run's own, and those whose results are the last
            # messages in the state, as happens after an interrupt.
            answers: Any = takewhile(lambda message: message.type == "tool", reversed(self._stored))
            tried = sent.keys() & {*_SENT_BY_RUN.get(run, ()), *(answer.tool_call_id for answer in answers)}
        lost = [call for call in (*self.found.in_place, *self.found.calls) if call.tool_call_id not in tried]
        calls = [call for call in lost if call.error is None and call.name not in ending_the_run]
        if not calls:
            return None
        calls = _by_turn(calls)[0]
        self._on_their_way[self._agent] = sent | {call.tool_call_id: call for call in calls}
        if run is not None:
            _SENT_BY_RUN.setdefault(run, set()).update(call.tool_call_id for call in calls)
        return _carrier_of(calls, self.found.in_place)

    def completed(self, messages: Sequence[Any]) -> list[Any]:
        """Step 3: return the messages to send. Other middleware may have filtered `messages`."""
        if self._lacks_nothing and _are_same(messages, self._stored):
            return list(messages)
        messages = _converted(messages)
        is_as_stored = messages[: self._settled + 1] == self._stored[: self._settled + 1]
        settled = self._settled if is_as_stored else 0
        return [*messages[:settled], *self._arranged(messages[settled:])]

    def _arranged(self, unsettled: Sequence[BaseMessage]) -> list[Any]:
        """Merge the additions into the messages after the stable prefix."""
        translated = _translated(unsettled)
        kept = [message for message in translated if not _is_among(message.item, self._refused)]
        bridge = Message(MessageKind.BRIDGE, unstreamed(AIMessage(history_rules.BRIDGE), self._config))
        arranged = history_rules.arranged([*kept, *self._additions(kept)], bridge, self._text_message)
        return list(map(_item_of, arranged))

    def give_up_restored_calls(self) -> bool:
        """Replace restored calls with a notice after the provider rejected them. Return False if that is impossible."""
        restored = self._at_open_end(MessageKind.RESTORED, MessageKind.EARLIER)
        if self._refused or not self._can_be_edited or not (restored or self.found.calls):
            return False
        self._refused = restored
        self._lacks_nothing = False
        self.found = self.found.as_note().with_lines(_notes_of(restored))
        return True

    def finish(self) -> list[Any]:
        """Return the state update that makes the stored messages match what the model received."""
        self._on_their_way.pop(self._agent, None)
        if self._run is not None:
            _RUNS_THAT_HAVE_ASKED.add(self._run)
        if not self._can_be_edited:
            return [message.item for message in self._additions(_translated(self._stored))]
        if self._lacks_nothing:
            return []
        old = self._stored[self._settled :]
        new = self._arranged(old)
        # The reducer can only replace by id or append, so reordering means rewriting the entire list.
        if [message.id for message in old] != [message.id for message in new[: len(old)]]:
            return [
                unstreamed(RemoveMessage(id=REMOVE_ALL_MESSAGES), self._config),
                *self._stored[: self._settled],
                *new,
            ]
        changed = [after for before, after in zip(old, new, strict=False) if after is not before]
        return [*changed, *new[len(old) :]]

    @property
    def _can_be_edited(self) -> bool:
        """Whether the reducer is `add_messages`, which assigns ids. Others, like `operator.add`, can only append."""
        return all(message.id for message in self._stored[self._settled :])

    def _additions(self, messages: list[Translated]) -> list[Translated]:
        """Build the results, bridge, notice and calls still missing at step 3, in append order."""
        in_place = {call.tool_call_id: call for call in self.found.in_place}
        added: list[BaseMessage] = []
        for asked in reversed(history_rules.unanswered(messages)):
            if (call := in_place.pop(asked.tool_call_id, None)) is not None:
                added.append(self._answer_without_hooks(call))
            else:
                added.append(_answer(asked.name, asked.tool_call_id, history_rules.stand_in(), is_error=True))
        if history_rules.lacks_bridge([*messages, *_translated(added)]):
            added.append(AIMessage(history_rules.BRIDGE))
        if self.found.note:
            added.append(HumanMessage(self.found.note))
        for calls in _by_turn(self.found.calls):
            added += [_carrier_of(calls, ()), *map(self._answer_without_hooks, calls)]
        return _translated([unstreamed(message, self._config) for message in added])

    def _answer_without_hooks(self, call: MissedCall) -> ToolMessage:
        if call.error is not None:
            return _answer(call.name, call.tool_call_id, str(call.error), is_error=True)
        return _answer(call.name, call.tool_call_id, self.found.left_out(call), is_error=False)


def _present_run() -> object:
    """Identify the graph run by its stream writer, as runs have no id. Return None outside a graph."""
    try:
        return get_stream_writer()
    except (KeyError, RuntimeError):
        return None


def is_carried(state: Any, tool_call_id: str | None) -> bool:
    """Step 2: return whether a tool call comes from a replay message, in which case the tool must not run."""
    for message in reversed(messages_of(state)):
        if any(call["id"] == tool_call_id for call in getattr(message, "tool_calls", ())):
            return _CARRIED in message.response_metadata
    return False


def carried_call(fence: Fence, config: RunnableConfig, tool_call_id: str | None) -> MissedCall | None:
    """Step 2: return the call with its recorded result, or None if another process started the replay."""
    return _ON_THEIR_WAY.get(fence, BoundedDict(0)).get(_agent_of(config), {}).get(tool_call_id or "")


def _by_turn(calls: Sequence[MissedCall]) -> list[list[MissedCall]]:
    """Split earlier-turn from current-turn calls, which go on opposite sides of the user message."""
    earlier = [call for call in calls if call.is_earlier]
    present = [call for call in calls if not call.is_earlier]
    return [group for group in (earlier, present) if group]


def _notes_of(restored: Sequence[BaseMessage], *, only_closed: bool = False) -> list[str]:
    carried = [
        message.response_metadata[_CARRIED][call["id"]]
        for message in restored
        for call in getattr(message, "tool_calls", ())
    ]
    return [facts["note"] for facts in carried if facts.get("closed") or not only_closed]


def _carrier_of(calls: Sequence[MissedCall], in_place: Sequence[MissedCall]) -> AIMessage:
    in_place_ids = {call.tool_call_id for call in in_place}
    asked = [{"name": call.name, "args": call.arguments, "id": call.tool_call_id} for call in calls]
    carried = {}
    for call in calls:
        success = call.call_id if call.error is None else None
        carried[call.tool_call_id] = {
            "note": call.note,
            "in_place": call.tool_call_id in in_place_ids,
            "success": success,
            "closed": call.is_closed,
        }
    return AIMessage("", tool_calls=asked, response_metadata={_CARRIED: carried})


def _answer(name: str, tool_call_id: str, text: str, *, is_error: bool) -> ToolMessage:
    status = "error" if is_error else "success"
    return ToolMessage(text, name=name, tool_call_id=tool_call_id, status=status, response_metadata={ANSWERED: True})


def _are_same(messages: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(messages) == len(others) and all(map(is_, messages, others))


def _is_among(message: BaseMessage, others: Sequence[BaseMessage]) -> bool:
    return any(message.id == other.id for other in others)


# ---- message conversion ----------------------------------------------------------------------------------------------


def messages_of(state: Any) -> Sequence[Any]:
    """Return the messages of a graph state, which may be a list, a dict or an object."""
    if isinstance(state, list):
        return state
    if isinstance(state, Mapping):
        return state.get("messages", ())
    return state.messages


def with_repairs(state: Mapping[str, Any], requested: Sequence[BaseMessage]) -> Mapping[str, Any]:
    """Return the state with the error results for calls whose arguments were invalid JSON.

    `create_agent` has added these to the model request, but has not stored them yet.
    """
    stored = messages_of(state)
    if stored == requested:
        return state
    answered = {message.tool_call_id for message in stored if isinstance(message, ToolMessage)}
    answers = [message for message in requested if isinstance(message, ToolMessage)]
    repairs = {answer.tool_call_id: answer for answer in answers if answer.tool_call_id not in answered}
    if not repairs:
        return state
    messages = []
    for message in stored:
        messages.append(message)
        for call in getattr(message, "invalid_tool_calls", ()):
            if repair := repairs.pop(call["id"], None):
                repair.id = repair.id or str(uuid4())
                messages.append(repair)
    return {**state, "messages": messages}


def _converted(messages: Sequence[Any]) -> list[BaseMessage]:
    if all(issubclass(kind, BaseMessage) for kind in set(map(type, messages))):
        return list(messages)
    return convert_to_messages(messages)


def _number_settled(messages: Sequence[Any]) -> int:
    """Count the leading messages that `finish` already stored in final order, so that they can be skipped.

    These precede the last reply that has a bookmark. Return 0 if the application has since broken their order.
    """
    marked = (at for at in reversed(range(len(messages))) if messages[at].response_metadata.get(BOOKMARK))
    settled = next(marked, 0)
    waiting: list[str] = []
    # vars() is faster than attribute access on a Pydantic model.
    for fields in map(vars, islice(messages, settled)):
        kind = fields["type"]
        if kind == "tool" and fields["tool_call_id"] in waiting:
            waiting.remove(fields["tool_call_id"])
        elif waiting or not fields["id"] or kind not in ("ai", "human", "system"):
            return 0
        elif kind == "ai":
            for call in fields["tool_calls"]:
                waiting.append(call["id"])
            for call in fields["invalid_tool_calls"]:
                waiting.append(call["id"])
    return 0 if waiting else settled


def _translated(messages: Sequence[BaseMessage]) -> list[Translated]:
    translated: list[Translated] = []
    carried: Mapping[str, Any] = {}
    for at, message in enumerate(messages):
        if isinstance(message, AIMessage):
            carried = message.response_metadata.get(_CARRIED, {})
        if isinstance(message, AIMessage) and carried:
            translated += _rest_of_carrier(message, messages[at + 1 :])
        elif not isinstance(message, ToolMessage) or message.tool_call_id not in carried:
            translated.append(_plain(message))
        elif _is_restored_answer(message):
            answer = _with_mark(message)
            in_place = carried[message.tool_call_id]["in_place"]
            kind = history_rules.kind_of_restored(message.tool_call_id)
            translated.append(_plain(answer) if in_place else Message(kind, answer))
    return translated


def _plain(message: BaseMessage) -> Translated:
    if isinstance(message, ToolMessage):
        return Message(MessageKind.ANSWER, message, answers=message.tool_call_id)
    text = ""
    if isinstance(message.content, str):
        text = message.content
    if isinstance(message, AIMessage):
        calls = [AskedCall(call["id"], call["name"], call["args"]) for call in message.tool_calls if call["id"]]
        calls += [AskedCall(call["id"], call["name"] or "", {}) for call in message.invalid_tool_calls if call["id"]]
        return Message(history_rules.kind_of_text(MessageKind.MODEL, text), message, calls)
    if not isinstance(message, HumanMessage):
        return Message(MessageKind.OTHER, message)
    kind = history_rules.kind_of_text(MessageKind.USER, text)
    return Message(kind, message, note=text if kind is MessageKind.NOTE else "")


def _rest_of_carrier(carrier: AIMessage, later: Sequence[BaseMessage]) -> list[Translated]:
    """Drop the calls that got no result or were restored in place. Return [] if none remain."""
    answered = set()
    for message in later:
        if isinstance(message, AIMessage):
            break
        if isinstance(message, ToolMessage) and _is_restored_answer(message):
            answered.add(message.tool_call_id)
    carried = carrier.response_metadata[_CARRIED]
    staying = {tool_call_id for tool_call_id, facts in carried.items() if not facts["in_place"]} & answered
    calls = [call for call in carrier.tool_calls if call["id"] in staying]
    if not calls:
        return []
    if len(calls) < len(carrier.tool_calls):
        carrier = carrier.model_copy(update={"tool_calls": calls})
    return [Message(history_rules.kind_of_restored(calls[0]["id"]), carrier)]


def _is_restored_answer(message: ToolMessage) -> bool:
    """Exclude errors from other middleware, such as a denial: they say nothing about a call that already ran."""
    return message.status != "error" or ANSWERED in message.response_metadata


def _with_mark(answer: ToolMessage) -> ToolMessage:
    if ANSWERED in answer.response_metadata:
        return answer
    return answer.model_copy(update={"response_metadata": answer.response_metadata | {ANSWERED: True}})


def _item_of(message: Translated) -> Any:
    if not message.note or message.kind is MessageKind.NOTE:
        return message.item
    content = message.item.content
    if isinstance(content, str):
        return message.item.model_copy(update={"content": history_rules.with_note(content, message.note)})
    return message.item.model_copy(update={"content": [*content, {"type": "text", "text": message.note}]})


# ---- building a History ----------------------------------------------------------------------------------------------


def history_of(state: Any, config: RunnableConfig) -> History:
    """Describe a graph state. If a subgraph or client kept only the messages, use the bookmark stored on them."""
    return _history_of(_converted(messages_of(state)), _bookmark_in(state), config, None, 0)


def _bookmark_in(state: Any) -> str | None:
    return state.get(BOOKMARK) if isinstance(state, Mapping) else None


def _history_of(
    stored: list[BaseMessage], bookmark: str | None, config: RunnableConfig, tools: Collection[str] | None, settled: int
) -> History:
    if settled and bookmark not in (None, stored[settled].response_metadata[BOOKMARK]):
        settled = 0
    translated = _translated(stored[settled:])
    messages = [message.item for message in translated]
    marks = [(at, mark) for at, message in enumerate(messages) if (mark := message.response_metadata.get(BOOKMARK))]
    if marks and not bookmark:
        bookmark = marks[-1][1]
    marked = max((at for at, mark in marks if mark == bookmark), default=None)
    since = messages[marked:]
    is_only_in_state = bookmark is not None and marked is None

    names = {call["id"]: call["name"] for message in since for call in getattr(message, "tool_calls", ())}
    namespace = _namespace_of(config)
    # Treat the calls of parallel agents as answered, so that they are not restored into this history.
    answered = [(tool_call_id, name) for other, tool_call_id, name in calls_of_step(config) if other != namespace]
    for message in since:
        if isinstance(message, ToolMessage) and not history_rules.is_stand_in(message.text):
            answered.append((message.tool_call_id, message.name or names.get(message.tool_call_id, "")))

    unanswered = history_rules.unanswered(translated)
    successes = _restored_successes(stored[settled:], {tool_call_id for tool_call_id, _ in answered})
    return History(
        thread_of(config),
        bookmark,
        answered,
        LazyList(partial(_list_texts, stored, settled, messages)),
        LazyList(partial(_list_tool_call_ids, stored, settled, messages)),
        tools,
        unanswered,
        successes=successes,
        turn=_turn_of(stored, config),
        inserts_earlier_calls=True,
        messages=() if is_only_in_state else translated[marked:],
        answers_to=partial(_answers_to, since),
        bypassed={one for one in history_rules.find_unread_answers(translated) if _answers_to(since, one)},
        list_calls=partial(_list_calls, stored),
    )


def _list_texts(stored: Sequence[Any], settled: int, newer: Sequence[Any]) -> list[str]:
    texts = [_text_of(message) for message in stored[:settled] if message.type in ("human", "tool")]
    return texts + [_text_of(message) for message in newer if isinstance(message, HumanMessage | ToolMessage)]


def _list_tool_call_ids(stored: Sequence[Any], settled: int, newer: Sequence[Any]) -> list[str]:
    """List all tool_call_ids. In the stable prefix every call has a result, so the results supply the ids."""
    ids = [message.tool_call_id for message in stored[:settled] if message.type == "tool"]
    replies = [message for message in newer if isinstance(message, AIMessage)]
    return ids + [call["id"] or "" for reply in replies for call in reply.tool_calls]


def _list_calls(stored: Sequence[Any]) -> list[tuple[str, str]]:
    replies = [message.item for message in _translated(stored) if isinstance(message.item, AIMessage)]
    return [(call["id"] or "", call["name"]) for reply in replies for call in reply.tool_calls]


def turn_in(state: Any, config: RunnableConfig) -> Turn | None:
    try:
        messages = _converted(messages_of(state))
    except (AttributeError, ValueError):  # a ToolNode also takes bare tool calls
        messages = []
    return _turn_of(messages, config)


def _turn_of(messages: list[BaseMessage], config: RunnableConfig) -> Turn | None:
    newest = list(islice(_exchanges_newest_first(messages), 2))
    request = next((message.item for message in newest if message.kind is MessageKind.USER), None)
    # "lc_source" marks a middleware's summary. It has the user role, but its id does not identify a turn.
    own_id = None if request is None or "lc_source" in request.additional_kwargs else request.id
    ids = TurnIds.of_run(config.get("configurable"), own_id, find_exclusive_run(config))
    turn = turn_of_messages(newest[::-1], _CONTENT, ids)
    if turn is None:
        return None
    return replace(turn, texts=cache(lambda: text_turn_of([*_exchanges_newest_first(messages)][::-1], _CONTENT)))


def find_exclusive_run(config: RunnableConfig) -> ExclusiveRun | None:
    options = config.get("configurable", {})
    return find_run(thread_of(config), str(options["turn"])) if is_exclusive(options) else None


def _exchanges_newest_first(messages: Sequence[BaseMessage]) -> Iterator[Translated]:
    """Yield each user message and the model's last reply to it, newest first."""
    has_reply = False
    for message in reversed(messages):
        kind = _SPEAKERS.get(message.type)
        if kind is None or (kind is MessageKind.MODEL and (has_reply or _CARRIED in message.response_metadata)):
            continue
        if not isinstance(message.content, str) or history_rules.kind_of_text(kind, message.content) is kind:
            has_reply = kind is MessageKind.MODEL
            yield Message(kind, message)


def _text_of(message: BaseMessage) -> str:
    return message.content if isinstance(message.content, str) else message.text


def _attachments_of(message: BaseMessage) -> list[Any]:
    blocks = message.content if isinstance(message.content, list) else []
    return [block for block in blocks if isinstance(block, dict) and block.get("type") != "text"]


_CONTENT = ContentReader[Any](_text_of, _attachments_of, lambda message: message.id)


def _restored_successes(stored: Sequence[BaseMessage], answered_ids: Collection[str]) -> set[str]:
    """Return the call_ids of successful calls that were replayed into the history."""
    successes = set()
    for message in stored:
        for tool_call_id, facts in message.response_metadata.get(_CARRIED, {}).items():
            if facts["success"] and tool_call_id in answered_ids:
                successes.add(facts["success"])
    return successes


def _may_deny(answer: ToolMessage) -> bool:
    return ANSWERED not in answer.response_metadata or NO_FENCED_CALL in answer.response_metadata


def _answers_to(messages: Sequence[BaseMessage], tool_call_id: str) -> list[Any]:
    """Return the contents of a call's results, or [] if all are known to come from a fenced call."""
    answers = [one for one in messages if isinstance(one, ToolMessage) and one.tool_call_id == tool_call_id]
    if not any(map(_may_deny, answers)):
        return []
    return [answer.content for answer in answers]


def with_bookmark(message: Any, bookmark: str | None) -> Any:
    if bookmark is None or not isinstance(message, AIMessage):
        return message
    return message.model_copy(update={"response_metadata": message.response_metadata | {BOOKMARK: bookmark}})


# ---- agents that share a thread -------------------------------------------------------------------------------------


def thread_of(config: RunnableConfig) -> str | None:
    thread = config.get("configurable", {}).get("thread_id")
    if thread is None:
        return None
    return str(thread)


def _namespace_of(config: RunnableConfig) -> str:
    """Return the path of the node's subgraph, or "" for the root graph."""
    return config.get("configurable", {}).get("checkpoint_ns", "").rpartition("|")[0]


def _agent_of(config: RunnableConfig) -> tuple[str | None, str]:
    return thread_of(config), _namespace_of(config)


def record_call(config: RunnableConfig, tool_call_id: str, name: str) -> None:
    """Register a call so that parallel agents on the same thread do not treat it as lost."""
    calls_of_step(config).append((_namespace_of(config), tool_call_id, name))


def calls_of_step(config: RunnableConfig) -> list[tuple[str, str, str]]:
    """Return the (namespace, tool_call_id, tool) of each subgraph call so far in the root graph's current step."""
    step = config.get("configurable", {}).get("checkpoint_map", {}).get("")
    if _namespace_of(config) and step and current_model_call() is None:
        return _calls_of_step(thread_of(config), step)
    return []


@lru_cache(maxsize=4096)
def _calls_of_step(thread: str | None, checkpoint_id: str) -> list[tuple[str, str, str]]:
    """Return one mutable list per step. The cache serves as a bounded defaultdict."""
    return []
