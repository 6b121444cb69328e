"""OpenTelemetry spans for calls, undos and late results.

Everything here is a no-op unless the application has imported `opentelemetry.trace`. Spans never contain arguments,
results, error messages or a key's values.

An undo may run days later in another process. A call therefore stores its trace and span ids as labels in the log, and
the undo's span uses them as its parent.
"""

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, cast

from epochfence.conventions.relations import SPAN_ID, TRACE_ID
from epochfence.text.key_masking import to_alias

_SPAN_IDS_PATTERN = re.compile(r"([0-9a-f]{32}) ([0-9a-f]{16})-([0-9a-f]{2})")


def _get_trace_module() -> Any:
    """Return `opentelemetry.trace`, or None if it is not imported or another thread is still importing it."""
    module = sys.modules.get("opentelemetry.trace")
    return module if hasattr(module, "get_tracer") else None


def is_tracing() -> bool:
    return _get_trace_module() is not None


@contextmanager
def span(
    operation: str, tool: str, *, call_labels: Mapping[str, str] | None = None, **attributes: str
) -> Iterator[None]:
    """Run the block in a span "<operation> <tool>", under the span in `call_labels` or, if None, the current one."""
    trace = _get_trace_module()
    if trace is None:
        yield
        return
    with trace.get_tracer("epochfence").start_as_current_span(
        f"{operation} {tool}",
        None if call_labels is None else _parse_parent_context(trace, call_labels),
        attributes=_add_prefix({"tool": tool, **attributes}),
        record_exception=False,
        set_status_on_exception=False,
    ) as current_span:
        try:
            yield
        except Exception as error:
            current_span.set_attribute("error.type", type(error).__name__)
            current_span.set_status(trace.StatusCode.ERROR)
            raise


def continue_current_span() -> AbstractContextManager[object]:
    """Return a block in which the span that is current now is current again, for code in another context."""
    trace = _get_trace_module()
    if trace is None:
        return nullcontext()
    block = trace.use_span(trace.get_current_span(), record_exception=False, set_status_on_exception=False)
    return cast(AbstractContextManager[object], block)


def annotate_span(*, is_error: bool = False, **attributes: str) -> None:
    """Set attributes on the current span. Call this inside a `span` block."""
    if (trace := _get_trace_module()) is not None:
        trace.get_current_span().set_attributes(_add_prefix(attributes))
        if is_error:
            trace.get_current_span().set_status(trace.StatusCode.ERROR)


def get_span_labels() -> dict[str, str]:
    trace = _get_trace_module()
    if trace is None or not (context := trace.get_current_span().get_span_context()).is_valid:
        return {}
    return {TRACE_ID: f"{context.trace_id:032x}", SPAN_ID: f"{context.span_id:016x}-{context.trace_flags:02x}"}


def _parse_parent_context(trace: Any, call_labels: Mapping[str, str]) -> Any:
    """Rebuild a call's span context. Without valid ids, return a context that starts a new trace."""
    match = _SPAN_IDS_PATTERN.fullmatch(f"{call_labels.get(TRACE_ID)} {call_labels.get(SPAN_ID)}")
    if match is None:
        return trace.set_span_in_context(trace.INVALID_SPAN)
    trace_id, span_id, flags = (int(part, 16) for part in match.groups())
    span_context = trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=trace.TraceFlags(flags))
    return trace.set_span_in_context(trace.NonRecordingSpan(span_context))


def _add_prefix(attributes: Mapping[str, str]) -> dict[str, str]:
    return {f"epochfence.{name}": to_alias(value) for name, value in attributes.items()}
