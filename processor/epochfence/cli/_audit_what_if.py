"""`epochfence audit what-if`: replays the log with one change and prints the differences.

"Logged" values are what the processor actually decided, and "computed" values come from the replay. --last-writer
replays without epochs to count ghost writes: late results that would have overwritten an undo.
"""

import json
from collections.abc import Iterator
from textwrap import wrap
from typing import Annotated, TypeVar

import typer
from rich import box
from rich.table import Table

from epochfence.audit.last_writer import LastWriterCall, LastWriterWins, last_writer_wins
from epochfence.audit.report import format_verdict
from epochfence.audit.what_if import (
    CAVEAT,
    CallDifference,
    Change,
    Differing,
    Judgement,
    LoggedEnd,
    WhatIf,
    parse_move,
    parse_position,
    what_if,
)
from epochfence.cli import _log_options
from epochfence.cli._lines import Lines, cropped, moment, room
from epochfence.cli._log_options import FromDir
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.errors import EpochfenceError, UsageError
from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.text.printable import printable
from epochfence.wire.routing import key_of


def register(audit: typer.Typer) -> None:
    """Add the subcommand to `audit`."""
    audit.command("what-if", epilog="Example: epochfence audit what-if --without results:0:17")(what_if_verb)


Symbol = TypeVar("Symbol", Policy, Orphans)
Without = Annotated[
    list[str] | None,
    typer.Option(metavar="TOPIC:PARTITION:OFFSET", help="Leave this event out. Repeatable."),
]
Moved = Annotated[
    str | None,
    typer.Option(metavar="POSITION=before:POSITION", help="Decide the first event right before the second."),
]


