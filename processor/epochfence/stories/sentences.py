"""The texts about a story for a person, and the story as JSON. A text claims no more than the log knows."""

import base64
import json
import re
import shlex
from collections.abc import Mapping
from typing import Any, NamedTuple

from epochfence.protocol.conventions.relations import OWN_LABELS, ROLLBACK, TRACE_ID, TRANSACTION, block_of, is_undo
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.facts import NOT_STARTED, Facts
from epochfence.stories.states import State
from epochfence.text.printable import printable

_NAMES_A_THING = re.compile(r"(.*_)?(id|order|invoice|booking|ticket|issue|path)|.*[a-z]Id")
"""The names of arguments that say which thing a call is about."""
_NAME_CHARACTERS, _SUBJECT_CHARACTERS = 200, 60
_OF_A_FENCE = frozenset({"@types", "@unlogged", "@object", "@asked"})
_OWN_PARTS = re.compile(r"\b(?=\w*[0-9])\w{4,}(?:-\w+)*")
_OF_THE_PROXY = frozenset({"arguments", "by", "request"})
"""The proxy stores a client's arguments among notes of its own."""
_CALL_IN_BRACKETS = re.compile(r" \(\S*/\S*\)(?= was not undone)")
_LATE = {Outcome.SUCCESS: "succeeded", Outcome.FAILURE: "failed without an effect"}
_OF_OUTER = {
    State.BEING_UNDONE: "The call around it is being undone, and its own undo has not begun.",
    State.NEEDS_A_PERSON: "The call around it needs a person.",
}
_OF_BLOCK = {
    State.BEING_UNDONE: "Its calls are being undone.",
    State.UNDONE: "It has ended. Each of its calls has an outcome of its own.",
    State.NEEDS_A_PERSON: "The effect of one of its calls may stand.",
}
_GIVEN_UP = {
    "timeout": "timed out",
    "watchdog": "ended by the watchdog",
    "cancelled": "cancelled",
    "operator": "ended by an operator",
    "request": "taken back",
}


class Step(NamedTuple):
    """A command for a person, and the case in which it is right."""

    when: str
    command: str


def duration(ms: int) -> str:
    """A length of time, rounded for a sentence."""
    for unit, unit_ms, from_ms in (
        ("days", 86_400_000, 172_800_000),
        ("h", 3_600_000, 7_200_000),
        ("min", 60_000, 120_000),
    ):
        if ms >= from_ms:
            return f"{ms / unit_ms:.0f} {unit}"
    return f"{max(ms, 0)} ms" if ms < 950 else f"{round(ms / 1000, 1):g} s"


def function_name(tool: str) -> str:
    """The name of a tool without the name of its agent."""
    return tool.rpartition("/")[2] or tool


def is_named(tool: str, name: str) -> bool:
    """Whether a person means this tool by this name. The name of its agent or server may be left out."""
    return tool == name or tool.endswith(f"/{name}")


def story_of(story: Facts) -> str:
    """See `Story.sentence`."""
    thing, arguments = subject_of(story), arguments_of(story)
    if block_of(story.call_id, story.tool) == TRANSACTION and isinstance(arguments, dict) and "name" in arguments:
        return f"{_name(story)} {printable(str(arguments['name'])[:_NAME_CHARACTERS])} {_events(story)}"
    return f"{_name(story)}{f' for {thing}' if thing else ''} {_events(story)}"


def cause_of(story: Facts) -> str:
    """See `Story.cause`."""
    return f"{_name(story)} {_events(story)}"


def notice_of(story: Facts) -> str:
    """One line for an alarm. It names no argument."""
    where = "" if story.conversation is None else f" in conversation {printable(story.conversation)}"
    steps = "".join(f" {step.when}: `{step.command}`." for step in next_steps(story))
    return f"{story.state.capitalize()}: call {printable(story.call_id)}{where}. {cause_of(story)}{steps}"


