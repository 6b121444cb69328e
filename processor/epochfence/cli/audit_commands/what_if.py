"""`epochfence audit what-if`: replays the log with one hypothetical change and prints the differences.

*Logged* values are what the processor really decided, and *computed* values are what it would have. For example:

    seq 3  RESULT SUCCESS of epoch 1  (results:0:17)
         logged   REJECT STALE_EPOCH, ...
         what if  COMMIT, COMMITTED in epoch 1

An *epoch* is a call's fencing number: a timeout advances it, and results of older epochs are rejected. A
`ComparedFields` holds the compared fields of a decision, and a `DecisionDifference` pairs the logged one with the
computed one. In a result, `differing` lists the calls with such pairs, and a call `ends_otherwise` if its final state
changes too.
"""

from collections.abc import Iterator
from textwrap import wrap
from typing import Annotated, TypeVar

import typer
from rich import box
from rich.table import Table

from epochfence.audit import Change, WhatIf, parse_move, parse_position, what_if
from epochfence.audit.last_writer import LastWriterCall, LastWriterWins, last_writer_wins
from epochfence.audit.report import format_verdict
from epochfence.audit.what_if import CAVEAT, CallDifference, ComparedFields, DecisionDifference, FinalState
from epochfence.cli import _log_options
from epochfence.cli._line_printer import LinePrinter, format_utc_time, get_output_width, truncate
from epochfence.cli._log_options import FromDir
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import notify, print_json
from epochfence.errors import EpochfenceError, UsageError, tag_not_found
from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.text.printable import printable
from epochfence.text.time_units import suspect_round_seconds
from epochfence.wire.routing import key_of

_MAX_SHOWN_CALLS = 20
_ID_WIDTH = 40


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
    # Warn if the value looks like seconds. One below 60 is taken as a deliberate way to make every call expire.
    if retention_ms and retention_ms >= 60 and (warning := suspect_round_seconds("--retention-ms", retention_ms)):
        notify(warning)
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
    _print_what_if(result, as_json)


def _parse_enum_option(enum_type: type[EnumT], option: str, text: str | None) -> EnumT | None:
    allowed = [member for member in enum_type if member != "UNRECOGNIZED"]
    if text is None:
        return None
    if text.upper() not in allowed:
        raise UsageError(f"invalid {option} {text!r}: choose {' or '.join(allowed)}")
    return enum_type(text.upper())


def _print_what_if(result: WhatIf | LastWriterWins, as_json: bool) -> None:
    printer = LinePrinter()
    if as_json:
        print_json(result.to_json())
        return
    parts = _render_last_writer(result) if isinstance(result, LastWriterWins) else _render_what_if(result)
    for part in parts:
        printer.print_part(part)


def _render_what_if(result: WhatIf) -> Iterator[Table | str]:
    yield from _wrap_text(f"{result.prefix}*: what if {result.change.words()}?")
    unreplayable_count = result.not_folded
    skipped_text = f"; {unreplayable_count:,} calls could not be decided again" if unreplayable_count else ""
    changed_outcomes = sum(call.ends_otherwise for call in result.differing)
    yield from _wrap_text(
        f"{result.differing_decisions:,} of {result.decisions:,} decisions differ, in {len(result.differing):,} "
        f"of {result.calls:,} calls; {changed_outcomes:,} calls have another end{skipped_text}"
    )
    yield from _format_missing_data(result.lacks)  # descriptions of what is missing from the log
    yield ""
    yield _build_totals_table(result)
    for call in result.differing[:_MAX_SHOWN_CALLS]:
        yield ""
        yield from _format_call_diff(call)
    yield from _format_omitted_calls(len(result.differing))
    yield ""
    yield from _wrap_text(CAVEAT)


def _render_last_writer(result: LastWriterWins) -> Iterator[Table | str]:
    """Compare the real log ("here") with a client that has no fencing, and applies every result as it arrives.

    A ghost write is a late success that such a client would have applied after the call's undo.
    """
    yield from _wrap_text(f"{result.prefix}*: what if the last writer wins?")
    yield from _wrap_text(
        f"{result.decisions:,} decisions of {result.calls:,} calls; ghost writes: {result.ghost_writes:,} "
        f"(rejected here: {result.rejected:,}, accepted here in a live epoch: {result.accepted:,}); "
        f"calls with another end than here: {sum(call.ends_otherwise for call in result.differing):,}"
    )
    yield from _format_missing_data(result.lacks)
    for call in result.differing[:_MAX_SHOWN_CALLS]:
        yield ""
        yield from _format_ghost_writes(call)
    yield from _format_omitted_calls(len(result.differing))
    yield ""
    yield from _wrap_text(CAVEAT)