def what_if_verb(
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
    without: Without = None,
    move: Moved = None,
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
    options = (policy, orphans, max_epochs, retention_ms, without or None, move)
    if last_writer + sum(option is not None for option in options) != 1:
        raise UsageError(
            "choose one change: --last-writer, --policy, --orphans, --max-epochs, --retention-ms, --without or --move"
        )
    if call is not None:
        key_of(call)  # raises UsageError if the id is not UTF-8
    symbols = (_symbol(Policy, "--policy", policy), _symbol(Orphans, "--orphans", orphans))
    archive = _log_options.open_archive(bootstrap_servers, prefix, from_dir)
    result: WhatIf | LastWriterWins
    if last_writer:
        result = last_writer_wins(archive, call_id=call)
    else:
        positions = tuple(parse_position(text, archive) for text in without or ())
        moved = None
        if move is not None:
            moved = parse_move(move, archive)
        result = what_if(archive, Change(*symbols, max_epochs, retention_ms, positions, moved, call))
    if call is not None and not result.decisions:
        raise EpochfenceError(f"there is no decision about call {call!r} that can be made again")
    _show(result, as_json)


def _show(result: WhatIf | LastWriterWins, as_json: bool) -> None:
    lines = Lines()
    if as_json:
        lines.json(json.dumps(result.to_json(), ensure_ascii=False).encode() + b"\n")
        return
    parts = last_writer_parts(result) if isinstance(result, LastWriterWins) else what_if_parts(result)
    for part in parts:
        if isinstance(part, str):
            lines.text(part)
        else:
            lines.table(part)


def _symbol(kind: type[Symbol], option: str, text: str | None) -> Symbol | None:
    allowed = [symbol for symbol in kind if symbol != "UNRECOGNIZED"]
    if text is None:
        return None
    if text.upper() not in allowed:
        raise UsageError(f"{option} is {' or '.join(allowed)}, not {text!r}")
    return kind(text.upper())


# ---- output -----------------------------------------------------------------------------------------------------


_SHOWN_CALLS = 20
_ID_CELLS = 40


def what_if_parts(result: WhatIf) -> Iterator[Table | str]:
    """Yield the totals, each call's differences, and a caveat on what a replay cannot show."""
    yield from _wrapped(f"{result.prefix}*: what if {result.change.words()}?")
    left_out = ""
    if result.not_folded:
        left_out = f"; {result.not_folded:,} calls could not be decided again"
    other_ends = sum(call.ends_otherwise for call in result.differing)
    yield from _wrapped(
        f"{result.differing_decisions:,} of {result.decisions:,} decisions differ, in {len(result.differing):,} of "
        f"{result.calls:,} calls; {other_ends:,} calls have another "
        f"end{left_out}"
    )
    yield from _in_part(result.lacks)
    yield ""
    yield _totals(result)
    for call in result.differing[:_SHOWN_CALLS]:
        yield ""
        yield from _call(call)
    yield from _more(len(result.differing))
    yield ""
    yield from _wrapped(CAVEAT)


def last_writer_parts(result: LastWriterWins) -> Iterator[Table | str]:
    yield from _wrapped(f"{result.prefix}*: what if the last writer wins?")
    yield from _wrapped(
        f"{result.decisions:,} decisions of {result.calls:,} calls; ghost writes: {result.ghost_writes:,} "
        f"(rejected here: {result.rejected:,}, accepted here in a live epoch: {result.accepted:,}); "
        f"calls with another end than here: {sum(call.ends_otherwise for call in result.differing):,}"
    )
    yield from _in_part(result.lacks)
    for call in result.differing[:_SHOWN_CALLS]:
        yield ""
        yield from _last_writer_call(call)
    yield from _more(len(result.differing))
    yield ""
    yield from _wrapped(CAVEAT)


def _totals(result: WhatIf) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
    table.add_column("")
    for name in ("LOGGED", "WHAT IF", "CHANGE"):
        table.add_column(name, justify="right")
    for name in sorted({*result.logged, *result.computed}):
        logged = result.logged[name]
        computed = result.computed[name]
        table.add_row(name, f"{logged:,}", f"{computed:,}", f"{computed - logged:+,}" if computed != logged else "")
    return table


def _call(call: CallDifference) -> Iterator[str]:
    yield f"call {cropped(call.call_id, _ID_CELLS)}, partition {call.partition}, differs in {call.count:,}:"
    for differing in call.differing:
        yield from _differing(differing)
    if call.count > len(call.differing):
        yield f"  and {call.count - len(call.differing):,} more"
    if call.ends_otherwise:
        yield "  ends"
        yield from _labelled("logged", _end(call.logged_end))
        yield from _labelled("what if", _end(call.computed_end))


def _differing(differing: Differing) -> Iterator[str]:
    said = " ".join(str(word) for word in (differing.event, differing.said) if word is not None)
    epoch = ""
    if differing.epoch is not None:
        epoch = f" of epoch {differing.epoch}"
    yield f"  seq {differing.seq}  {said}{epoch}  ({cropped(str(differing.position), _ID_CELLS)})"
    yield from _labelled("logged", _judgement(differing.logged))
    yield from _labelled("what if", "not decided" if differing.computed is None else _judgement(differing.computed))


def _judgement(judgement: Judgement) -> str:
    told = [format_verdict(judgement.verdict, judgement.reason)]
    if judgement.status is not None:
        told.append(f"{judgement.status} in epoch {judgement.live_epoch}")
    if judgement.dispatched is not None:
        told.append(f"releases {judgement.dispatched} of epoch {judgement.dispatched_epoch}")
    if judgement.orphaned_effect:
        told.append("orphaned effect")
    if judgement.unsettled:
        told.append("unsettled")
    return ", ".join(told)


def _end(end: LoggedEnd | None) -> str:
    if end is None:
        return "no record"
    committed = ""
    if end.committed_epoch is not None:
        committed = f", by the {end.committed_by} of epoch {end.committed_epoch}, {end.committed_outcome}"
    return f"{end.status} in epoch {end.live_epoch}{committed}{', unsettled' if end.unsettled else ''}"


def _last_writer_call(call: LastWriterCall) -> Iterator[str]:
    yield f"call {cropped(call.call_id, _ID_CELLS)}, partition {call.partition}, ghost writes: {call.count:,}"
    for ghost in call.ghosts:
        decided = format_verdict(ghost.verdict, ghost.reason)
        position = cropped(str(ghost.position), _ID_CELLS)
        yield f"  seq {ghost.seq}  {position}  here {decided} at {moment(ghost.timestamp_ms)}"
    if call.count > len(call.ghosts):
        yield f"  and {call.count - len(call.ghosts):,} more"
    if call.ends_otherwise:
        yield f"  ends as {call.naive_end}; here as {call.committed_end}"


def _in_part(lacks: list[str]) -> Iterator[str]:
    if lacks:
        yield from _wrapped(f"in part: {'; '.join(lacks)}")


def _more(count: int) -> Iterator[str]:
    if count > _SHOWN_CALLS:
        yield ""
        yield f"and {count - _SHOWN_CALLS:,} more calls; --json has all"


def _wrapped(text: str) -> list[str]:
    return wrap(printable(text), room())


def _labelled(label: str, text: str) -> list[str]:
    return wrap(text, room(), initial_indent=f"       {label:<9}", subsequent_indent=" " * 16)
