"""Renders a call's state (`CallView`) as English for operators, claiming only what the log proves.

`format_call_summary` names the call ("book for order 4711") and adds four parts, each "" if it does not apply:

    _describe_tool            timed out after 5 s and has not answered.
    _describe_undo            The undo has failed 3 times.
    _describe_effect          An effect may stand.
    _describe_related_calls   Earlier calls that are taken back with it wait for this undo.

`format_group_reason` builds a short phrase instead, from the `_summarize_*` helpers: "timed out; the undo fails".

An aborted ("given up") call is normally undone. It is *kept* if its effect stays: either an operator chose that, or the
agent's runtime ("the fence") *finished* the call, by obtaining its result after all.
"""

import re
from collections.abc import Mapping

from epochfence.protocol.conventions import relations
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.relations import ROLLBACK, TRANSACTION, get_block_kind, is_undo
from epochfence.protocol.conventions.resolutions import Closer
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.bodies import get_call_arguments
from epochfence.stories.call_view import CallView
from epochfence.stories.commands import suggest_commands
from epochfence.stories.states import State
from epochfence.text.formatting import pluralize
from epochfence.text.printable import printable

_IDENTIFIER_NAME = re.compile(r"(.*_)?(id|order|invoice|booking|ticket|issue|path)|.*[a-z]Id")
"""Matches the names of arguments that identify a business object, such as `order_id`."""
_MAX_NAME_LENGTH = 200
_MAX_SUBJECT_LENGTH = 60
_LONG_NUMBERS = re.compile(r"\b(?=\w*[0-9])\w{4,}(?:-\w+)*")
_CALL_ID_IN_REFUSAL = re.compile(r" \(\S*/\S*\)(?= was not undone)")  # as in "book (shop/17) was not undone"
_LATE_VERB_BY_OUTCOME = {Outcome.SUCCESS: "succeeded", Outcome.FAILURE: "failed without an effect"}
_LATE_NOUN_BY_OUTCOME: dict[Outcome | None, str] = {Outcome.SUCCESS: "a late effect", Outcome.UNKNOWN: "a late error"}
_TEXT_BY_PARENT_STATE = {
    State.BEING_UNDONE: "The call around it is being undone, and its own undo has not begun.",
    State.NEEDS_A_PERSON: "The call around it needs a person.",
}
_TEXT_BY_BLOCK_STATE = {  # a block is a transaction or rollback, which only groups other calls
    State.BEING_UNDONE: "Its calls are being undone.",
    State.UNDONE: "It has ended. Each of its calls has an outcome of its own.",
    State.NEEDS_A_PERSON: "The effect of one of its calls may stand.",
}
_TEXT_BY_RESULT_SOURCE = {
    FinishedBy.LATE_ANSWER: "its late answer",
    FinishedBy.ANOTHER_TRY: "another try",
    FinishedBy.LOOKUP: "the answer that its lookup found",
}
_KEPT_HEADLINES = {Closer.AGENT: "kept by the fence", Closer.PERSON: "kept by a person"}
_TEXT_BY_ABORT_SOURCE = {
    "timeout": "timed out",
    "watchdog": "ended by the watchdog",
    "cancelled": "cancelled",
    "operator": "ended by an operator",
    "request": "taken back",
}


def _is_rolled_back_success(view: CallView) -> bool:
    return view.abort_cause == "request" or is_undo(view.call_id)


def _has_effect_after_close(view: CallView) -> bool:
    return view.has_unhandled_effect


def _has_full_history(view: CallView) -> bool:
    """If reading began after the call opened, a missing result does not prove that the tool never answered."""
    return view.opened_at_ms is not None


def format_rounded_duration(ms: int) -> str:
    for unit, unit_ms in (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000)):
        if ms >= 2 * unit_ms:
            return f"{ms / unit_ms:.0f} {unit}"
    if ms < 950:  # anything longer rounds to about a second or more
        return f"{max(ms, 0)} ms"
    return f"{round(ms / 1000, 1):g} s"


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
    """Return the state in a few words, including who kept or finished the call."""
    if view.kept_by is not None:
        return _KEPT_HEADLINES[view.kept_by]
    if view.state is State.DONE and view.is_recovered:
        return "done, finished by the fence"
    if view.is_recovering:  # the caller has stopped waiting, but the fence has not
        return "running, the fence waits for its answer"
    return str(view.state)


