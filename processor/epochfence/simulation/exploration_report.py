"""Format the result of `epochfence explore` as text, JSON, a replayable trace or a Mermaid diagram.

A run passes if no safety property is violated and it covers every reachable *row* of the transition table in
protocol/fold.py. *Promises* are the protocol's assumptions about its participants; a *hostile* sender ignores them.
In the output, "folds" counts the events applied, and "SOMETIMES" labels coverage: each row must be reached sometimes.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from epochfence.protocol import fold
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.simulation.explorer import Counterexample, CounterexampleStep, ExplorationResult
from epochfence.simulation.explorer_events import WRONG_INCARNATION
from epochfence.simulation.explorer_fold import NO_ROW
from epochfence.simulation.world import PROMISE_DESCRIPTIONS, ExplorationSettings
from epochfence.wire.jsonl import to_json

SAFETY_PROPERTIES = (
    "at most one commit, and only of the live epoch",
    "no ghost write: a result never commits after a compensation was sent",
    "every dispatch after the first follows a fence",
    "epochs never fall",
    "a compensator that keeps its promises never gets DOUBLE_COMPENSATION",
    "when nothing moves any more, a call whose effect contradicts its commit is unsettled",
)
"""Display text only. The checks are in explorer.py, explorer_fold.py and protocol/invariants.py."""

UNCONDITIONAL_PROPERTY_COUNT = 4  # the first four hold even with a hostile sender

HOSTILE_ONLY_ROWS = frozenset(
    {
        fold.R4_CONFLICTING_CALL.number,
        fold.R6_ILL_FORMED_UNKNOWN.number,
        fold.R7_UNKNOWN_CALL.number,
        fold.R8_WRONG_INCARNATION.number,
        fold.R9_ILL_FORMED.number,
        fold.R10_FUTURE_EPOCH.number,
        fold.R18_UNEXPECTED_RESULT.number,
        fold.R19_UNEXPECTED_UNDO.number,
    }
)
"""Rows that well-behaved participants never reach, even if they crash."""


def expected_rows(settings: ExplorationSettings) -> frozenset[int]:
    """Return the rows that a complete exploration with these settings must cover."""
    rows = {row.number for row in fold.ROWS}
    if not settings.hostile:
        rows -= HOSTILE_ONLY_ROWS
        redelivers = settings.deliveries > 1
        if not settings.duplicates and not (redelivers and settings.idempotent):
            rows -= {fold.R20_DUPLICATE_RESULT.number, fold.R21_CONFLICTING_RESULT.number}
        if not settings.duplicates and not redelivers and not settings.operator_keeps:
            rows.discard(fold.R24_DUPLICATE_UNDO.number)
    can_rerun_tool = settings.policy == "REPLAY" and settings.epochs >= 3  # one each for the call, rerun and undo
    if not can_rerun_tool:
        rows.discard(fold.R16_REPLAY.number)
    # An orphan is the effect of a rejected result. It is undone automatically, or in an epoch that an operator adds.
    can_undo_orphan = settings.orphans == "COMPENSATE" or bool(settings.operator_epochs)
    if not can_undo_orphan:
        rows.discard(fold.R26_SETTLE.number)  # the row that accepts such an undo
    return frozenset(rows)


def format_report(result: ExplorationResult) -> list[str]:
    settings = result.settings
    counterexample = result.counterexample
    stop_reason = "every state within the bounds" if result.complete else "cut off by a bound"
    if counterexample is not None:
        stop_reason = "stopped at the counterexample"
    rate = round(result.states / result.seconds) if result.seconds else result.states
    lines = [
        f"EXPLORE policy={settings.policy} orphans={settings.orphans} idempotent={str(settings.idempotent).lower()} "
        f"epochs={settings.epochs} duplicates={settings.duplicates} deliveries={settings.deliveries} "
        f"operator_epochs={settings.operator_epochs} hostile={settings.hostile}",
        f"promises={_format_promises(settings)}",
        f"states={result.states} transitions={result.transitions} depth={result.depth}: {stop_reason}",
        f"time={result.seconds:.1f} s ({rate} states/s), {result.record_count} call records, {result.fold_count} folds",
    ]
    lines += _format_coverage(result)
    if counterexample is None:
        verified = SAFETY_PROPERTIES[:UNCONDITIONAL_PROPERTY_COUNT] if settings.hostile else SAFETY_PROPERTIES
        return lines + [f"PROPERTY OK: {text}" for text in verified]
    lines.append(f"PROPERTY FAIL: {counterexample.violation}")
    return lines + [f"  {number}. {_format_step(step)}" for number, step in enumerate(counterexample.steps, 1)]


def _format_promises(settings: ExplorationSettings) -> str:
    if settings.hostile:
        return "kept by all but the hostile sender"
    assumed = ",".join(promise for promise in settings.required_promises() if promise is not settings.broken)
    if settings.broken is None:
        return assumed
    return f"{assumed} broken={settings.broken} ({PROMISE_DESCRIPTIONS[settings.broken]})"


def _format_coverage(result: ExplorationResult) -> list[str]:
    missing = missing_rows(result)
    lines = [f"rows={','.join(str(row) for row in sorted(result.covered_rows - {NO_ROW}))}"]
    if missing and result.complete:
        lines.append(f"SOMETIMES FAIL: rows never reached: {','.join(map(str, missing))}")
    elif not missing:
        lines.append(f"SOMETIMES OK: all {len(expected_rows(result.settings))} reachable rows were reached")
    return lines


def missing_rows(result: ExplorationResult) -> list[int]:
    return sorted(expected_rows(result.settings) - result.covered_rows)


def has_passed(result: ExplorationResult) -> bool:
    return result.counterexample is None and not (result.complete and missing_rows(result))


def as_json(result: ExplorationResult) -> dict[str, Any]:
    counterexample = result.counterexample
    return {
        "settings": asdict(result.settings),
        "states": result.states,
        "transitions": result.transitions,
        "depth": result.depth,
        "complete": result.complete,
        "seconds": round(result.seconds, 3),
        "rows": sorted(result.covered_rows - {NO_ROW}),
        "rows_missing": missing_rows(result),
        "property": "OK" if counterexample is None else "FAIL",
        "counterexample": None if counterexample is None else _counterexample_to_json(counterexample),
    }


def _counterexample_to_json(counterexample: Counterexample) -> dict[str, Any]:
    return {"why": counterexample.violation, "steps": [_format_step(step) for step in counterexample.steps]}


def _format_step(step: CounterexampleStep) -> str:
    if step.fold_result is None:
        return f"{step.actor}: {step.description}"
    summary = step.fold_result.summary or "an invariant of the fold broke"
    return f"{step.actor}: {step.description} => {summary}"


def to_trace_lines(counterexample: Counterexample) -> list[bytes]:
    """Return the counterexample's events as input for `simulate --trace-file`."""
    return [_encode_event_line(step.event) for step in counterexample.steps if step.event is not None]


