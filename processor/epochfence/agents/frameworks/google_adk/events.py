"""Read the events of a Google ADK session.

They are more than the model sees: also events that a rewind has discarded, those of other agents, and placeholder
results. The adapter adds calls *restored* from the log, and *notes* for the model such as "book(seat=12) was undone".
"""

from collections.abc import Collection, Sequence
from typing import Any

from epochfence.agents.frameworks.google_adk.exclusive_runs import find_exclusive_run
from epochfence.agents.history import restored_ids, rules
from epochfence.agents.history.rules import ContentReader, Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk.events import Event
    from google.adk.sessions import Session
    from google.genai.types import Content, FunctionResponse, Part

_ABORTED_ERROR_CODE = "INVOCATION_ABORTED"
"""Marks the results that ADK generates for a cancelled run's calls. They say nothing about the calls' effects."""

# Keys in the metadata of the events that the adapter adds.
IS_NOTE_KEY = "epochfence_note"
FOR_OTHER_AGENTS_KEY = "epochfence_for_other_agents"
"""Marks a note that tells the session's other agents about a restored call. Its own agent does not see it."""
RESTORED_SUCCESSES_KEY = "epochfence_successes"
"""Written up to 0.10.0: the call_ids of the successes whose results the event fills in, which need no restoring."""


def drop_rewound(events: Sequence[Event]) -> list[Event]:
    """Filter out the events discarded by rewinds, which ADK leaves in the session."""
    retained: list[Event] = []
    start_by_invocation: dict[str, int] = {}
    for index, event in enumerate(events):
        start_by_invocation.setdefault(event.invocation_id, index)
        if (rewind_target := event.actions.rewind_before_invocation_id) in start_by_invocation:
            retained = drop_rewound(events[: start_by_invocation[rewind_target]])
        else:
            retained.append(event)
    return retained


def list_results(events: Sequence[Event]) -> list[FunctionResponse]:
    """Return the tool results, excluding placeholders for aborted or interrupted calls."""
    real_events = [event for event in events if event.error_code != _ABORTED_ERROR_CODE]
    results = [result for event in real_events for result in event.get_function_responses()]
    return [result for result in results if result.response != {"error": rules.PLACEHOLDER_RESULT}]


def list_tagged_texts(session: Session, key: str) -> list[str]:
    events = [event for event in session.events if key in (event.custom_metadata or {})]
    return [get_text(part) for event in events if event.content for part in event.content.parts or ()]


def get_text(part: Part) -> str:
    if part.function_response is None:
        return part.text or ""
    return "\n".join(value for value in (part.function_response.response or {}).values() if isinstance(value, str))


def classify_event(event: Event) -> MessageKind:
    if event.content is None or {IS_NOTE_KEY, FOR_OTHER_AGENTS_KEY} & set(event.custom_metadata or ()):
        return MessageKind.OTHER
    return to_message(event.content, notes=()).kind


def ends_with_final_reply(events: Sequence[Event]) -> bool:
    last_event = next((event for event in reversed(events) if event.content or event.error_code), None)
    if last_event is None or last_event.error_code:
        return False
    # A tool result is final if its tool skips the model's summary.
    return classify_event(last_event) in (MessageKind.MODEL, MessageKind.ANSWER) and last_event.is_final_response()


def to_message(content: Content, notes: Collection[str]) -> Message[Content]:
    """Convert ADK content to a framework-independent `Message`.

    Only texts in `notes`, which the fence stored, are given the user role. The model cannot gain it by imitating one.
    """
    parts = content.parts or []
    tool_parts: list[Any] = [part.function_call or part.function_response for part in parts]
    for part in tool_parts:
        if part is not None and restored_ids.is_restored_id(part.id):
            return Message(restored_ids.classify_restored_id(part.id), content)
    if any(part.function_response for part in parts):
        return Message(MessageKind.ANSWER, content)
    text = (parts[0].text or "") if len(parts) == 1 else ""
    if text in notes:
        return Message(MessageKind.NOTE, build_text_content("user", text), note=text)
    kind = rules.classify_text(MessageKind.MODEL if content.role == "model" else MessageKind.USER, text)
    return Message(kind, content, note=text if kind is MessageKind.NOTE else "")


def build_text_content(role: str, text: str) -> Content:
    return Content(role="user" if role == "user" else "model", parts=[Part(text=text)])


def find_turn_ids(context: Any) -> TurnIds | None:
    return TurnIds.of_run(context.run_config and context.run_config.custom_metadata, find_exclusive_run(context))


def find_turn(events: Sequence[Event], context: Any) -> Turn | None:
    """Identify the user message being answered. `context` is a callback context, an invocation context or None."""
    ids = None if context is None else find_turn_ids(context)
    messages = [Message(classify_event(event), event.content.parts or []) for event in events if event.content]
    return find_current_turn(messages, _CONTENT_READER, ids)


_CONTENT_READER = ContentReader[list[Part]](
    text=lambda parts: "".join(map(get_text, parts)),
    attachments=lambda parts: [part for part in parts if part.inline_data or part.file_data],
)
