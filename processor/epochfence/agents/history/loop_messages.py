"""Write the tool calls that a crash has lost back into the message list of a `ToolLoop`, in the provider's format.

If the list has the call `book(seat=12)` without its result, the logged result is filled in. If it lacks the call too,
both are added. `restoring` has found these `additions` by comparing the list with the log.
"""

from collections.abc import Callable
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
from epochfence.agents.history.rules import Message, ModelToolCall
from epochfence.agents.restoring import History, Restored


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