def reason_of(story: Facts) -> str:
    """Why the call is not simply done, in a few words that calls with the same trouble share. Long numbers and ids in
    an error become `#`."""
    if story.state in (State.RUNNING, State.DONE):
        return ""
    if story.state is State.FAILED:
        return (
            _OWN_PARTS.sub("#", story.tool_error or "no effect") if story.is_answered else "cancelled before it began"
        )
    is_asked_for = is_undo(story.call_id) or block_of(story.call_id, story.tool) == ROLLBACK
    given_up = "request" if is_asked_for else story.given_up_by
    words = [story.tool_error or "error"] if given_up == "error" else [_GIVEN_UP.get(given_up or "", "a late effect")]
    if (
        story.state in (State.NEEDS_A_PERSON, State.KEPT)
        and given_up in _GIVEN_UP.keys() - {"request"}
        and story.tool_outcome in _LATE
    ):
        words[0] += f", then {_LATE[story.tool_outcome]}"
    if not story.has_undo and story.state is not State.UNDONE:
        words.append("the tool has no undo")
    elif story.refusal and story.state.is_open:
        words.append(f"the undo was refused: {_CALL_IN_BRACKETS.sub('', story.refusal)}")
    elif story.undo_failures and story.state.is_open:
        words.append(f"the undo fails: {story.undo_error}" if story.undo_error else "the undo fails")
    elif story.state is State.NEEDS_A_PERSON:
        words.append("an effect came after the undo" if story.is_reported else "no undo has succeeded")
    elif story.state is State.UNDONE and not story.is_answered and story.opened_at_ms is not None:
        words.append(_silence(story))
    return _OWN_PARTS.sub("#", "; ".join(words))


def subject_of(story: Facts) -> str:
    """The thing that the call is about, such as `order 4711`: a user's label, or else an argument that is an id."""
    pairs: list[tuple[str, object]] = [pair for pair in story.labels.items() if pair[0] not in OWN_LABELS]
    if not pairs and isinstance(arguments := arguments_of(story), dict):
        pairs = [pair for pair in arguments.items() if _NAMES_A_THING.fullmatch(pair[0])]
    pairs.sort(key=lambda pair: _NAMES_A_THING.fullmatch(pair[0]) is None)
    texts = (f"{name} {value}" for name, value in pairs if type(value) in (str, int))
    return printable(next((text for text in texts if len(text) <= _SUBJECT_CHARACTERS), ""))


def labels_of(story: Facts) -> str:
    """The user's labels and the trace id, as one text."""
    return " ".join(f"{name}={value}" for name, value in story.labels.items() if name not in OWN_LABELS - {TRACE_ID})


def _name(story: Facts) -> str:
    return printable(function_name(story.tool)[:_NAME_CHARACTERS]) or "The call"


def _events(story: Facts) -> str:
    return " ".join(filter(None, (_of_tool(story), _of_undo(story), _of_effect(story), _of_others(story))))


def _ended(text: str, detail: str | None = None) -> str:
    whole = f"{text}: {detail}" if detail else text
    return whole if whole.endswith((".", "!", "?", "…")) else f"{whole}."


def _after(story: Facts, at_ms: int | None) -> str:
    return "" if at_ms is None or story.opened_at_ms is None else f" after {duration(at_ms - story.opened_at_ms)}"


def _of_tool(story: Facts) -> str:
    if story.given_up_by == "request" or is_undo(story.call_id):
        return "succeeded, and its undo was asked for later."
    if block_of(story.call_id, story.tool) == ROLLBACK:
        return "was asked for."
    if story.state is State.RUNNING:
        return "is running."
    if story.state is State.DONE:
        return f"succeeded{_after(story, story.answered_at_ms)}."
    if story.state is State.FAILED:
        return (
            _ended("failed without an effect", story.tool_error)
            if story.is_answered
            else "was cancelled before it began."
        )
    if story.given_up_by == "error" and story.tool_outcome is not Outcome.SUCCESS:
        return _ended(f"ended with an error{_after(story, story.given_up_at_ms)}", story.tool_error)
    if story.tool_error == NOT_STARTED:
        return f"{_given_up(story)} and did not start."
    return _ended(_given_up(story) + _late_answer(story), story.tool_error)


def _given_up(story: Facts) -> str:
    after = _after(story, story.given_up_at_ms)
    if story.given_up_by == "timeout":
        return f"timed out{after}"
    if story.given_up_by == "watchdog":
        return f"was ended by the watchdog{after}"
    return f"was cancelled{after}" if story.given_up_by == "cancelled" else f"was given up{after}"


