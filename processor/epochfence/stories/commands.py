"""The commands that an operator can type for a call. A sender's text in them is safe to paste into a shell."""

import shlex
from typing import NamedTuple

from epochfence.call_view import CallView, State


class Advice(NamedTuple):
    """A command for an operator, and the case in which it is right."""

    when: str
    command: str


def next_steps(story: CallView) -> list[Advice]:
    """The commands among which an operator chooses. Empty if the call needs no operator."""
    if story.state is not State.NEEDS_A_PERSON:
        return []
    call_id = story.undo_call_id or story.call_id
    log = story.log_options
    if story.is_only_flagged:
        return [Advice("Undo it by hand; its key is in the timeline", command("audit timeline", call_id, log))]
    steps = []
    if story.can_be_undone:
        steps.append(Advice("When the undo can work again", command("resolve", call_id, log)))
    steps.append(Advice("If there is no effect, or you have undone it", command("resolve", call_id, "--done", log)))
    steps.append(Advice("If the effect stays", command("resolve", call_id, "--keep --note 'WHY'", log)))
    return steps


def first_command(story: CallView) -> str | None:
    """The first of the `next_steps`, or None."""
    return next((step.command for step in next_steps(story)), None)


def cause_command(tool: str, cause_key: str, log_options: str) -> str:
    """The dry run for the escalated calls of one tool and cause."""
    return f"epochfence resolve {tool_option(tool)} --cause {shell_word(cause_key)} {log_options}".rstrip()


def command(verb: str, word: str, *options: str) -> str:
    """A command line with a sender's text as one word, which is safe to paste into a shell."""
    rest = [*options, "--", shell_word(word)] if word.startswith("-") else [shell_word(word), *options]
    return " ".join(filter(None, ("epochfence", verb, *rest)))


def tool_option(tool: str) -> str:
    """The option that chooses a tool. The name may begin with a hyphen."""
    if tool.startswith("-"):
        return shell_word(f"--tool={tool}")
    return f"--tool {shell_word(tool)}"


def shell_word(text: str) -> str:
    """Quote a word for a shell, so that an operator can copy it. Control characters are escaped as bash reads them."""
    if text.isprintable():
        return shlex.quote(text)
    return f"$'{''.join(map(_escape, text))}'"


def _escape(character: str) -> str:
    if character in "'\\":
        return f"\\{character}"
    if character.isprintable():
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))