def _build_totals_table(result: WhatIf) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
    table.add_column("")
    for name in ("LOGGED", "WHAT IF", "CHANGE"):
        table.add_column(name, justify="right")
    for name in sorted({*result.logged, *result.computed}):
        logged = result.logged[name]
        computed = result.computed[name]
        table.add_row(name, f"{logged:,}", f"{computed:,}", f"{computed - logged:+,}" if computed != logged else "")
    return table


def _format_call_diff(call: CallDifference) -> Iterator[str]:
    yield f"call {truncate(call.call_id, _ID_WIDTH)}, partition {call.partition}, differs in {call.count:,}:"
    for difference in call.differing:
        yield from _format_decision_diff(difference)
    if call.count > len(call.differing):
        yield f"  and {call.count - len(call.differing):,} more"
    if call.ends_otherwise:
        yield "  ends"
        yield from _wrap_with_label("logged", _format_final_state(call.logged_end))
        yield from _wrap_with_label("what if", _format_final_state(call.computed_end))


def _format_decision_diff(difference: DecisionDifference) -> Iterator[str]:
    event_text = " ".join(str(word) for word in (difference.event, difference.said) if word is not None)
    epoch = "" if difference.epoch is None else f" of epoch {difference.epoch}"
    yield f"  seq {difference.seq}  {event_text}{epoch}  ({truncate(str(difference.position), _ID_WIDTH)})"
    yield from _wrap_with_label("logged", _format_decision(difference.logged))
    computed = "not decided" if difference.computed is None else _format_decision(difference.computed)
    yield from _wrap_with_label("what if", computed)


def _format_decision(decision: ComparedFields) -> str:
    parts = [format_verdict(decision.verdict, decision.reason)]
    if decision.status is not None:
        parts.append(f"{decision.status} in epoch {decision.live_epoch}")
    if decision.dispatched is not None:  # the decision lets a tool or an undo start
        parts.append(f"releases {decision.dispatched} of epoch {decision.dispatched_epoch}")
    if decision.orphaned_effect:  # the result was rejected, but its side effect may exist
        parts.append("orphaned effect")
    if decision.unsettled:  # such an effect still awaits its undo
        parts.append("unsettled")
    return ", ".join(parts)


def _format_final_state(state: FinalState | None) -> str:
    if state is None:
        return "no record"
    committed = ""
    if state.committed_epoch is not None:
        committed = f", by the {state.committed_by} of epoch {state.committed_epoch}, {state.committed_outcome}"
    return f"{state.status} in epoch {state.live_epoch}{committed}{', unsettled' if state.unsettled else ''}"


def _format_ghost_writes(call: LastWriterCall) -> Iterator[str]:
    yield f"call {truncate(call.call_id, _ID_WIDTH)}, partition {call.partition}, ghost writes: {call.count:,}"
    for ghost in call.ghosts:
        verdict = format_verdict(ghost.verdict, ghost.reason)
        position = truncate(str(ghost.position), _ID_WIDTH)
        yield f"  seq {ghost.seq}  {position}  here {verdict} at {format_utc_time(ghost.timestamp_ms)}"
    if call.count > len(call.ghosts):
        yield f"  and {call.count - len(call.ghosts):,} more"
    if call.ends_otherwise:
        yield f"  ends as {call.naive_end}; here as {call.committed_end}"


def _format_missing_data(missing_data: list[str]) -> Iterator[str]:
    if missing_data:
        yield from _wrap_text(f"in part: {'; '.join(missing_data)}")


def _format_omitted_calls(total: int) -> Iterator[str]:
    if total > _MAX_SHOWN_CALLS:
        yield ""
        yield f"and {total - _MAX_SHOWN_CALLS:,} more calls; --json has all"


def _wrap_text(text: str) -> list[str]:
    return wrap(printable(text), get_output_width())


def _wrap_with_label(label: str, text: str) -> list[str]:
    return wrap(text, get_output_width(), initial_indent=f"       {label:<9}", subsequent_indent=" " * 16)
