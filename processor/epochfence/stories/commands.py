"""Builds the CLI commands that alerts and reports suggest for an escalated call.

Call ids and tool names are untrusted, so they are quoted to make each command safe to paste into a shell.
"""

import shlex
from typing import NamedTuple

from epochfence.call_view import CallView, State


class Advice(NamedTuple):
    """A command line, and a description of when to use it."""

    when: str
    command: str


def next_steps(story: CallView) -> list[Advice]:
    """Return the operator's options, or an empty list unless the call is escalated."""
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
    return next((step.command for step in next_steps(story)), None)


def cause_command(tool: str, cause_key: str, log_options: str) -> str:
    """Return a dry-run `resolve` command for the escalated calls with this tool and cause."""
    return f"epochfence resolve {tool_option(tool)} --cause {shell_word(cause_key)} {log_options}".rstrip()


def command(verb: str, word: str, *options: str) -> str:
    """Build a command line. `argument` is quoted, and follows `--` if it looks like an option."""
    rest = [*options, "--", shell_word(word)] if word.startswith("-") else [shell_word(word), *options]
    return " ".join(filter(None, ("epochfence", verb, *rest)))


def tool_option(tool: str) -> str:
    """Format `--tool`, using `=` if the name starts with a hyphen."""
    if tool.startswith("-"):
        return shell_word(f"--tool={tool}")
    return f"--tool {shell_word(tool)}"


def shell_word(text: str) -> str:
    """Quote a shell argument, using bash's `$'...'` escapes for control characters."""
    if text.isprintable():
        return shlex.quote(text)
    return f"$'{''.join(map(_escape, text))}'"


def _escape(character: str) -> str:
    if character in "'\\":
        return f"\\{character}"
    if character.isprintable():
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))
