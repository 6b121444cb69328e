"""The types with which a framework adapter describes a model's tool call to the fence.

For each tool call in a model's response, the adapter builds a `ModelCall` and passes it to `Fence.around`. If the tool
is `@fenced`, the call is logged under an id derived from its `CallIdentity`, so that a retry gets the stored result.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from epochfence.agents.history.turns import Turn
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.clients import call_ids


@dataclass(frozen=True)
class CallIdentity:
    """Identifies a model's tool call.

    `scope` is the conversation or agent run, and `step` the model message. `ordinal` distinguishes calls that share a
    `tool_call_id` within that message.
    """

    scope: str
    step: str
    tool_call_id: str
    ordinal: int = 0

    @property
    def call_id(self) -> str:
        """The derived call_id, which is the same in every process."""
        return call_ids.for_step(self.scope, self.step, self.tool_call_id, self.ordinal)


@dataclass(frozen=True)
class ModelCall:
    """A model's tool call, fenced or not. Adapters pass it to `Fence.around`.

    `name`, `tool_call_id` and `arguments` are as the model sent them. Different arguments make a new call.
    """

    identity: Callable[[], CallIdentity]
    """Must return the same value on every attempt. Called only for fenced functions, and may raise UsageError."""
    name: str
    tool_call_id: str = ""
    arguments: Mapping[str, Any] | None = None
    tool: FencedTool | None = None
    """The requested tool, if known. If the framework invokes it twice, as on a retry, both count as this call."""
    asks: tuple[type, ...] = ()
    """Types that a tool raises or returns to request user input, before it has any effect."""
    undo_if_cancelled: bool = False
    """Abort the call on cancellation, for requests that will not be retried."""
    refuse_changes: bool = False
    """Raise CallConflictError if the identity is reused with different arguments."""
    rebuild: Callable[[Any], Any] | None = None
    """Converts a stored JSON result to the framework's type, if the function has no return annotation."""
    earlier: Callable[[], Iterable[CallIdentity]] | None = None
    """Returns the identities that older releases gave this call."""
    conversation: Callable[[], str | None] | None = None
    """Returns the conversation's id, or None if there is none. Defaults to the identity's `scope`."""
    turn: Callable[[], Turn | None] | None = None
    """Identifies the user message that the model is answering."""
    was_unconverted: bool = False
    """Whether an older release skipped converting `arguments` (say "7" to 7), so that its `key=` value may differ."""
    exclusive_run: ExclusiveRun | None = None
    """The current agent run, if only a conversation's newest run may start calls."""


@dataclass(frozen=True)
class ErrorAnswer:
    """Wraps the response of a framework that reports a tool's failure by returning rather than raising."""

    answer: Any