def _late_answer(story: Facts) -> str:
    if story.answered_at_ms is None:
        return "" if story.opened_at_ms is None or not story.has_tool else " and has not answered"
    later = "" if story.given_up_at_ms is None else f"{duration(story.answered_at_ms - story.given_up_at_ms)} "
    return f" and {_LATE.get(story.tool_outcome or Outcome.UNKNOWN, 'ended with an error')} {later}later"


def _of_undo(story: Facts) -> str:
    if not story.has_undo:
        is_in_question = story.state in (State.NEEDS_A_PERSON, State.KEPT) or story.resolved_by is not None
        return "The tool has no undo." if is_in_question else ""
    if story.is_reported and story.given_up_by is not None:
        return f"The {'success' if story.tool_outcome is Outcome.SUCCESS else 'error'} came after the undo."
    if not story.undo_failures:
        is_silent = story.state is State.NEEDS_A_PERSON and story.given_up_by is not None
        return "No undo has succeeded since." if is_silent else ""
    if story.refusal is not None:
        return _ended("The undo was refused", story.refusal)
    times = "once" if story.undo_failures == 1 else f"{story.undo_failures:,} times"
    return _ended(f"The undo {'has failed' if story.state.is_open else 'failed'} {times}", story.undo_error)


def _of_effect(story: Facts) -> str:
    person = printable(story.resolved_by or "A person")
    person = person[0].upper() + person[1:] if person.startswith("operator ") else person
    if story.state is State.KEPT:
        return _ended(f"{person} decided that the effect stays", story.note)
    if story.state is State.UNDONE and story.resolved_by is not None:
        had_effect = story.tool_outcome is Outcome.SUCCESS or not story.has_tool
        return _ended(
            f"{person} recorded that {'the effect is gone' if had_effect else 'no effect stands'}", story.note
        )
    if story.state is not State.DONE and block_of(story.call_id, story.tool) is not None:
        return _OF_BLOCK.get(story.state, "")
    if story.tool_outcome is Outcome.FAILURE and story.state not in (State.FAILED, State.RUNNING):
        return "By this answer, there is nothing to undo."
    if story.state is State.UNDONE and not story.has_undo:
        return "No effect was found."
    if story.state is State.UNDONE:
        is_sure = story.is_answered or story.opened_at_ms is None
        return "It is undone." if is_sure else f"It is undone, but {_silence(story)}."
    if story.state is State.BEING_UNDONE:
        return "It is being undone." if story.has_undo else "An effect may stand, and the tool has no undo."
    if story.state is not State.NEEDS_A_PERSON:
        return ""
    has_succeeded = story.tool_outcome is Outcome.SUCCESS or is_undo(story.call_id)
    if not has_succeeded or story.is_reported:
        return "An effect may stand."
    # An undo may have done its work before it failed, or without an answer.
    return "The effect stands, as far as the log knows." if story.has_undo else "The effect stands."


def _silence(story: Facts) -> str:
    has_raised = story.tool_outcome is Outcome.UNKNOWN
    return f"the tool never {'said whether it had an effect' if has_raised else 'answered'}"


def _of_others(story: Facts) -> str:
    if story.state is State.DONE and story.outer_state is not None:
        return _OF_OUTER[story.outer_state]
    is_stuck = story.state.is_open and story.undo_failures and story.refusal is None and story.has_undo
    return "Earlier calls that are taken back with it wait for this undo." if is_stuck and story.holds_up_others else ""


def counted(states: Mapping[State, int]) -> str:
    """Calls by state, as `5 calls: 4 done, 1 needs a person`."""
    total = sum(states.values())
    counts = ((states[state], state) for state in State if states.get(state))
    parts = ", ".join(f"{count:,} {state if count == 1 else state.replace('needs', 'need')}" for count, state in counts)
    return f"{total:,} call{'' if total == 1 else 's'}{f': {parts}' if parts else ''}"


