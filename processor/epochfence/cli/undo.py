"""`epochfence undo`: rolls back a call or the calls of a conversation.

This command only records the request in the log and reports progress, as one `UndoStatusLine` per call. A running agent
or MCP proxy executes the undos.
"""

import asyncio
import json
from typing import Annotated, NamedTuple

import typer

from epochfence.calls.call_log import CallLog, parse_json_object
from epochfence.calls.rollback.by_an_operator import (
    CANNOT_UNDO,
    ESCALATED,
    NO_PROCESS,
    TO_UNDO,
    UNDONE,
    UNFINISHED,
    OperatorRollback,
    UndoStatusLine,
)
from epochfence.calls.rollback.reports import format_complete_since
from epochfence.cli._lines import Lines
from epochfence.cli._log_options import log_options
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import notify
from epochfence.clients.connections.opening import connect
from epochfence.errors import UsageError
from epochfence.logger import configure_logs
from epochfence.operations.resolving import user_name
from epochfence.settings import Settings, load_settings
from epochfence.stories.sentences import command
from epochfence.text.printable import printable

_ANSWER_TIMEOUT_MS = 30_000
_SHOWN_CHARACTERS = 200


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    app.command("undo", epilog="Example: epochfence undo --conversation trip-7 --apply")(undo)


class Chosen(NamedTuple):
    """One call, or the calls of a conversation."""

    call_id: str | None
    conversation: str | None
    after: str | None
    agent: str | None


def undo(
    call_id: Annotated[
        str | None, typer.Argument(metavar="CALL_ID", help="Undo this call and its inner calls.")
    ] = None,
    conversation: Annotated[str | None, typer.Option(metavar="ID", help="Undo this conversation's calls.")] = None,
    after: Annotated[str | None, typer.Option(metavar="CALL_ID", help="Only the calls after this one.")] = None,
    agent: Annotated[
        str | None, typer.Option(metavar="NAME", help="The agent, if several have the conversation.")
    ] = None,
    apply: Annotated[bool, typer.Option("--apply", help="Undo the calls. The default is a dry run.")] = False,
    wait: Annotated[float, typer.Option(metavar="SECONDS", min=0, help="Wait this long for each call's undo.")] = 60,
    as_json: Annotated[bool, typer.Option("--json", help="Print each call as one line of JSON.")] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Roll back calls in any state, including successful ones, newest first.

    A running agent or proxy that has the tool executes each undo. The request is durable, so the rollback continues
    after this command exits.

    Exit codes:

    - 0: all chosen calls are undone, or can be undone.
    - 1: a call cannot be undone, or is not undone yet.
    - 2: the log does not know the conversation.
    """
    if (call_id is None) == (conversation is None):
        raise UsageError("name a call, or a conversation with --conversation")
    if conversation is None and (after is not None or agent is not None):
        raise UsageError("--after and --agent choose calls of a conversation: they need --conversation")
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    configure_logs()
    chosen = Chosen(call_id, conversation, after, agent)
    if not asyncio.run(
        _undo(settings, chosen, wait if apply else None, as_json, log_options(bootstrap_servers, prefix))
    ):
        raise typer.Exit(1)


async def _undo(settings: Settings, chosen: Chosen, wait_s: float | None, as_json: bool, log: str) -> bool:
    """Roll back and print the selected calls. A `wait_s` of None makes it a dry run.

    Returns whether all calls were undone or, in a dry run, can be. `options` selects the log in suggested commands.
    """
    out = Lines()
    is_asked_for = False
    async with connect(settings) as connection:
        asked = OperatorRollback(CallLog(connection, f"operator {user_name()}", _ANSWER_TIMEOUT_MS))
        if chosen.conversation is None:
            await asked.select_call(chosen.call_id or "")
        else:
            await asked.select_conversation(chosen.conversation, chosen.after, chosen.agent)
        lines = await asked.preview()
        if (complete_since := await asked.complete_since()) is not None:
            notify(format_complete_since(complete_since))
        if wait_s is None:
            for line in lines:
                _print(out, line, as_json)
            is_asked_for = await asked.is_already_requested()
        elif lines:
            lines = [_print(out, line, as_json) async for line in asked.apply(lines, wait_s)]
    states = [line.state for line in lines]
    if not lines:
        notify("none of the chosen calls has an effect of its own")
    elif wait_s is not None:
        notify(f"{states.count(UNDONE):,} of {len(states):,} calls are undone")
        if stuck := next((line for line in lines if line.state in UNFINISHED), None):
            notify(f"the request stays on record. {_next_step(stuck, log)}")
    elif is_asked_for:
        notify(
            "a rollback of these calls is on record already, and has not ended. With --apply the command waits for it"
        )
    elif TO_UNDO in states:
        notify(f"no call was changed. With --apply the command asks to undo {states.count(TO_UNDO):,} of these calls")
    if wait_s is None:
        return CANNOT_UNDO not in states
    return set(states) <= {UNDONE}


def _next_step(stuck: UndoStatusLine, log: str) -> str:
    if stuck.reason == NO_PROCESS:
        return "Start the agent or proxy if it does not run"
    step = f"`{command('audit timeline', stuck.call_id, log)}` shows how the next undo stands"
    if stuck.state != ESCALATED:
        return step
    return f"{step}. `{command('resolve', stuck.call_id, log)}` tries it again, or closes it with --done or --keep"


def _print(out: Lines, line: UndoStatusLine, as_json: bool) -> UndoStatusLine:
    """Print a call's status and return it unchanged."""
    # Keys that start with "@" are internal metadata.
    arguments = {name: value for name, value in parse_json_object(line.arguments).items() if not name.startswith("@")}
    if as_json:
        out.json(json.dumps(line._asdict() | {"arguments": arguments}).encode() + b"\n")
        return line
    shown = ""
    if arguments:
        shown = json.dumps(arguments, ensure_ascii=False)
    if len(shown) > _SHOWN_CHARACTERS:
        shown = shown[:_SHOWN_CHARACTERS] + "…"
    call = " ".join(filter(None, (line.call_id, line.tool, shown)))
    out.text(printable(f"{line.state}: {call}{line.reason and f' ({line.reason})'}"))
    return line
