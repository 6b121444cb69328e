"""Renders a call's state (`CallView`) as English for operators, claiming only what the log proves.

A summary covers the tool, the undo, the effect and any related calls. For example: "book for order 4711 timed out after
5 s and has not answered. The undo has failed 3 times. An effect may stand." The `_describe_*` helpers build these
parts, and the `_summarize_*` helpers build short phrases for grouping calls. They return "" if they do not apply.

In `CallView`, "given up" means aborted and "answer" means the tool's result. A fence "finishes" a call whose outcome is
unknown by obtaining its result instead of undoing it. A "kept" call was aborted, but its effect stays. A block is a
transaction or rollback, which only groups other calls.
"""

import re
from collections.abc import Mapping

from epochfence.call_view import CallView, State
from epochfence.protocol.conventions.closings import Closer
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.relations import (
    RESERVED_LABELS,
    ROLLBACK,
    TRACE_ID,
    TRANSACTION,
    get_block_kind,
    is_undo,
)
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.bodies import arguments_of
from epochfence.stories.commands import command as command
from epochfence.stories.commands import next_steps
from epochfence.stories.commands import shell_word as shell_word
from epochfence.text.printable import printable

_NAMES_A_THING = re.compile(r"(.*_)?(id|order|invoice|booking|ticket|issue|path)|.*[a-z]Id")
"""Matches the names of arguments that identify a business object, such as `order_id`."""
_NAME_CHARACTERS = 200
_SUBJECT_CHARACTERS = 60
_LONG_NUMBERS = re.compile(r"\b(?=\w*[0-9])\w{4,}(?:-\w+)*")
_CALL_IN_BRACKETS = re.compile(r" \(\S*/\S*\)(?= was not undone)")
_LATE = {Outcome.SUCCESS: "succeeded", Outcome.FAILURE: "failed without an effect"}
_LATE_RESULTS: dict[Outcome | None, str] = {Outcome.SUCCESS: "a late effect", Outcome.UNKNOWN: "a late error"}
_OF_OUTER = {
    State.BEING_UNDONE: "The call around it is being undone, and its own undo has not begun.",
    State.NEEDS_A_PERSON: "The call around it needs a person.",
}
_OF_BLOCK = {
    State.BEING_UNDONE: "Its calls are being undone.",
    State.UNDONE: "It has ended. Each of its calls has an outcome of its own.",
    State.NEEDS_A_PERSON: "The effect of one of its calls may stand.",
}
_FINISHED = {
    FinishedBy.LATE_ANSWER: "its late answer",
    FinishedBy.ANOTHER_TRY: "another try",
    FinishedBy.LOOKUP: "the answer that its lookup found",
}
_KEPT = {Closer.FENCE: "kept by the fence", Closer.PERSON: "kept by a person"}
_GIVEN_UP = {
    "timeout": "timed out",
    "watchdog": "ended by the watchdog",
    "cancelled": "cancelled",
    "operator": "ended by an operator",
    "request": "taken back",
}


def duration(ms: int) -> str:
    for unit, unit_ms, from_ms in (
        ("days", 86_400_000, 172_800_000),
        ("h", 3_600_000, 7_200_000),
        ("min", 60_000, 120_000),
    ):
        if ms >= from_ms:
            return f"{ms / unit_ms:.0f} {unit}"
    if ms < 950:
        return f"{max(ms, 0)} ms"
    return f"{round(ms / 1000, 1):g} s"


def function_name(tool: str) -> str:
    """Strip the agent prefix: `shop/book` becomes `book`."""
    return tool.rpartition("/")[2] or tool


def is_named(tool: str, name: str) -> bool:
    """Return whether `name` refers to the tool, with or without its agent or server prefix."""
    return tool == name or tool.endswith(f"/{name}")


def describe_orphan(outcome: Outcome | None) -> str:
    """Describe the effect of a rejected result. Unless the tool succeeded, the effect is uncertain."""
    effect = "an effect" if outcome is Outcome.SUCCESS else "a possible effect"
    return f"{effect} that no commit covers"


def headline_of(story: CallView) -> str:
    """Return the state in a few words, including who kept or finished the call."""
    if story.kept_by is not None:
        return _KEPT[story.kept_by]
    if story.state is State.DONE and story.is_finished:
        return "done, finished by the fence"
    if story.is_under_way:
        return "running, the fence waits for its answer"
    return str(story.state)


