"""The story of a call: its `CallView`, with the texts for an operator."""

from hashlib import sha256
from typing import Any

from epochfence.call_view import CallView
from epochfence.stories import sentences
from epochfence.stories.backend_uuid import backend_uuid
from epochfence.stories.bodies import answer_of, arguments_of
from epochfence.stories.commands import first_command


class Story(CallView):
    """One call in plain words. `str()` gives one line for an alert, which names no argument."""

    __slots__ = ()
    KEEPS_BODIES = True

    @property
    def headline(self) -> str:
        """The state in a few words. It says whether a fence or an operator has kept the call."""
        return sentences.headline_of(self)

    @property
    def sentence(self) -> str:
        """The whole story in a few short sentences. It may name one argument, such as the number of an order."""
        return sentences.story_of(self)

    @property
    def cause(self) -> str:
        """Why the call is in its state. It names no argument."""
        return sentences.cause_of(self)

    @property
    def command(self) -> str | None:
        """The first command for an operator, or None if the call needs no operator."""
        return first_command(self)

    @property
    def uuid(self) -> str | None:
        """The `this_call().uuid` of the call's tool, or None if no tool got one."""
        return backend_uuid(self)

    @property
    def dedup_key(self) -> str:
        """32 hex digits that all alerts of this call and their all-clear share, from any replica and from `watch`."""
        return sha256(f"{self.tool}\0{self.undo_call_id or self.call_id}".encode()).hexdigest()[:32]

    def to_json(self, *, bodies: bool = False) -> dict[str, Any]:
        """The story as a flat object. Only with `bodies` does it have arguments, answer, sentence and keys."""
        return as_json(self, bodies=bodies)

    def __str__(self) -> str:
        return sentences.notice_of(self)


def as_json(story: CallView, *, bodies: bool) -> dict[str, Any]:
    """The story as a flat object. docs/reference/audit-formats.md lists the fields."""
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
