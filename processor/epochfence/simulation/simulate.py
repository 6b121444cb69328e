"""Run a trace (a list of JSON events) and report the result, for `epochfence simulate`.

The trace goes through the real state machine (the *fold*), whose decisions are checked against the safety properties,
and through a *naive* last-writer-wins baseline for comparison.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from epochfence.errors import UsageError
from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.ledgers import parse_ledger_response
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.simulation.controls import Control, create_line_fold
from epochfence.simulation.last_writer import NaiveWrite, has_ghost_write, run_last_writer
from epochfence.simulation.properties import Failure, check_properties
from epochfence.simulation.traces import NamedTrace
from epochfence.text.formatting import printable
from epochfence.wire.jsonl import LineError, parse_event_line, to_json

MAX_REPORTED_FAILURES = 5


@dataclass(frozen=True, slots=True)
class TraceResult:
    trace: NamedTrace
    decisions: tuple[Decision, ...]
    naive: tuple[NaiveWrite, ...]
    failures: tuple[Failure, ...]
    not_events: tuple[tuple[int, str], ...]  # (0-based line index, error) for each unparsable line

    @property
    def naive_broken(self) -> bool:
        """Whether the baseline made a ghost write: it accepted a success after the call was undone."""
        return has_ghost_write(self.naive)


def simulate(trace: NamedTrace, control: Control | None = None, parameters: Parameters | None = None) -> TraceResult:
    """Run one trace, optionally with the injected bug `control`. Unparsable lines are decided as UNDECODABLE."""
    parameters = parameters or Parameters()
    fold = create_line_fold(control, parameters)
    decisions = []
    for number, line in enumerate(trace.lines, 1):
        if not line:
            fold.skip()
            continue
        decisions.append(fold.decide(line))
        if parse_ledger_response(decisions[-1]) is not None:
            raise UsageError(
                f"line {number} is a request to a ledger, which traces do not support: use `epochfence fold`"
            )
    events: list[Event | None] = []
    parse_errors = []
    offsets = [offset for offset, line in enumerate(trace.lines) if line]
    for offset in offsets:
        try:
            events.append(parse_event_line(trace.lines[offset], offset).event)
        except LineError as error:
            events.append(None)
            parse_errors.append((offset, str(error)))
    violations = check_properties(events, decisions, parameters.max_body_bytes, offsets)
    failures = (*_find_unopened_calls(events, decisions, parameters), *violations)
    return TraceResult(trace, tuple(decisions), tuple(run_last_writer(events)), failures, tuple(parse_errors))


def _find_unopened_calls(
    events: Sequence[Event | None], decisions: Sequence[Decision], parameters: Parameters
) -> Iterator[Failure]:
    """Report invalid or missing ToolCalls, which would otherwise let a trace pass vacuously."""
    opened = {decision.call_id for decision in decisions if decision.verdict is Verdict.OPEN}
    for event, decision in zip(events, decisions, strict=True):
        if type(event) is ToolCall and event.call_id not in opened:
            rejection = find_fault(event, decision.input.timestamp_ms, parameters)
            if rejection is not None:
                yield Failure(decision.input.offset, f"the call never opened: {rejection.message}")
    has_known_call = any(decision.call_seq for decision in decisions)  # 0 in a decision that belongs to no call
    if not has_known_call and not any(type(event) is ToolCall for event in events):
        yield Failure(0, "no call ever opened: the trace has no tool_call")


def format_report(result: TraceResult) -> list[str]:
    lines = (
        f"TRACE {result.trace.name}",
        "fenced=" + " | ".join(map(summarize_decision, result.decisions)),
        f"naive_broken={result.naive_broken} naive=" + " | ".join(map(_summarize_naive_write, result.naive)),
        "PROPERTY OK" if not result.failures else "PROPERTY FAIL: " + _format_failures(result.failures),
    )
    return [printable(line) for line in lines]


def _format_failures(failures: tuple[Failure, ...]) -> str:
    parts = [str(failure) for failure in failures[:MAX_REPORTED_FAILURES]]
    if len(failures) > MAX_REPORTED_FAILURES:
        parts.append(f"and {len(failures) - MAX_REPORTED_FAILURES} more")
    return "; ".join(parts)


def summarize_decision(decision: Decision) -> str:
    """Return a one-line summary such as `REJECT STALE_EPOCH 7@0 live=2 COMPENSATING`."""
    parts: list[str] = [decision.verdict]
    if decision.reason is not Reason.NONE:
        parts.append(decision.reason)
    if decision.status is not None:
        incarnation = "" if decision.incarnation is None else f"@{decision.incarnation}"
        parts += [f"{decision.call_id}{incarnation}", f"live={decision.live_epoch}", decision.status]
    if decision.committed_epoch is not None:
        parts.append(f"committed={decision.committed_epoch}")
    parts += ["unsettled"] * decision.unsettled + ["orphaned_effect"] * decision.orphaned_effect
    if decision.dispatch is not None:
        parts.append(f"-> {decision.dispatch.action}")
    return " ".join(parts)


def _summarize_naive_write(write: NaiveWrite) -> str:
    if write.call_id is None:
        return "-"
    return f"{write.call_id} {write.state or '-'}" + " ghost_write" * write.ghost


def as_json(result: TraceResult) -> dict[str, Any]:
    return {
        "trace": result.trace.name,
        "sentence": result.trace.sentence,
        "fenced": [{**to_json(decision), "decided_at_ms": None} for decision in result.decisions],
        "naive_broken": result.naive_broken,
        "naive": [to_json(write) for write in result.naive],
        "property": "FAIL" if result.failures else "OK",
        "failures": [to_json(failure) for failure in result.failures],
        "not_events": [{"line": number, "why": reason} for number, reason in result.not_events],
    }
