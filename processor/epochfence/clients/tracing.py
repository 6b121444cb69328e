"""Spans of OpenTelemetry for a call, its undo and its late answer.

Nothing is imported and nothing happens unless the program itself has imported `opentelemetry.trace`. A span has no
argument, no answer and no message of an error.

An undo may run in another process, days later. So a call carries the ids of its span as labels, and the span of its
undo takes them as its parent.
"""

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from epochfence.protocol.conventions.relations import SPAN_ID, TRACE_ID

_IDS = re.compile(r"([0-9a-f]{32}) ([0-9a-f]{16})-([0-9a-f]{2})")


def _trace() -> Any:
    """The module `opentelemetry.trace`, or None. Another thread may be in the middle of its import."""
    module = sys.modules.get("opentelemetry.trace")
    if not hasattr(module, "get_tracer"):
        return None
    return module


def is_tracing() -> bool:
    """Whether the program has imported OpenTelemetry."""
    return _trace() is not None


@contextmanager
def span(what: str, tool: str, *, of_call: Mapping[str, str] | None = None, **attributes: str) -> Iterator[None]:
    """A span named `WHAT TOOL`, which is the current one in the block.

    Its parent is the current span, or the span of the call that has the labels `of_call`.
    """
    trace = _trace()
    if trace is None:
        yield
        return
    with trace.get_tracer("epochfence").start_as_current_span(
        f"{what} {tool}",
        None if of_call is None else _context_in(trace, of_call),
        attributes=_named({"tool": tool, **attributes}),
        record_exception=False,
        set_status_on_exception=False,
    ) as opened:
        try:
            yield
        except Exception as error:
            opened.set_attribute("error.type", type(error).__name__)
            opened.set_status(trace.StatusCode.ERROR)
            raise


def note(*, is_error: bool = False, **attributes: str) -> None:
    """Add attributes to the current span, which is one of `span`."""
    if (trace := _trace()) is not None:
        trace.get_current_span().set_attributes(_named(attributes))
        if is_error:
            trace.get_current_span().set_status(trace.StatusCode.ERROR)


def labels() -> dict[str, str]:
    """The labels for a call that is made in the current span. Empty if there is none."""
    trace = _trace()
    if trace is None or not (ids := trace.get_current_span().get_span_context()).is_valid:
        return {}
    return {TRACE_ID: f"{ids.trace_id:032x}", SPAN_ID: f"{ids.span_id:016x}-{ids.trace_flags:02x}"}


def _context_in(trace: Any, of_call: Mapping[str, str]) -> Any:
    """The context of a call's span. Without one, the new span begins a trace of its own."""
    matched = _IDS.fullmatch(f"{of_call.get(TRACE_ID)} {of_call.get(SPAN_ID)}")
    if matched is None:
        return trace.set_span_in_context(trace.INVALID_SPAN)
    trace_id, span_id, flags = (int(part, 16) for part in matched.groups())
    ids = trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=trace.TraceFlags(flags))
    return trace.set_span_in_context(trace.NonRecordingSpan(ids))


def _named(attributes: Mapping[str, str]) -> dict[str, str]:
    """The attributes with the prefix `epochfence.` in their names."""
    return {f"epochfence.{name}": value for name, value in attributes.items()}
