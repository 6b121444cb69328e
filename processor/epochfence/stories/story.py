"""`Story`, the operator-facing summary of one tool call.

It extends `CallView`, the state derived from the call's decisions, with text and JSON renderings. Arguments and results
("bodies") may be sensitive, so `str()` and the default JSON omit them.
"""

from hashlib import sha256
from typing import Any

from epochfence.call_view import CallView
from epochfence.stories import sentences
from epochfence.stories.backend_uuid import backend_uuid
from epochfence.stories.bodies import answer_of, arguments_of
from epochfence.stories.commands import first_command


class Story(CallView):
    """A readable summary of one call. `str()` returns a one-line alert that contains no arguments."""

    __slots__ = ()
    KEEPS_BODIES = True

    @property
    def headline(self) -> str:
        """The state in a few words. It says whether a fence or an operator has kept the call."""
        return sentences.headline_of(self)

    @property
    def sentence(self) -> str:
        """The full summary in a few sentences. It may include one argument, such as an order number."""
        return sentences.story_of(self)

    @property
    def cause(self) -> str:
        """Why the call is in its state, without any arguments."""
        return sentences.cause_of(self)

    @property
    def command(self) -> str | None:
        """The first suggested CLI command, or None unless the call is escalated."""
        return first_command(self)

    @property
    def uuid(self) -> str | None:
        """The `this_call().uuid` of the call's tool, or None if no tool got one."""
        return backend_uuid(self)

    @property
    def dedup_key(self) -> str:
        """A 32-digit hex key shared by this call's firing and resolved alerts, across replicas and `watch`."""
        return sha256(f"{self.tool}\0{self.undo_call_id or self.call_id}".encode()).hexdigest()[:32]

    def to_json(self, *, bodies: bool = False) -> dict[str, Any]:
        """Return a flat dict. `bodies` adds the arguments, result, sentence, idempotency key and UUID."""
        return as_json(self, bodies=bodies)

    def __str__(self) -> str:
        return sentences.notice_of(self)


def as_json(story: CallView, *, bodies: bool) -> dict[str, Any]:
    """Return the summary as a flat dict. docs/reference/audit-formats.md lists the fields."""
    flat = {
        "call_id": story.call_id,
        "incarnation": story.incarnation,
        "tool": story.tool,
        "outcome": str(story.state),
        "conversation": story.conversation,
        "outer": story.outer,
        "labels": story.labels,
        "cause": sentences.cause_of(story),
        "command": first_command(story),
        "opened_at_ms": story.opened_at_ms,
        "changed_at_ms": story.changed_at_ms,
        "answered_at_ms": story.answered_at_ms,
        "answered": story.is_answered,
        "given_up_by": story.given_up_by,
        "tool_error": story.tool_error,
        "undo_failures": story.undo_failures,
        "undo_error": story.undo_error,
        "undo_call_id": story.undo_call_id,
        "resolved_by": story.resolved_by,
        "note": story.note,
        "kept_by": None if story.kept_by is None else str(story.kept_by),
        "finished_by": None if story.finished_by is None else str(story.finished_by),
    }
    if not bodies:
        return flat
    more = {
        "sentence": sentences.story_of(story),
        "idempotency_key": story.idempotency_key,
        "uuid": backend_uuid(story),
    }
    return flat | more | {"arguments": arguments_of(story), "answer": answer_of(story)}
