"""Describe the messages of a `ToolLoop` as a `History`, for comparison with the log of tool calls.

A call is lost if the log has it, but its answer (the tool's result) never reached the messages, as after a crash.

    user        "Book seat 12 and pay"
    assistant   search(), book(), pay()    `book` is unanswered: the log may have its answer
    tool        search: "12 is free"       answered
    tool        pay: "denied"              written by the application, so it bypassed the tool and may be wrong

The first comparison covers all answers. It yields a *bookmark* (a log position), so later ones cover only new answers.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from epochfence.agents import restoring
from epochfence.agents.adapter import MissedCall
from epochfence.agents.history import ordering, rules
from epochfence.agents.history.provider_messages import (
    CONTENT_READER,
    MessageFormat,
    build_text_item,
    get_content,
    get_text,
    group_results,
)
from epochfence.agents.history.rules import Message, MessageKind, ModelToolCall
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import History, Restored

_IdAndTool = tuple[str, str]


class HistoryTracker:
    """`messages` is the list that the application appends to, and `turn_ids` its ids for the user's message, if any."""

    def __init__(
        self, conversation: str, messages: list[Any], message_format: MessageFormat, turn_ids: TurnIds | None
    ) -> None:
        self._conversation = conversation
        self._messages = messages
        self._format = message_format
        self._turn_ids = turn_ids
        self._is_first_request = True
        self.bookmark: str | None = None
        # The loop's tool calls since the bookmark.
        self._returned_calls: Counter[_IdAndTool] = Counter()
        self._unreturned_ids: list[str] = []  # still running, cancelled, or ended by an exception

    @property
    def has_returned_calls(self) -> bool:
        return bool(self._returned_calls)

    def advance(self, bookmark: str | None) -> None:
        """Call this after each comparison with the log, with the bookmark that it yielded."""
        self.bookmark = bookmark
        self._is_first_request = False
        self._returned_calls.clear()
        self._unreturned_ids = []

    @contextmanager
    def track_call(self, tool_call_id: str, name: str) -> Iterator[None]:
        unreturned_ids = self._unreturned_ids  # `advance` may replace the list during the call
        unreturned_ids.append(tool_call_id)
        yield  # no `finally`: a call that raises stays unreturned
        unreturned_ids.remove(tool_call_id)
        self._returned_calls[tool_call_id or "", name] += 1

    def build_history(self, tools: Collection[str], writer: "LoopMessageWriter") -> History:
        messages = self._format.wrap_all(self._messages)
        returned_tool_by_id = dict(self._returned_calls.keys())  # each key is (tool_call_id, tool)
        answers = group_results(messages, returned_tool_by_id)
        answer_counts = Counter({id_and_tool: len(items) for id_and_tool, items in answers.items()})
        if not self._is_first_request:
            # A new answer counts only if the loop returned it. The application may have written "timed out" itself,
            # and then the model still has to learn the real outcome.
            answer_counts &= self._returned_calls
        # The answers that predate this loop are of unknown origin, so their contents are checked against the log once.
        list_answers_to_verify = partial(list_results, messages) if self._is_first_request else None
        return History(
            self._conversation,
            bookmark=self.bookmark,
            messages=messages,
            turn=find_current_turn(messages, CONTENT_READER, self._turn_ids),
            begins_run=self._is_first_request,
            run_key=self,
            bypassed=ordering.find_result_ids_since_last_reply(messages) - returned_tool_by_id.keys(),
            answers_to=list_answers_to_verify,
            # What the model already knows, and must not be told twice.
            answered=list(answer_counts.elements()),
            list_answers=(lambda *id_and_tool: answers.get(id_and_tool, [])) if self._is_first_request else None,
            said=[get_text(message.item) for message in messages if message.kind is not MessageKind.MODEL],
            has_answer=partial(writer.has_result, messages),
            tool_call_ids={call.tool_call_id for message in messages for call in message.calls},
            list_calls=lambda: [(call.tool_call_id, call.name) for message in messages for call in message.calls],
            # How to restore a lost call.
            tools=tools,  # a call to any other tool is only described in words
            unanswered=ordering.find_unanswered_calls(messages),  # these need only their answers
            keeps_ids=False,  # give an inserted call a new tool_call_id
            inserts_earlier_calls=True,  # if it predates the user's latest message, put it before that message
        )

    def find_completed_turn(self) -> Turn | None:
        """Identify the user message that the model has replied to. Return None if a tool call has not returned."""
        if self._unreturned_ids:
            return None
        return find_current_turn(self._format.wrap_all(self._messages), CONTENT_READER, self._turn_ids)


