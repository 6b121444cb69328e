"""`epochfence audit what-if`: replays the log with one hypothetical change and prints the differences.

For example, `--without results:0:17` shows what the processor would have decided had that result never been sent.
`--policy` sets whether a timed-out call is undone (COMPENSATE) or run again (REPLAY). `--orphans` sets whether the side
effect of a rejected late result is only reported, or undone too.
"""

from typing import Annotated, TypeVar

import typer

from epochfence.audit import Change, WhatIf, parse_move, parse_position, what_if
from epochfence.audit.last_writer import LastWriterWins, last_writer_wins
from epochfence.cli import _log_options
from epochfence.cli._log_options import FromDir
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._print_what_if import print_what_if
from epochfence.errors import EpochfenceError, UsageError, tag_not_found
from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.wire.routing import key_of


def register(audit: typer.Typer) -> None:
    audit.command("what-if", epilog="Example: epochfence audit what-if --without results:0:17")(what_if_command)


EnumT = TypeVar("EnumT", Policy, Orphans)
WithoutOption = Annotated[
    list[str] | None, typer.Option(metavar="TOPIC:PARTITION:OFFSET", help="Leave this event out. Repeatable.")
]
MoveOption = Annotated[
    str | None, typer.Option(metavar="POSITION=before:POSITION", help="Decide the first event right before the second.")
]


def what_if_command(
    last_writer: Annotated[
        bool, typer.Option("--last-writer", help="Decide without epochs: the last writer wins.")
    ] = False,
    policy: Annotated[
        str | None, typer.Option(metavar="POLICY", help="Give every call this policy: COMPENSATE or REPLAY.")
    ] = None,
    orphans: Annotated[
        str | None, typer.Option(metavar="ORPHANS", help="Give every call this value: REPORT or COMPENSATE.")
    ] = None,
    max_epochs: Annotated[int | None, typer.Option(metavar="N", help="Give every call this `max_epochs`.")] = None,
    retention_ms: Annotated[int | None, typer.Option(metavar="MS", help="Decide with this `retention_ms`.")] = None,
    without: WithoutOption = None,
    move: MoveOption = None,
    call: Annotated[str | None, typer.Option(metavar="CALL_ID", help="Change and compare this call only.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Replay the log with one change, and print the decisions that would differ.

    Give exactly one change. The events stay the same: the result cannot show how tools and planners would have reacted
    to other decisions.

    Exit codes:

    - 0: the comparison is complete.
    - 1: --call names a call whose decisions are missing or cannot be repeated.
    - 2: no change or several changes were given, or the log has no decision about the event that you name.
    - 4: the log is inconsistent: see `audit verify`.
    """
    changes = (policy, orphans, max_epochs, retention_ms, without or None, move)
    if last_writer + sum(option is not None for option in changes) != 1:
        raise UsageError(
            "choose one change: --last-writer, --policy, --orphans, --max-epochs, --retention-ms, --without or --move"
        )
    if call is not None:
        key_of(call)  # raises UsageError if the id is not UTF-8
    new_policy = _parse_enum_option(Policy, "--policy", policy)
    new_orphans = _parse_enum_option(Orphans, "--orphans", orphans)
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    result: WhatIf | LastWriterWins
    if last_writer:
        result = last_writer_wins(log, call_id=call)
    else:
        omitted_positions = tuple(parse_position(text, log) for text in without or ())
        parsed_move = None if move is None else parse_move(move, log)
        change = Change(new_policy, new_orphans, max_epochs, retention_ms, omitted_positions, parsed_move, call)
        result = what_if(log, change)
    if call is not None and not result.decisions:
        message = f"there is no decision about call {call!r} that can be replayed: check --call with `audit find`"
        raise tag_not_found("call", EpochfenceError(message))
    print_what_if(result, as_json)


def _parse_enum_option(enum_type: type[EnumT], option: str, text: str | None) -> EnumT | None:
    allowed = [member for member in enum_type if member != "UNRECOGNIZED"]
    if text is None:
        return None
    if text.upper() not in allowed:
        raise UsageError(f"invalid {option} {text!r}: choose {' or '.join(allowed)}")
    return enum_type(text.upper())
