"""Formats the headline, summary and alert of a tool call for operators.

    headline   being undone
    summary    book for order 4711 timed out after 5 s and has not answered. It is being undone.

Arguments may be sensitive, so only the summary quotes one. The texts call the agent's runtime "the fence".
"""

import re
from collections.abc import Mapping

from epochfence.conventions import relations
from epochfence.conventions.endings import Closer
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.bodies import get_call_arguments
from epochfence.stories.call_view import CallView
from epochfence.stories.commands import suggest_commands
from epochfence.stories.narrative import describe_history
from epochfence.stories.states import State
from epochfence.text.formatting import pluralize, printable
from epochfence.text.key_masking import mask_keys, to_alias
from epochfence.wire.call_names import TRANSACTION, get_group_kind

_IDENTIFIER_NAME = re.compile(r"(.*_)?(id|order|invoice|booking|ticket|issue|path)|.*[a-z]Id")
"""Matches the names of arguments that identify a business object, such as `order_id`."""
_MAX_NAME_LENGTH = 200
_MAX_SUBJECT_LENGTH = 60
_KEPT_HEADLINES = {Closer.FENCE: "kept by the fence", Closer.PERSON: "kept by a person"}


def short_tool_name(tool: str) -> str:
    """Strip the agent prefix: `shop/book` becomes `book`."""
    return tool.rpartition("/")[2] or tool


def matches_tool_name(tool: str, name: str) -> bool:
    """Return whether `name` refers to the tool, with or without its agent or server prefix."""
    return tool == name or tool.endswith(f"/{name}")


def describe_orphan(outcome: Outcome | None) -> str:
    """Describe the effect of a rejected result. Unless the tool succeeded, the effect is uncertain."""
    effect = "an effect" if outcome is Outcome.SUCCESS else "a possible effect"
    return f"{effect} that no commit covers"


def format_headline(view: CallView) -> str:
    """Return the state in a few words, including who chose to keep the effect instead of undoing it."""
    if view.kept_by is not None:
        return _KEPT_HEADLINES[view.kept_by]
    if view.state is State.DONE and view.is_finished:  # its result was recovered after a timeout
        return "done, finished by the fence"
    if view.is_under_way:  # the caller has stopped waiting, but recovery continues
        return "running, the fence waits for its answer"
    return str(view.state)


def format_call_summary(view: CallView) -> str:
    """Return the full summary, which may include an argument that identifies the call's subject."""
    arguments = get_call_arguments(view)
    is_transaction = get_group_kind(view.call_id, view.tool) == TRANSACTION  # logged as a call, with its name
    if is_transaction and isinstance(arguments, dict) and "name" in arguments:
        name = printable(str(arguments["name"])[:_MAX_NAME_LENGTH])
        return f"{_format_tool_name(view)} {name} {describe_history(view)}"
    if subject := find_subject(view):
        return f"{_format_tool_name(view)} for {subject} {describe_history(view)}"
    return format_summary_without_arguments(view)


def format_summary_without_arguments(view: CallView) -> str:
    return f"{_format_tool_name(view)} {describe_history(view)}"


def format_alert(view: CallView) -> str:
    """Return a one-line alert with suggested commands, and with neither arguments nor a key's values."""
    location = "" if view.tenant is None else f" of tenant {printable(view.tenant)}"
    location += "" if view.conversation is None else f" in conversation {printable(view.conversation)}"
    steps = "".join(f" {step.when}: `{step.command}`." for step in suggest_commands(view))
    summary = format_summary_without_arguments(view)
    text = f"{view.state.capitalize()}: call {printable(to_alias(view.call_id))}{location}. {summary}{steps}"
    return mask_keys(text, view.call_id, view.undo_call_id)


def find_subject(view: CallView) -> str:
    """Return what the call is about, such as `order 4711`, from a user label or else an id-like argument."""
    values = {name: value for name, value in view.labels.items() if name not in relations.RESERVED_LABELS}
    if not values and isinstance(arguments := get_call_arguments(view), dict):
        values = {name: value for name, value in arguments.items() if _IDENTIFIER_NAME.fullmatch(name)}
    identifiers_first = sorted(values, key=lambda name: _IDENTIFIER_NAME.fullmatch(name) is None)
    texts = (f"{name} {values[name]}" for name in identifiers_first if type(values[name]) in (str, int))
    return printable(next((text for text in texts if len(text) <= _MAX_SUBJECT_LENGTH), ""))


def format_labels(view: CallView) -> str:
    hidden = relations.RESERVED_LABELS - {relations.TRACE_ID}
    return " ".join(f"{name}={value}" for name, value in view.labels.items() if name not in hidden)


def _format_tool_name(view: CallView) -> str:
    return printable(short_tool_name(view.tool)[:_MAX_NAME_LENGTH]) or "The call"


def format_state_counts(count_by_state: Mapping[State, int]) -> str:
    """Format counts such as `5 calls: 4 done, 1 needs a person`."""
    calls = pluralize(sum(count_by_state.values()), "call")
    parts = [f"{count:,} {_format_state(state, count)}" for state in State if (count := count_by_state.get(state))]
    return f"{calls}: {', '.join(parts)}" if parts else calls


def _format_state(state: State, count: int) -> str:
    return "need a person" if state is State.NEEDS_A_PERSON and count != 1 else state