# ---- restoring -------------------------------------------------------------------------------------------------------
# Write the tool calls that a crash has lost back into the message list of a `ToolLoop`, in the provider's format.
#
# If the list has the call `book(seat=12)` without its result, the logged result is filled in. If it lacks the call too,
# both are added. `restoring` has found these `additions` by comparing the list with the log.


class LoopMessageWriter:
    """Edits `messages` in place. `render` turns a tool's name and result into message content."""

    def __init__(
        self, messages: list[Any], message_format: MessageFormat, render: Callable[[str, Any], str | list[Any]]
    ) -> None:
        self._messages = messages
        self._format = message_format
        self._render = render

    def insert(self, history: History, additions: Restored) -> None:
        """Append what is missing, then let `arrange_messages` move it to where providers accept it."""
        message_format = self._format
        added = []
        # 1. Results for calls that have none.
        pairs = additions.for_each(history.unanswered)
        for index in ordering.order_for_answering(history.messages) if pairs else ():
            unanswered, call = pairs[index]
            text = rules.PLACEHOLDER_RESULT if call is None else self._render_result(call, additions)
            added.append(message_format.build_result(unanswered.tool_call_id, text))
        # 2. A filler assistant message, which some providers require between a tool result and a user message.
        filler = build_text_item("assistant", rules.FILLER_REPLY)
        if message_format.needs_filler and ordering.needs_filler([*history.messages, *message_format.wrap_all(added)]):
            added.append(filler)
        # 3. Notes, such as "book(seat=12) was undone".
        if additions.note:
            added.append(build_text_item("user", additions.note))
        # 4. Calls that the messages have lost entirely.
        for call in additions.calls:
            added.append(message_format.build_call(ModelToolCall(call.tool_call_id, call.name, call.arguments)))
            added.append(message_format.build_result(call.tool_call_id, self._render_result(call, additions)))
        messages = [*history.messages, *message_format.wrap_all(added)]
        arranged = ordering.arrange_messages(messages, message_format.wrap(filler), build_text_item)
        if added or arranged != messages:
            self._messages[:] = message_format.unwrap_all(arranged)

    def has_result(self, messages: list[Message[Any]], call: MissedCall) -> bool:
        """Return whether the messages already contain the result that restoring `call` would add."""

        def normalize(content: Any) -> Any:
            if isinstance(content, str):
                return rules.without_notes(content).strip()
            blocks = [block for block in content or () if rules.NOTE_HEADER not in str(block)]
            item = {"content": blocks}
            return blocks if CONTENT_READER.attachments(item) else get_text(item).strip()

        results = list_results(messages, call.tool_call_id)
        if not call.is_direct or not results:  # direct: made by the model, not inside another tool
            return False
        restored = normalize(self._render_result(call, Restored()))
        return all(normalize(result) == restored for result in results)

    def _render_result(self, call: MissedCall, additions: Restored) -> str | list[Any]:
        if call.error is not None:
            return str(call.error)
        try:
            return self._render(call.name, call.answer)
        except Exception as error:  # noqa: BLE001 - `render` is application code
            return restoring.log_and_withhold_result(call, error, additions)


def list_results(messages: list[Message[Any]], tool_call_id: str) -> list[Any]:
    return [get_content(message.item) for message in messages if message.answers == tool_call_id]