def story_of(story: CallView) -> str:
    """Return the full summary, which may include an argument that identifies the call's subject."""
    arguments = arguments_of(story)
    if get_block_kind(story.call_id, story.tool) == TRANSACTION and isinstance(arguments, dict) and "name" in arguments:
        return f"{_name(story)} {printable(str(arguments['name'])[:_NAME_CHARACTERS])} {_events(story)}"
    if thing := subject_of(story):
        return f"{_name(story)} for {thing} {_events(story)}"
    return cause_of(story)


def cause_of(story: CallView) -> str:
    """Return the summary without any arguments."""
    return f"{_name(story)} {_events(story)}"


def notice_of(story: CallView) -> str:
    """Return a one-line alert with suggested commands and no arguments."""
    where = ""
    if story.conversation is not None:
        where = f" in conversation {printable(story.conversation)}"
    steps = "".join(f" {step.when}: `{step.command}`." for step in next_steps(story))
    return f"{story.state.capitalize()}: call {printable(story.call_id)}{where}. {cause_of(story)}{steps}"


def reason_of(story: CallView) -> str:
    """Return a short phrase for what went wrong. Long numbers and ids become `#`, so that similar calls match."""
    if story.state is State.RUNNING:
        return ""
    if story.is_success:
        return _how_finished(story)
    if story.state is State.FAILED and not story.is_answered:
        return "cancelled before it began"
    if story.state is State.FAILED:
        return _LONG_NUMBERS.sub("#", story.tool_error or "no effect")
    closing = "closed by an operator" if story.closed_by is Closer.PERSON and not story.state.is_open else ""
    words = filter(None, (_why_given_up(story), _trouble_with_undo(story), closing))
    return _LONG_NUMBERS.sub("#", "; ".join(words))


def _how_finished(story: CallView) -> str:
    if story.finished_by is None:
        return ""
    verb = "finished" if story.state is State.DONE else "kept"
    return f"{verb} by the fence, with {_source_of_answer(story)}"


def _source_of_answer(story: CallView) -> str:
    assert story.finished_by is not None
    source = _FINISHED[story.finished_by]
    return f"{source}, resent after its lookup found nothing" if story.is_resent else source


def _why_given_up(story: CallView) -> str:
    if (
        story.given_up_by == "request"
        or is_undo(story.call_id)
        or get_block_kind(story.call_id, story.tool) == ROLLBACK
    ):
        return _GIVEN_UP["request"]
    if story.given_up_by == "error":
        return story.tool_error or "error"
    if story.given_up_by not in _GIVEN_UP:
        return _LATE_RESULTS.get(story.tool_outcome, "given up earlier")
    if story.state in (State.NEEDS_A_PERSON, State.KEPT) and story.tool_outcome in _LATE:
        return f"{_GIVEN_UP[story.given_up_by]}, then {_LATE[story.tool_outcome]}"
    return _GIVEN_UP[story.given_up_by]


def _trouble_with_undo(story: CallView) -> str:
    if not story.has_undo and story.state is not State.UNDONE:
        return "the tool has no undo"
    if story.refusal and story.state.is_open:
        return f"the undo was refused: {_CALL_IN_BRACKETS.sub('', story.refusal)}"
    if story.undo_failures and story.state.is_open:
        if story.undo_error:
            return f"the undo fails: {story.undo_error}"
        return "the undo fails"
    if story.state is State.NEEDS_A_PERSON:
        if story.is_reported and story.tool_outcome is Outcome.SUCCESS:
            return "an effect came after the undo"
        if story.is_reported:
            return "an error came after the undo"
        return "no undo has succeeded"
    if story.state is State.UNDONE and not story.is_answered and story.opened_at_ms is not None:
        return _silence(story)
    return ""