def format_call_summary(view: CallView) -> str:
    """Return the full summary, which may include an argument that identifies the call's subject."""
    arguments = get_call_arguments(view)
    if get_block_kind(view.call_id, view.tool) == TRANSACTION and isinstance(arguments, dict) and "name" in arguments:
        name = printable(str(arguments["name"])[:_MAX_NAME_LENGTH])
        return f"{_format_tool_name(view)} {name} {_describe_history(view)}"
    if subject := find_subject(view):
        return f"{_format_tool_name(view)} for {subject} {_describe_history(view)}"
    return format_cause(view)


def format_cause(view: CallView) -> str:
    """Return the summary without any arguments."""
    return f"{_format_tool_name(view)} {_describe_history(view)}"


def format_alert(view: CallView) -> str:
    """Return a one-line alert with suggested commands and no arguments."""
    location = "" if view.conversation is None else f" in conversation {printable(view.conversation)}"
    steps = "".join(f" {step.when}: `{step.command}`." for step in suggest_commands(view))
    return f"{view.state.capitalize()}: call {printable(view.call_id)}{location}. {format_cause(view)}{steps}"


def format_group_reason(view: CallView) -> str:
    """Return a short phrase for what went wrong. Long numbers and ids become `#`, so that similar calls match."""
    if view.state is State.RUNNING:
        return ""
    if view.has_accepted_success:
        return _summarize_finishing(view)
    if view.state is State.FAILED and not view.has_definite_outcome:
        return "cancelled before it began"
    if view.state is State.FAILED:
        return _LONG_NUMBERS.sub("#", view.tool_error or "no effect")
    resolution = "closed by an operator" if view.closed_by is Closer.PERSON and not view.state.is_open else ""
    parts = filter(None, (_summarize_abort(view), _summarize_undo_problem(view), resolution))
    return _LONG_NUMBERS.sub("#", "; ".join(parts))


def _summarize_finishing(view: CallView) -> str:
    if view.recovered_by is None:
        return ""
    verb = "finished" if view.state is State.DONE else "kept"
    return f"{verb} by the fence, with {_describe_result_source(view)}"


def _describe_result_source(view: CallView) -> str:
    assert view.recovered_by is not None
    source = _TEXT_BY_RESULT_SOURCE[view.recovered_by]
    return f"{source}, resent after its lookup found nothing" if view.is_resent else source


def _summarize_abort(view: CallView) -> str:
    if _is_rolled_back_success(view) or get_block_kind(view.call_id, view.tool) == ROLLBACK:
        return _TEXT_BY_ABORT_SOURCE["request"]
    if view.abort_cause == "error":
        return view.tool_error or "error"
    if view.abort_cause not in _TEXT_BY_ABORT_SOURCE:
        return _LATE_NOUN_BY_OUTCOME.get(view.tool_outcome, "given up earlier")
    if view.state in (State.NEEDS_A_PERSON, State.KEPT) and view.tool_outcome in _LATE_VERB_BY_OUTCOME:
        return f"{_TEXT_BY_ABORT_SOURCE[view.abort_cause]}, then {_LATE_VERB_BY_OUTCOME[view.tool_outcome]}"
    return _TEXT_BY_ABORT_SOURCE[view.abort_cause]


def _summarize_undo_problem(view: CallView) -> str:
    if not view.has_undo and view.state is not State.UNDONE:
        return "the tool has no undo"
    if view.undo_refusal and view.state.is_open:
        return f"the undo was refused: {_CALL_ID_IN_REFUSAL.sub('', view.undo_refusal)}"
    if view.undo_failures and view.state.is_open:
        return f"the undo fails: {view.undo_error}" if view.undo_error else "the undo fails"
    if view.state is State.NEEDS_A_PERSON:
        if _has_effect_after_close(view) and view.tool_outcome is Outcome.SUCCESS:
            return "an effect came after the undo"
        if _has_effect_after_close(view):
            return "an error came after the undo"
        return "no undo has succeeded"
    if view.state is State.UNDONE and not view.has_definite_outcome and _has_full_history(view):
        return _describe_missing_result(view)
    return ""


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


