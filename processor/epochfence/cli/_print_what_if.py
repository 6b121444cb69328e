"""Print how the logged decisions differ from those that `epochfence audit what-if` computed in its replay.

Say a call timed out, which advanced its epoch (fencing number), so its late result was rejected. A replay without the
timeout prints totals, then the call's differing decisions, and how it ends if it ends otherwise:

    call order-42, partition 0, differs in 2:
      ...
      seq 3  RESULT SUCCESS of epoch 1  (results:0:17)
           logged   REJECT STALE_EPOCH, ...
           what if  COMMIT, COMMITTED in epoch 1
      ends
           logged   COMMITTED in epoch 2, by the COMPENSATION ...
           what if  COMMITTED in epoch 1, by the RESULT ...
"""

from collections.abc import Iterator
from textwrap import wrap

from rich import box
from rich.table import Table

from epochfence.audit import WhatIf
from epochfence.audit.last_writer import LastWriterCall, LastWriterWins
from epochfence.audit.report import format_verdict
from epochfence.audit.what_if import CAVEAT, CallDifference, ComparedFields, DecisionDifference, FinalState
from epochfence.cli._line_printer import LinePrinter, format_utc_time, get_output_width, truncate
from epochfence.cli._streams import print_json
from epochfence.text.formatting import printable

_MAX_SHOWN_CALLS = 20
_ID_WIDTH = 40


def print_what_if(result: WhatIf | LastWriterWins, as_json: bool) -> None:
    if as_json:
        print_json(result.to_json())
        return
    printer = LinePrinter()
    printer.print_lines(_render_last_writer(result) if isinstance(result, LastWriterWins) else _render_what_if(result))
    if (omitted_count := len(result.differing) - _MAX_SHOWN_CALLS) > 0:
        printer.print_lines(["", f"and {omitted_count:,} more calls; --json has all"])
    printer.print_lines(["", *_wrap_text(CAVEAT)])


def _render_what_if(result: WhatIf) -> Iterator[Table | str]:
    differing_calls = result.differing
    yield from _wrap_text(f"{result.prefix}*: what if {result.change.words()}?")
    unreplayable_count = result.not_folded
    skipped_text = f"; {unreplayable_count:,} calls could not be decided again" if unreplayable_count else ""
    other_end_count = sum(call.ends_otherwise for call in differing_calls)
    yield from _wrap_text(
        f"{result.differing_decisions:,} of {result.decisions:,} decisions differ, in {len(differing_calls):,} "
        f"of {result.calls:,} calls; {other_end_count:,} calls have another end{skipped_text}"
    )
    yield from _format_what_log_lacks(result.lacks)
    yield ""
    yield _build_totals_table(result)
    for call in differing_calls[:_MAX_SHOWN_CALLS]:
        yield ""
        yield from _format_call_diff(call)


def _render_last_writer(result: LastWriterWins) -> Iterator[Table | str]:
    """Compare the real log ("here") with a client that has no fencing, and applies every result as it arrives.

    A ghost write is a late success that such a client would have applied after the call's undo.
    """
    differing_calls = result.differing
    yield from _wrap_text(f"{result.prefix}*: what if the last writer wins?")
    yield from _wrap_text(
        f"{result.decisions:,} decisions of {result.calls:,} calls; ghost writes: {result.ghost_writes:,} "
        f"(rejected here: {result.rejected:,}, accepted here in a live epoch: {result.accepted:,}); "
        f"calls with another end than here: {sum(call.ends_otherwise for call in differing_calls):,}"
    )
    yield from _format_what_log_lacks(result.lacks)
    for call in differing_calls[:_MAX_SHOWN_CALLS]:
        yield ""
        yield from _format_ghost_writes(call)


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
    shown_decisions = call.differing
    for difference in shown_decisions:
        yield from _format_decision_diff(difference)
    if call.count > len(shown_decisions):
        yield f"  and {call.count - len(shown_decisions):,} more"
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


def _format_what_log_lacks(missing_data: list[str]) -> Iterator[str]:
    if missing_data:
        yield from _wrap_text(f"in part: {'; '.join(missing_data)}")


def _wrap_text(text: str) -> list[str]:
    return wrap(printable(text), get_output_width())


def _wrap_with_label(label: str, text: str) -> list[str]:
    return wrap(text, get_output_width(), initial_indent=f"       {label:<9}", subsequent_indent=" " * 16)