def subject_of(story: CallView) -> str:
    """Return what the call is about, such as `order 4711`, from a user label or else an id-like argument."""
    pairs: list[tuple[str, object]] = [pair for pair in story.labels.items() if pair[0] not in RESERVED_LABELS]
    if not pairs and isinstance(arguments := arguments_of(story), dict):
        pairs = [pair for pair in arguments.items() if _NAMES_A_THING.fullmatch(pair[0])]
    pairs.sort(key=lambda pair: _NAMES_A_THING.fullmatch(pair[0]) is None)
    texts = (f"{name} {value}" for name, value in pairs if type(value) in (str, int))
    return printable(next((text for text in texts if len(text) <= _SUBJECT_CHARACTERS), ""))


def labels_of(story: CallView) -> str:
    """Format the user's labels and the trace id as `name=value` pairs."""
    return " ".join(
        f"{name}={value}" for name, value in story.labels.items() if name not in RESERVED_LABELS - {TRACE_ID}
    )


def _name(story: CallView) -> str:
    return printable(function_name(story.tool)[:_NAME_CHARACTERS]) or "The call"


def _events(story: CallView) -> str:
    """Return everything in the summary after its grammatical subject."""
    return " ".join(
        filter(None, (_about_tool(story), _about_undo(story), _about_effect(story), _about_other_calls(story)))
    )


def _with_full_stop(text: str, detail: str | None = None) -> str:
    """Append the optional detail, and a period unless the text already ends a sentence."""
    whole = f"{text}: {detail}" if detail else text
    if whole.endswith((".", "!", "?", "…")):
        return whole
    return f"{whole}."


def _after(story: CallView, at_ms: int | None) -> str:
    """Format the time from the call's opening to `at_ms`, such as ` after 1.5 s`, if both are known."""
    if at_ms is None or story.opened_at_ms is None:
        return ""
    return f" after {duration(at_ms - story.opened_at_ms)}"


def _about_tool(story: CallView) -> str:
    """The first sentence without its subject: what the tool did."""
    if story.given_up_by == "request" or is_undo(story.call_id):
        return "succeeded, and its undo was asked for later."
    if get_block_kind(story.call_id, story.tool) == ROLLBACK:
        return "was asked for."
    if story.state is State.RUNNING and not story.is_under_way:
        return "is running."
    if story.kept_by is Closer.FENCE:
        return f"{_in_doubt(story)}."
    if story.state is State.DONE:
        return f"succeeded{_after(story, story.answered_at_ms)}."
    if story.state is State.FAILED:
        if not story.is_answered:
            return "was cancelled before it began."
        return _with_full_stop("failed without an effect", story.tool_error)
    if story.given_up_by == "error" and story.tool_outcome is not Outcome.SUCCESS:
        return _with_full_stop(f"ended with an error{_after(story, story.given_up_at_ms)}", story.tool_error)
    if story.did_not_start:
        return f"{_given_up(story)} and did not start."
    return _with_full_stop(_given_up(story) + _late_answer(story), story.tool_error)


def _in_doubt(story: CallView) -> str:
    if story.given_up_by == "error":
        return f"ended with an error{_after(story, story.given_up_at_ms)}"
    return _given_up(story)


def _given_up(story: CallView) -> str:
    after = _after(story, story.given_up_at_ms)
    if story.given_up_by == "timeout":
        return f"timed out{after}"
    if story.given_up_by == "watchdog":
        return f"was ended by the watchdog{after}"
    if story.given_up_by == "cancelled":
        return f"was cancelled{after}"
    return f"was given up{after}"


def _late_answer(story: CallView) -> str:
    """Return a clause on what the tool did after the abort, such as ` and succeeded 2 s later`."""
    if story.answered_at_ms is None:
        if story.opened_at_ms is None or not story.has_tool:
            return ""
        return " and has not answered"
    later = ""
    if story.given_up_at_ms is not None:
        later = f"{duration(story.answered_at_ms - story.given_up_at_ms)} "
    return f" and {_LATE.get(story.tool_outcome or Outcome.UNKNOWN, 'ended with an error')} {later}later"


