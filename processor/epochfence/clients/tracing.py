"""OpenTelemetry spans for calls, undos and late results.

Everything here is a no-op unless the application has imported `opentelemetry.trace`. Spans never contain arguments,
results or error messages.

An undo may run days later in another process. A call therefore stores its trace and span ids as labels in the log, and
the undo's span uses them as its parent.
"""

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from epochfence.protocol.conventions.relations import SPAN_ID, TRACE_ID

_IDS = re.compile(r"([0-9a-f]{32}) ([0-9a-f]{16})-([0-9a-f]{2})")


def _trace() -> Any:
    """Return `opentelemetry.trace`, or None if it is not imported or another thread is still importing it."""
    module = sys.modules.get("opentelemetry.trace")
    if not hasattr(module, "get_tracer"):
        return None
    return module


def is_tracing() -> bool:
    """Whether the program has imported OpenTelemetry."""
    return _trace() is not None


@contextmanager
def span(what: str, tool: str, *, of_call: Mapping[str, str] | None = None, **attributes: str) -> Iterator[None]:
    """Run the block in a span named "<operation> <tool>".

    Its parent is the span recorded in `call_labels`, or the current span if that is None.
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
    """Set attributes on the current span. Call this inside a `span` block."""
    if (trace := _trace()) is not None:
        trace.get_current_span().set_attributes(_named(attributes))
        if is_error:
            trace.get_current_span().set_status(trace.StatusCode.ERROR)


def labels() -> dict[str, str]:
    """Return the current span's ids as call labels, or {} if there is no span."""
    trace = _trace()
    if trace is None or not (ids := trace.get_current_span().get_span_context()).is_valid:
        return {}
    return {TRACE_ID: f"{ids.trace_id:032x}", SPAN_ID: f"{ids.span_id:016x}-{ids.trace_flags:02x}"}


def _context_in(trace: Any, of_call: Mapping[str, str]) -> Any:
    """Rebuild a call's span context. Without valid ids, return a context that starts a new trace."""
    matched = _IDS.fullmatch(f"{of_call.get(TRACE_ID)} {of_call.get(SPAN_ID)}")
    if matched is None:
        return trace.set_span_in_context(trace.INVALID_SPAN)
    trace_id, span_id, flags = (int(part, 16) for part in matched.groups())
    ids = trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=trace.TraceFlags(flags))
    return trace.set_span_in_context(trace.NonRecordingSpan(ids))


def _named(attributes: Mapping[str, str]) -> dict[str, str]:
    return {f"epochfence.{name}": value for name, value in attributes.items()}