def _describe_history(view: CallView) -> str:
    """Return everything in the summary after its grammatical subject."""
    parts = (_describe_tool(view), _describe_undo(view), _describe_effect(view), _describe_related_calls(view))
    return " ".join(filter(None, parts))


def _end_sentence(text: str, detail: str | None = None) -> str:
    sentence = f"{text}: {detail}" if detail else text
    return sentence if sentence.endswith((".", "!", "?", "…")) else f"{sentence}."


def _format_elapsed(view: CallView, at_ms: int | None) -> str:
    """Format the time from the call's opening to `at_ms`, such as ` after 1.5 s`, if both are known."""
    if at_ms is None or view.opened_at_ms is None:
        return ""
    return f" after {format_rounded_duration(at_ms - view.opened_at_ms)}"


def _describe_tool(view: CallView) -> str:
    if _is_rolled_back_success(view):
        return "succeeded, and its undo was asked for later."
    if get_block_kind(view.call_id, view.tool) == ROLLBACK:
        return "was asked for."
    if view.state is State.RUNNING and not view.is_recovering:
        return "is running."
    if view.kept_by is Closer.AGENT:
        return f"{_describe_error_or_abort(view)}."
    if view.state is State.DONE:
        return f"succeeded{_format_elapsed(view, view.answered_at_ms)}."
    if view.state is State.FAILED:
        if not view.has_definite_outcome:
            return "was cancelled before it began."
        return _end_sentence("failed without an effect", view.tool_error)
    if view.abort_cause == "error" and view.tool_outcome is not Outcome.SUCCESS:
        return _end_sentence(f"ended with an error{_format_elapsed(view, view.aborted_at_ms)}", view.tool_error)
    if view.did_not_start:
        return f"{_describe_abort(view)} and did not start."
    return _end_sentence(_describe_abort(view) + _describe_late_result(view), view.tool_error)


def _describe_error_or_abort(view: CallView) -> str:
    if view.abort_cause == "error":
        return f"ended with an error{_format_elapsed(view, view.aborted_at_ms)}"
    return _describe_abort(view)


def _describe_abort(view: CallView) -> str:
    elapsed = _format_elapsed(view, view.aborted_at_ms)
    if view.abort_cause == "timeout":
        return f"timed out{elapsed}"
    if view.abort_cause == "watchdog":
        return f"was ended by the watchdog{elapsed}"
    if view.abort_cause == "cancelled":
        return f"was cancelled{elapsed}"
    return f"was given up{elapsed}"


def _describe_late_result(view: CallView) -> str:
    """Return a clause on what the tool did after the abort, such as ` and succeeded 2 s later`."""
    if view.answered_at_ms is None:
        return " and has not answered" if _has_full_history(view) and view.executes_tool else ""
    delay = ""
    if view.aborted_at_ms is not None:
        delay = f"{format_rounded_duration(view.answered_at_ms - view.aborted_at_ms)} "
    return f" and {_LATE_VERB_BY_OUTCOME.get(view.tool_outcome or Outcome.UNKNOWN, 'ended with an error')} {delay}later"


def _describe_undo(view: CallView) -> str:
    if view.kept_by is Closer.AGENT or view.is_recovering:
        return ""
    if not view.has_undo:
        if view.state in (State.NEEDS_A_PERSON, State.KEPT) or view.operator_name is not None:
            return "The tool has no undo."
        return ""
    if _has_effect_after_close(view) and view.abort_cause is not None:
        if view.tool_outcome is Outcome.SUCCESS:
            return "The success came after the undo."
        return "The error came after the undo."
    if not view.undo_failures:
        if view.state is State.NEEDS_A_PERSON and view.abort_cause is not None:
            return "No undo has succeeded since."
        return ""
    if view.undo_refusal is not None:
        return _end_sentence("The undo was refused", view.undo_refusal)
    times = "once" if view.undo_failures == 1 else f"{view.undo_failures:,} times"
    if view.state.is_open:
        return _end_sentence(f"The undo has failed {times}", view.undo_error)
    return _end_sentence(f"The undo failed {times}", view.undo_error)