def _about_undo(story: CallView) -> str:
    """Describe an undo that failed, is missing, or ran before the effect landed."""
    if story.kept_by is Closer.FENCE or story.is_under_way:
        return ""
    if not story.has_undo:
        if story.state in (State.NEEDS_A_PERSON, State.KEPT) or story.resolved_by is not None:
            return "The tool has no undo."
        return ""
    if story.is_reported and story.given_up_by is not None:
        if story.tool_outcome is Outcome.SUCCESS:
            return "The success came after the undo."
        return "The error came after the undo."
    if not story.undo_failures:
        if story.state is State.NEEDS_A_PERSON and story.given_up_by is not None:
            return "No undo has succeeded since."
        return ""
    if story.refusal is not None:
        return _with_full_stop("The undo was refused", story.refusal)
    times = "once" if story.undo_failures == 1 else f"{story.undo_failures:,} times"
    if story.state.is_open:
        return _with_full_stop(f"The undo has failed {times}", story.undo_error)
    return _with_full_stop(f"The undo failed {times}", story.undo_error)


def _about_effect(story: CallView) -> str:
    """Describe the effect, preferring a fence's or operator's resolution over what the results imply."""
    return _kept_or_finished_by_fence(story) or _closed_by_person(story) or _effect_by_the_answers(story)


def _kept_or_finished_by_fence(story: CallView) -> str:
    if story.is_under_way:
        return "The fence waits for its outcome."
    if story.finished_by is None or not story.is_success:
        return ""
    if story.state is State.DONE:
        return f"It was in doubt, and the fence finished it with {_source_of_answer(story)}."
    return f"The fence kept it{_after(story, story.changed_at_ms)}, with {_source_of_answer(story)}."


def _closed_by_person(story: CallView) -> str:
    person = printable(story.resolved_by or "A person")
    if person.startswith("operator "):
        person = f"O{person[1:]}"
    if story.state is State.KEPT:
        return _with_full_stop(f"{person} decided that the effect stays", story.note)
    if story.state is not State.UNDONE or story.resolved_by is None:
        return ""
    if story.tool_outcome is Outcome.SUCCESS or not story.has_tool:
        return _with_full_stop(f"{person} recorded that the effect is gone", story.note)
    return _with_full_stop(f"{person} recorded that no effect stands", story.note)


def _effect_by_the_answers(story: CallView) -> str:
    """Describe what the results of the tool and its undo imply about the effect."""
    if story.state is not State.DONE and get_block_kind(story.call_id, story.tool) is not None:
        return _OF_BLOCK.get(story.state, "")
    if story.tool_outcome is Outcome.FAILURE and story.state not in (State.FAILED, State.RUNNING):
        return "By this answer, there is nothing to undo."
    if story.state is State.UNDONE and not story.has_undo:
        return "No effect was found."
    if story.state is State.UNDONE:
        is_sure = story.is_answered or story.opened_at_ms is None
        if is_sure:
            return "It is undone."
        return f"It is undone, but {_silence(story)}."
    if story.state is State.BEING_UNDONE:
        if story.has_undo:
            return "It is being undone."
        return "An effect may stand, and the tool has no undo."
    if story.state is not State.NEEDS_A_PERSON:
        return ""
    has_succeeded = story.tool_outcome is Outcome.SUCCESS or is_undo(story.call_id)
    if not has_succeeded or story.is_reported:
        return "An effect may stand."
    # An undo may have done its work before it failed, or without reporting a result.
    if story.has_undo:
        return "The effect stands, as far as the log knows."
    return "The effect stands."


def _silence(story: CallView) -> str:
    if story.tool_outcome is Outcome.UNKNOWN:
        return "the tool never said whether it had an effect"
    return "the tool never answered"


def _about_other_calls(story: CallView) -> str:
    """Mention a parent that is being undone or is escalated, or earlier calls that wait for this undo."""
    if story.is_success and story.outer_state is not None:
        return _OF_OUTER[story.outer_state]
    is_stuck = story.state.is_open and story.undo_failures and story.refusal is None and story.has_undo
    if is_stuck and story.holds_up_others:
        return "Earlier calls that are taken back with it wait for this undo."
    return ""


def counted(states: Mapping[State, int]) -> str:
    """Format counts such as `5 calls: 4 done, 1 needs a person`."""
    total = sum(states.values())
    calls = "1 call" if total == 1 else f"{total:,} calls"
    parts = [f"{states[state]:,} {_plural(state, states[state])}" for state in State if states.get(state)]
    if parts:
        return f"{calls}: {', '.join(parts)}"
    return calls


def _plural(state: State, count: int) -> str:
    if state is State.NEEDS_A_PERSON and count != 1:
        return "need a person"
    return state