def next_steps(story: Facts) -> list[Step]:
    """The commands among which a person chooses. Empty if the call needs no person."""
    if story.state is not State.NEEDS_A_PERSON:
        return []
    call_id, log = story.undo_call_id or story.call_id, story.log_options
    if story.is_only_flagged:
        return [Step("Undo it by hand; its key is in the timeline", command("audit timeline", call_id, log))]
    again = [Step("When the undo can work again", command("resolve", call_id, log))] if story.can_be_undone else []
    return [
        *again,
        Step("If there is no effect, or you have undone it", command("resolve", call_id, "--done", log)),
        Step("If the effect stays", command("resolve", call_id, "--keep --note 'WHY'", log)),
    ]


def first_command(story: Facts) -> str | None:
    """See `Story.command`."""
    return next((step.command for step in next_steps(story)), None)


def command(verb: str, word: str, *options: str) -> str:
    """A command line with a sender's text as one word, which is safe to paste into a shell."""
    rest = [*options, "--", shell_word(word)] if word.startswith("-") else [shell_word(word), *options]
    return " ".join(filter(None, ("epochfence", verb, *rest)))


def tool_option(tool: str) -> str:
    """The option that chooses a tool. The name may begin with a hyphen."""
    return shell_word(f"--tool={tool}") if tool.startswith("-") else f"--tool {shell_word(tool)}"


def shell_word(text: str) -> str:
    """Quote a word for a shell, so that a person can copy it. Control characters are escaped as bash reads them."""
    if text.isprintable():
        return shlex.quote(text)
    return f"$'{''.join(map(_escape, text))}'"


def _escape(character: str) -> str:
    if character in "'\\":
        return f"\\{character}"
    if character.isprintable():
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))


# ---- bodies and JSON ------------------------------------------------------------------------------------------------


def value_of(body: bytes | None) -> Any:
    """A body as a JSON value: its JSON, or else its text, or else `{"base64": …}`."""
    if body is None:
        return None
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(body).decode()}
    try:
        value = json.loads(text)
        json.dumps(value, ensure_ascii=False, allow_nan=False).encode()  # refuses NaN and half of a surrogate pair
    except (ValueError, RecursionError):
        return text
    return value


def as_text(value: Any, indent: int | None = None) -> str:
    """A value of `value_of` for a person."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, indent=indent)


def arguments_of(story: Facts) -> Any:
    """The arguments as a JSON value, without the notes of a fence or the proxy."""
    return arguments_in(story.arguments)


def arguments_in(body: bytes | None) -> Any:
    """The same for the body of a ToolCall."""
    value = value_of(body)
    if _is_of_the_proxy(value):
        return value["arguments"]
    return {name: one for name, one in value.items() if name not in _OF_A_FENCE} if isinstance(value, dict) else value


def _is_of_the_proxy(arguments: Any) -> bool:
    return isinstance(arguments, dict) and arguments.keys() >= _OF_THE_PROXY


def answer_of(story: Facts) -> Any:
    """The answer as a JSON value. A fence stores the value of a function as `{"returned": …}`."""
    value = value_of(story.answer)
    if not isinstance(value, dict):
        return value
    if not _is_of_the_proxy(value_of(story.arguments)):
        return value.get("returned", value)
    match value:
        case {"structuredContent": dict(answer)} | {"content": [{"type": "text", "text": str(answer)}]}:
            return answer
    return value


def as_json(story: Facts, *, bodies: bool) -> dict[str, Any]:
    """See `Story.to_json`. docs/audit-formats.md lists the fields."""
    flat = {
        "call_id": story.call_id,
        "incarnation": story.incarnation,
        "tool": story.tool,
        "outcome": str(story.state),
        "conversation": story.conversation,
        "outer": story.outer,
        "labels": story.labels,
        "cause": cause_of(story),
        "command": first_command(story),
        "opened_at_ms": story.opened_at_ms,
        "changed_at_ms": story.changed_at_ms,
        "answered_at_ms": story.answered_at_ms,
        "answered": story.is_answered,
        "given_up_by": story.given_up_by,
        "tool_error": story.tool_error,
        "undo_failures": story.undo_failures,
        "undo_error": story.undo_error,
        "undo_call_id": story.undo_call_id,
        "resolved_by": story.resolved_by,
        "note": story.note,
    }
    if not bodies:
        return flat
    more = {"sentence": story_of(story), "idempotency_key": story.idempotency_key}
    return flat | more | {"arguments": arguments_of(story), "answer": answer_of(story)}
