"""Keep the message list of a `ToolLoop` consistent with the log, which after a crash may have calls that it lacks.

Before each model request, `HistoryTracker` describes the messages, `restoring` compares them with the log, and
`LoopMessageWriter` inserts what is missing (`Restored`) in the provider's format. The first comparison covers all
results. It yields a *bookmark* (a log position), so that later ones cover only the new results.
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
)
from epochfence.agents.history.rules import Message, MessageKind, ModelToolCall
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import History, Restored

_IdAndTool = tuple[str, str]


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
        # 1. Results for calls that have none. Newest first: if an id repeats, a result goes to its latest open call.
        for unanswered, missed in reversed(additions.for_each(history.unanswered)):
            text = rules.get_placeholder_result() if missed is None else self._render_restored_result(missed, additions)
            added.append(message_format.build_result(unanswered.tool_call_id, text))
        # 2. A filler assistant message, which some providers require between a tool result and a user message.
        bridge = build_text_item("assistant", rules.BRIDGE)
        if message_format.needs_bridge and ordering.needs_bridge([*history.messages, *message_format.wrap_all(added)]):
            added.append(bridge)
        # 3. Notices, such as "book(seat=12) was undone".
        if additions.note:
            added.append(build_text_item("user", additions.note))
        # 4. Calls that the messages have lost entirely.
        for missed in additions.calls:
            added.append(message_format.build_call(ModelToolCall(missed.tool_call_id, missed.name, missed.arguments)))
            text = self._render_restored_result(missed, additions)
            added.append(message_format.build_result(missed.tool_call_id, text))
        messages = [*history.messages, *message_format.wrap_all(added)]
        arranged = ordering.arrange_messages(messages, message_format.wrap(bridge), build_text_item)
        if added or arranged != messages:
            self._messages[:] = message_format.unwrap_all(arranged)

    def has_result(self, messages: list[Message[Any]], call: MissedCall) -> bool:
        """Return whether the messages already contain the result that restoring `call` would add."""

        def normalize(content: Any) -> Any:
            if isinstance(content, str):
                return rules.without_notes(content).strip()
            blocks = [block for block in content or () if rules.NOTICE_HEADER not in str(block)]
            item = {"content": blocks}
            return blocks if CONTENT_READER.attachments(item) else get_text(item).strip()

        results = _list_results(messages, call.tool_call_id)
        if not call.is_direct or not results:  # direct: made by the model, not inside another tool
            return False
        restored = normalize(self._render_restored_result(call, Restored()))
        return all(normalize(result) == restored for result in results)

    def _render_restored_result(self, missed: MissedCall, additions: Restored) -> str | list[Any]:
        if missed.error is not None:
            return str(missed.error)
        try:
            return self._render(missed.name, missed.answer)
        except Exception as error:  # noqa: BLE001 - `render` is application code
            restoring.warn_hook_failed(missed, error)
            return additions.left_out(missed)


def _list_results(messages: list[Message[Any]], tool_call_id: str) -> list[Any]:
    return [get_content(message.item) for message in messages if message.answers == tool_call_id]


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

    def build_history(self, tools: Collection[str], writer: LoopMessageWriter, *, ignore_bookmark: bool) -> History:
        messages = self._format.wrap_all(self._messages)
        returned_pairs = self._returned_calls.keys()
        returned_tool_by_id = dict(returned_pairs)
        tool_by_id, result_counts = _index_calls_and_results(messages, returned_tool_by_id)
        if not self._is_first_request and not ignore_bookmark:
            # A new result counts only if the loop returned it. The application may have written "timed out" itself,
            # and then the model still has to learn the real outcome.
            result_counts &= self._returned_calls
        return History(
            self._conversation,
            bookmark=None if ignore_bookmark else self.bookmark,
            messages=messages,
            turn=find_current_turn(messages, CONTENT_READER, self._turn_ids),
            begins_run=self._is_first_request,
            # What the model already knows, and must not be told twice.
            answered=list(result_counts.elements()),
            said=[get_text(message.item) for message in messages if message.kind is not MessageKind.MODEL],
            has_answer=partial(writer.has_result, messages),
            tool_call_ids=tool_by_id,
            list_calls=lambda: [(call.tool_call_id, call.name) for message in messages for call in message.calls],
            # Results that this loop did not return are verified against the log: "denied" may hide an executed call.
            bypassed=ordering.find_unread_result_ids(messages) - returned_tool_by_id.keys(),
            answers_to=partial(_list_results, messages) if self._is_first_request else None,
            # How to restore a lost call.
            tools=tools,
            unanswered=ordering.find_unanswered_calls(messages),  # these need only their result
            keeps_ids=False,  # give it a new tool_call_id
            inserts_earlier_calls=True,  # if it predates the user's latest message, put it before that message
        )

    def find_completed_turn(self) -> Turn | None:
        """Identify the user message that was just answered. Return None if a tool call has not returned."""
        if self._unreturned_ids:
            return None
        return find_current_turn(self._format.wrap_all(self._messages), CONTENT_READER, self._turn_ids)


def _index_calls_and_results(
    messages: list[Message[Any]], fallback_tool_by_id: dict[str, str]
) -> tuple[dict[str, str], Counter[_IdAndTool]]:
    """Map tool_call_ids to tools, and count the results. The fallback covers calls stored only server-side."""
    tool_by_id: dict[str, str] = {}
    result_counts: Counter[_IdAndTool] = Counter()
    for message in messages:
        tool_by_id.update((call.tool_call_id, call.name) for call in message.calls)
        result_id = message.answers  # its tool_call_id
        if result_id is not None and not rules.is_placeholder_result(get_text(message.item)):
            name = tool_by_id.get(result_id) or fallback_tool_by_id.get(result_id, "")
            result_counts[result_id, name] += 1
    return tool_by_id, result_counts
