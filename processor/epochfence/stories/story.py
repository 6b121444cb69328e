"""`Story` tells an operator what happened to one tool call, as text or JSON. For a booking that timed out:

    headline   being undone
    sentence   book for order 4711 timed out after 5 s and has not answered. It is being undone.
    cause      book timed out after 5 s and has not answered. It is being undone.

The base class, `CallView`, collects the facts from the log. The bodies of the request and the answer may be sensitive,
so `str()` and the default JSON omit them.
"""

from dataclasses import replace
from hashlib import sha256
from typing import Any

from epochfence.conventions.endings import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import sentences
from epochfence.stories.bodies import get_call_arguments, get_call_result, is_proxied
from epochfence.stories.call_view import CallView
from epochfence.stories.causes import cause_key, strip_message
from epochfence.stories.commands import first_command
from epochfence.stories.states import State
from epochfence.wire.call_names import TRANSACTION, derive_call_uuid, get_group_kind, is_undo


class Story(CallView):
    """A readable summary of one call. `str()` is a one-line alert without arguments or error messages."""

    __slots__ = ()
    KEEPS_BODIES = True  # `CallView` discards the arguments and the answer by default

    @property
    def headline(self) -> str:
        """The state in a few words, such as "being undone"."""
        return sentences.format_headline(self)

    @property
    def sentence(self) -> str:
        """What happened, in full. It may include one argument, such as an order number."""
        return sentences.format_call_summary(self)

    @property
    def cause(self) -> str:
        """Why the call is in its state, without any arguments."""
        return sentences.format_summary_without_arguments(self)

    @property
    def command(self) -> str | None:
        """The first suggested CLI command, or None unless the call is escalated."""
        return first_command(self)

    @property
    def uuid(self) -> str | None:
        """The UUID that the tool was given for its request, to search the backend for. None if it got none."""
        return get_backend_uuid(self)

    @property
    def dedup_key(self) -> str:
        """A 32-digit hex key shared by this call's alerts and its all-clear, whichever process sends them."""
        return derive_dedup_key(self.log_id, self.tool, self.undo_call_id or self.call_id)

    def to_json(self, *, bodies: bool = False) -> dict[str, Any]:
        """Return a flat dict. `bodies` adds the sensitive fields. docs/reference/audit-formats.md lists all keys."""
        fields = {
            "call_id": self.call_id,
            "incarnation": self.incarnation,  # tells apart calls that reuse an id
            "tool": self.tool,
            "outcome": str(self.state),
            "tenant": self.tenant,
            "conversation": self.conversation,
            "outer": self.outer,  # the id of the call that this one is nested in
            "labels": self.labels,
            "cause": sentences.format_summary_without_arguments(self),
            "command": first_command(self),
            "opened_at_ms": self.opened_at_ms,
            "changed_at_ms": self.changed_at_ms,
            "answered_at_ms": self.answered_at_ms,
            "answered": self.is_answered,
            "given_up_by": self.given_up_by,  # such as "timeout" or "operator"
            "tool_error": self.tool_error,
            "undo_failures": self.undo_failures,
            "undo_error": self.undo_error,
            "undo_call_id": self.undo_call_id,
            "resolved_by": self.resolved_by,
            "note": self.note,
            "kept_by": None if self.kept_by is None else str(self.kept_by),  # who chose not to undo the effect
            "finished_by": None if self.finished_by is None else str(self.finished_by),  # such as "another try"
        }
        if not bodies:
            return fields
        return {
            **fields,
            "sentence": sentences.format_call_summary(self),
            "idempotency_key": self.idempotency_key,
            "uuid": get_backend_uuid(self),
            "arguments": get_call_arguments(self),
            "answer": get_call_result(self),
            "cause_key": cause_key(self) if self.state is State.NEEDS_A_PERSON else None,
            "successor": self.successor,
        }

    def __str__(self) -> str:
        return sentences.format_alert(strip_messages(self))


def strip_messages(story: Story) -> Story:
    """Keep only the classes of the errors, because a message may repeat an argument. An undo's refusal stays."""
    undo_error = story.undo_error if story.refusal is not None else strip_message(story.undo_error)
    return replace(story, tool_error=strip_message(story.tool_error), undo_error=undo_error)


def derive_dedup_key(log_id: str, *names: str) -> str:
    """Return the key of an incident that these names identify within their log."""
    return sha256("\0".join((log_id, *names)).encode()).hexdigest()[:32]


def get_backend_uuid(view: CallView) -> str | None:
    """Recompute the `this_call().uuid` that a tool received, so that an operator can search the backend for it.

    An operator who finds no match will conclude that the call had no effect, so a UUID is shown only if a tool really
    received it. It is derived from the idempotency key and reveals nothing beyond that key.

    Return the tool's UUID, or None. A call that rolls back another returns the original call's UUID.
    """
    # The MCP proxy forwards requests unchanged, so its backends never see the UUID.
    if not view.idempotency_key or is_proxied(view):
        return None
    if is_undo(view.call_id):
        has_default_key = view.idempotency_key == f"{view.call_id}@{view.incarnation}"
        if has_default_key or sentences.short_tool_name(view.tool) == TRANSACTION:
            return None
    elif get_group_kind(view.call_id, view.tool) is not None or _never_started(view):
        return None
    return derive_call_uuid(view.idempotency_key)


def _never_started(view: CallView) -> bool:
    if view.tool_outcome is not Outcome.FAILURE:
        return False
    return parse_no_effect_reason(view.answer).kind in (NoEffectKind.NOT_STARTED, NoEffectKind.DUPLICATE)