def _encode_event_line(event: Event) -> bytes:
    values = {name: value for name, value in to_json(event).items() if value is not None and name != "event_id"}
    if type(event) is Timeout or type(event) is Result or type(event) is Compensation:
        values["epoch"] = event.epoch
        if values.get("incarnation") != WRONG_INCARNATION:
            # Let the simulator fill it in: the incarnation is the ToolCall's line index in the file.
            values.pop("incarnation", None)
    kind = "tool_call" if type(event) is ToolCall else type(event).__name__.lower()
    return json.dumps({"type": kind, **values}, ensure_ascii=False).encode()


_RECIPIENT_BY_ACTION = {"CALL": "gateway", "COMPENSATE": "compensator"}
_LEFT_ACTORS = {"planner": "Planner", "watchdog": "Watchdog", "operator": "Operator", "hostile": "Hostile sender"}
_RIGHT_ACTORS = {"gateway": "Tool gateway", "tool": "Tool", "compensator": "Compensator"}


def render_diagram(counterexample: Counterexample) -> str:
    """Render a Mermaid sequence diagram with the processor in the middle."""
    actors = {step.actor for step in counterexample.steps}
    dispatches = [step.fold_result.dispatch for step in counterexample.steps if step.fold_result]
    actors |= {_RECIPIENT_BY_ACTION[dispatch.action] for dispatch in dispatches if dispatch}
    lines = ["sequenceDiagram"]
    lines += [f"    participant {actor} as {name}" for actor, name in _LEFT_ACTORS.items() if actor in actors]
    lines.append("    participant processor as Processor")
    lines += [f"    participant {actor} as {name}" for actor, name in _RIGHT_ACTORS.items() if actor in actors]
    for step in counterexample.steps:
        lines += [f"    {line}" for line in _render_step(step)]
    lines.append(f"    Note over processor: {_escape_mermaid(counterexample.violation)}")
    return "\n".join(lines) + "\n"


def _render_step(step: CounterexampleStep) -> Sequence[str]:
    if step.fold_result is None:
        return [f"Note over {step.actor}: {_escape_mermaid(step.description)}"]
    arrows = [
        f"{step.actor}->>processor: {_escape_mermaid(step.description)}",
        f"Note over processor: {_escape_mermaid(step.fold_result.summary)}",
    ]
    dispatch = step.fold_result.dispatch
    if dispatch is not None:
        recipient = _RECIPIENT_BY_ACTION[dispatch.action]
        arrows.append(f"processor-->>{recipient}: {dispatch.action}, epoch {dispatch.epoch}")
    return arrows


def _escape_mermaid(text: str) -> str:
    return text.replace(";", ",").replace("#", "no.")
