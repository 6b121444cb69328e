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
from epochfence.simulation.controls import Control, line_fold
from epochfence.simulation.last_writer import NaiveWrite, is_broken, last_writer
from epochfence.simulation.properties import Failure, check
from epochfence.simulation.traces import NamedTrace
from epochfence.text.printable import printable
from epochfence.wire.jsonl import LineError, read_event, to_json

MAX_FAILURES_TOLD = 5


@dataclass(frozen=True, slots=True)
class TraceResult:
    """The decisions, baseline states and property violations of one trace."""

    trace: NamedTrace
    decisions: tuple[Decision, ...]
    naive: tuple[NaiveWrite, ...]
    failures: tuple[Failure, ...]
    not_events: tuple[tuple[int, str], ...]
    """(0-based line index, error) for each unparsable line."""

    @property
    def naive_broken(self) -> bool:
        """Whether the baseline made a ghost write: it accepted a success after releasing the call."""
        return is_broken(self.naive)


def simulate(trace: NamedTrace, control: Control | None = None, parameters: Parameters | None = None) -> TraceResult:
    """Run one trace, optionally with the injected bug `control`. Unparsable lines are decided as UNDECODABLE."""
    parameters = parameters or Parameters()
    fold = line_fold(control, parameters)
    decisions = []
    for number, line in enumerate(trace.lines, 1):
        if not line:
            fold.skip()
            continue
        decisions.append(fold.decide(line))
        if parse_ledger_response(decisions[-1]) is not None:
            raise UsageError(f"line {number} is a request to a ledger, and a trace has only calls: use `fold` for it")
    events: list[Event | None] = []
    not_events = []
    offsets = [number for number, line in enumerate(trace.lines) if line]
    for number in offsets:
        try:
            events.append(read_event(trace.lines[number], number).event)
        except LineError as error:
            events.append(None)
            not_events.append((number, str(error)))
    broken = check(events, decisions, parameters.max_body_bytes, offsets)
    failures = (*_never_opened(events, decisions, parameters), *broken)
    return TraceResult(trace, tuple(decisions), tuple(last_writer(events)), failures, tuple(not_events))


def _never_opened(
    events: Sequence[Event | None], decisions: Sequence[Decision], parameters: Parameters
) -> Iterator[Failure]:
    """Report invalid or missing ToolCalls, which would otherwise let a trace pass vacuously."""
    opened = {decision.call_id for decision in decisions if decision.verdict is Verdict.OPEN}
    for event, decision in zip(events, decisions, strict=True):
        if type(event) is ToolCall and event.call_id not in opened:
            found = find_fault(event, decision.input.timestamp_ms, parameters)
            if found is not None:
                yield Failure(decision.input.offset, f"the call never opened: {found.message}")
    if not any(decision.call_seq for decision in decisions) and not any(type(event) is ToolCall for event in events):
        yield Failure(0, "no call ever opened: the trace has no tool_call")


def report(run: TraceResult) -> list[str]:
    lines = (
        f"TRACE {run.trace.name}",
        "fenced=" + " | ".join(map(snapshot, run.decisions)),
        f"naive_broken={run.naive_broken} naive=" + " | ".join(map(_naive_snapshot, run.naive)),
        "PROPERTY OK" if not run.failures else "PROPERTY FAIL: " + _in_words(run.failures),
    )
    return [printable(line) for line in lines]


def _in_words(failures: tuple[Failure, ...]) -> str:
    words = [str(failure) for failure in failures[:MAX_FAILURES_TOLD]]
    if len(failures) > MAX_FAILURES_TOLD:
        words.append(f"and {len(failures) - MAX_FAILURES_TOLD} more")
    return "; ".join(words)


def snapshot(decision: Decision) -> str:
    """Return a one-line summary such as `REJECT STALE_EPOCH 7@0 live=2 COMPENSATING`."""
    words: list[str] = [decision.verdict]
    if decision.reason is not Reason.NONE:
        words.append(decision.reason)
    if decision.status is not None:
        incarnation = ""
        if decision.incarnation is not None:
            incarnation = f"@{decision.incarnation}"
        words += [f"{decision.call_id}{incarnation}", f"live={decision.live_epoch}", decision.status]
    if decision.committed_epoch is not None:
        words.append(f"committed={decision.committed_epoch}")
    words += ["unsettled"] * decision.unsettled + ["orphaned_effect"] * decision.orphaned_effect
    if decision.dispatch is not None:
        words.append(f"-> {decision.dispatch.action}")
    return " ".join(words)


def _naive_snapshot(write: NaiveWrite) -> str:
    if write.call_id is None:
        return "-"
    return f"{write.call_id} {write.state or '-'}" + " ghost_write" * write.ghost


def as_json(run: TraceResult) -> dict[str, Any]:
    return {
        "trace": run.trace.name,
        "sentence": run.trace.sentence,
        "fenced": [{**to_json(decision), "decided_at_ms": None} for decision in run.decisions],
        "naive_broken": run.naive_broken,
        "naive": [to_json(write) for write in run.naive],
        "property": "FAIL" if run.failures else "OK",
        "failures": [to_json(failure) for failure in run.failures],
        "not_events": [{"line": number, "why": why} for number, why in run.not_events],
    }
