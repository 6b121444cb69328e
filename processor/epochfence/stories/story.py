"""`Story`, the operator-facing summary of one tool call.

It extends `CallView`, the state derived from the call's decisions, with text and JSON renderings. Arguments and results
("bodies") may be sensitive, so `str()` and the default JSON omit them.
"""

from hashlib import sha256
from typing import Any

from epochfence.stories import sentences
from epochfence.stories.backend_uuid import get_backend_uuid
from epochfence.stories.bodies import get_call_arguments, get_call_result
from epochfence.stories.call_view import CallView
from epochfence.stories.commands import first_command


class Story(CallView):
    """A readable summary of one call. `str()` returns a one-line alert that contains no arguments."""

    __slots__ = ()
    KEEPS_BODIES = True

    @property
    def headline(self) -> str:
        """The state in a few words. It says whether a fence or an operator has kept the call."""
        return sentences.format_headline(self)

    @property
    def sentence(self) -> str:
        """The full summary in a few sentences. It may include one argument, such as an order number."""
        return sentences.format_call_summary(self)

    @property
    def cause(self) -> str:
        """Why the call is in its state, without any arguments."""
        return sentences.format_cause(self)

    @property
    def command(self) -> str | None:
        """The first suggested CLI command, or None unless the call is escalated."""
        return first_command(self)

    @property
    def uuid(self) -> str | None:
        """The `this_call().uuid` of the call's tool, or None if no tool got one."""
        return get_backend_uuid(self)

    @property
    def dedup_key(self) -> str:
        """A 32-digit hex key shared by this call's firing and resolved alerts, across replicas and `watch`."""
        return sha256(f"{self.tool}\0{self.undo_call_id or self.call_id}".encode()).hexdigest()[:32]

    def to_json(self, *, bodies: bool = False) -> dict[str, Any]:
        """Return a flat dict. `bodies` adds the arguments, result, sentence, idempotency key and UUID."""
        return summary_to_json(self, bodies=bodies)

    def __str__(self) -> str:
        return sentences.format_alert(self)


CallSummary = Story  # `Story` is the released name and must stay. Internal code uses `CallSummary`.


def summary_to_json(view: CallView, *, bodies: bool) -> dict[str, Any]:
    """Return the summary as a flat dict. docs/reference/audit-formats.md lists the fields."""
    fields = {
        "call_id": view.call_id,
        "incarnation": view.incarnation,
        "tool": view.tool,
        "outcome": str(view.state),
        "conversation": view.conversation,
        "outer": view.outer,
        "labels": view.labels,
        "cause": sentences.format_cause(view),
        "command": first_command(view),
        "opened_at_ms": view.opened_at_ms,
        "changed_at_ms": view.changed_at_ms,
        "answered_at_ms": view.answered_at_ms,
        "answered": view.is_answered,
        "given_up_by": view.given_up_by,
        "tool_error": view.tool_error,
        "undo_failures": view.undo_failures,
        "undo_error": view.undo_error,
        "undo_call_id": view.undo_call_id,
        "resolved_by": view.resolved_by,
        "note": view.note,
        "kept_by": None if view.kept_by is None else str(view.kept_by),
        "finished_by": None if view.finished_by is None else str(view.finished_by),
    }
    if not bodies:
        return fields
    sensitive_fields = {
        "sentence": sentences.format_call_summary(view),
        "idempotency_key": view.idempotency_key,
        "uuid": get_backend_uuid(view),
    }
    return fields | sensitive_fields | {"arguments": get_call_arguments(view), "answer": get_call_result(view)}