def _describe_effect(view: CallView) -> str:
    return _describe_finishing(view) or _describe_operator_resolution(view) or _describe_inferred_effect(view)


def _describe_finishing(view: CallView) -> str:
    if view.is_recovering:
        return "The fence waits for its outcome."
    if view.recovered_by is None or not view.has_accepted_success:
        return ""
    if view.state is State.DONE:
        return f"It was in doubt, and the fence finished it with {_describe_result_source(view)}."
    return f"The fence kept it{_format_elapsed(view, view.changed_at_ms)}, with {_describe_result_source(view)}."


def _describe_operator_resolution(view: CallView) -> str:
    operator = printable(view.operator_name or "A person")
    if operator.startswith("operator "):
        operator = f"O{operator[1:]}"
    if view.state is State.KEPT:
        return _end_sentence(f"{operator} decided that the effect stays", view.note)
    if view.state is not State.UNDONE or view.operator_name is None:
        return ""
    if view.tool_outcome is Outcome.SUCCESS or not view.executes_tool:  # transactions and rollbacks have no tool
        return _end_sentence(f"{operator} recorded that the effect is gone", view.note)
    return _end_sentence(f"{operator} recorded that no effect stands", view.note)


def _describe_inferred_effect(view: CallView) -> str:
    if view.state is not State.DONE and get_block_kind(view.call_id, view.tool) is not None:
        return _TEXT_BY_BLOCK_STATE.get(view.state, "")
    if view.tool_outcome is Outcome.FAILURE and view.state not in (State.FAILED, State.RUNNING):
        return "By this answer, there is nothing to undo."
    if view.state is State.UNDONE and not view.has_undo:
        return "No effect was found."
    if view.state is State.UNDONE:
        may_land_after_undo = not view.has_definite_outcome and _has_full_history(view)
        return f"It is undone, but {_describe_missing_result(view)}." if may_land_after_undo else "It is undone."
    if view.state is State.BEING_UNDONE:
        return "It is being undone." if view.has_undo else "An effect may stand, and the tool has no undo."
    if view.state is not State.NEEDS_A_PERSON:
        return ""
    has_succeeded = view.tool_outcome is Outcome.SUCCESS or is_undo(view.call_id)
    if not has_succeeded or _has_effect_after_close(view):
        return "An effect may stand."
    # An undo may have done its work before it failed, or without reporting a result.
    return "The effect stands, as far as the log knows." if view.has_undo else "The effect stands."


def _describe_missing_result(view: CallView) -> str:
    if view.tool_outcome is Outcome.UNKNOWN:
        return "the tool never said whether it had an effect"
    return "the tool never answered"


def _describe_related_calls(view: CallView) -> str:
    if view.has_accepted_success and view.parent_state is not None:
        return _TEXT_BY_PARENT_STATE[view.parent_state]
    is_stuck = view.state.is_open and view.undo_failures and view.undo_refusal is None and view.has_undo
    if is_stuck and view.blocks_other_undos:
        return "Earlier calls that are taken back with it wait for this undo."
    return ""


def format_state_counts(count_by_state: Mapping[State, int]) -> str:
    """Format counts such as `5 calls: 4 done, 1 needs a person`."""
    total = sum(count_by_state.values())
    calls = pluralize(total, "call")
    parts = [f"{count:,} {_format_state(state, count)}" for state in State if (count := count_by_state.get(state))]
    return f"{calls}: {', '.join(parts)}" if parts else calls


def _format_state(state: State, count: int) -> str:
    return "need a person" if state is State.NEEDS_A_PERSON and count != 1 else state
